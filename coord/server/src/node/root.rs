//! Enables authentication with the root password from the node's settings.
//!
//! Every node of a new cluster tries this, and they have the same password. So each step may be repeated.

use std::{env, time::Duration};

use quorate_coord_api::pb::{
    command::{AuthChange, Author, Secret, UserAdd, auth_change::Change},
    etcdserverpb::{AuthUserDeleteRequest, AuthUserGrantRoleRequest},
};
use quorate_coord_machine::{Command, Machine};
use quorate_runtime_tokio::Node;
use tokio::time::sleep;
use tonic::Status;
use tracing::{info, warn};

use super::{Context as _, Error, Result, Settings, settings::ROOT_PASSWORD_VARIABLE, values};
use crate::{
    auth::password::{MAX_BYTES, PasswordHasher},
    services::auth,
    status::{of_proposal, of_read, of_request},
    text_file,
};

const ROOT: &str = "root";

/// The delay after a failed attempt.
const RETRY: Duration = Duration::from_millis(500);

/// How long the client ports stay closed while the node has no leader.
const LEADER_PATIENCE: Duration = Duration::from_secs(10);

/// It has no `Debug`, so that it cannot reach the log.
pub(super) struct RootPassword(String);

impl RootPassword {
    /// Reads the password, if the settings have one.
    pub(super) fn load(settings: &Settings) -> Result<Option<Self>> {
        let password = match &settings.root_password_file {
            Some(file) => {
                let place = format!("--root-password-file {}", file.display());
                // Editors add blank lines and spaces that nobody sees.
                Self::parse(text_file::read(file).context(&place)?.trim()).context(&place)?
            }
            None if settings.launch.has_root_password_variable => {
                // The error of `env::var` would quote the value.
                let text = env::var(ROOT_PASSWORD_VARIABLE).map_err(|_| "it is not UTF-8");
                text.and_then(|text| Self::parse(values::unquote(text.trim_end_matches(['\r', '\n']))))
                    .map_err(|why| Error::usage(format_args!("{ROOT_PASSWORD_VARIABLE}: {why}")))?
            }
            None => return Ok(None),
        };
        Ok(Some(password))
    }

    fn parse(text: &str) -> Result<Self, &'static str> {
        match text {
            password if password.trim().is_empty() => Err("it is empty: give it a password"),
            password if password.contains(['\r', '\n']) => {
                Err("it has several lines: give only the password")
            }
            password if password.len() > MAX_BYTES => Err("a password can have 72 bytes at most"),
            password => Ok(Self(password.to_owned())),
        }
    }

    /// Returns once authentication is enabled. If it already is, root keeps its password.
    pub(super) async fn enable_authentication(&self, node: &Node<Machine>) {
        let mut last_error = String::new();
        while let Err(status) = self.attempt(node).await {
            if last_error != status.message() {
                status.message().clone_into(&mut last_error);
                info!(node = %node.id(), why = last_error, "waiting to enable authentication");
            }
            sleep(RETRY).await;
        }
    }

    async fn attempt(&self, node: &Node<Machine>) -> Result<(), Status> {
        let read = |machine: &Machine| {
            (machine.auth_enabled(), machine.still_knows(ROOT, u64::MAX), machine.password_of(ROOT).cloned())
        };
        let (is_enabled, has_root, stored) = node.read(read).await.map_err(|error| of_read(&error))?;
        let hasher = PasswordHasher::new();

        if is_enabled {
            if !hasher.verify(self.0.clone(), stored).await? {
                warn!(
                    "authentication is already enabled, and root has another password than this node's setting: change \
                     it with `quorate user passwd root`, or correct the setting"
                );
            }
            return Ok(());
        }

        let hash = hasher.hash(self.0.clone()).await?;
        for change in changes(has_root, hash)? {
            let command = Command::Auth(AuthChange { change: Some(change) }).encode_as(Author::default());
            let reply = node.propose(command).await.map_err(|error| of_proposal(&error))?;
            reply.result.map_err(|error| of_request(&error))?;
        }
        info!(node = %node.id(), "authentication is enabled: log in as root");
        Ok(())
    }
}

/// Returns once the node has waited in vain for a leader.
///
/// It then cannot learn whether authentication is enabled, and serves no data. But its status explains the outage.
pub(super) async fn until_leaderless(node: &Node<Machine>) {
    loop {
        sleep(LEADER_PATIENCE).await;
        if node.leadership().borrow().leader.is_none() {
            return;
        }
    }
}

/// Returns the changes that give root this password, and then enable authentication.
fn changes(has_root: bool, hash: Secret) -> Result<Vec<Change>, Status> {
    // A user that was added without a password cannot get one, so root is replaced.
    let delete = has_root.then(|| Change::UserDelete(AuthUserDeleteRequest { name: ROOT.into() }));
    let add = Change::UserAdd(UserAdd { name: ROOT.into(), password: Some(hash), no_password: false });
    let grant = Change::UserGrantRole(AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() });
    Ok(delete.into_iter().chain([add, grant, auth::enable()?]).collect())
}
