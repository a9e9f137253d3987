//! `auth`, `user` and `role`: authentication and access control.

use clap::{Subcommand, ValueEnum};
use quorate_coord_api::pb::{
    authpb::{Permission, UserAddOptions, permission},
    etcdserverpb::{
        AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest,
        AuthRoleGrantPermissionRequest, AuthRoleListRequest, AuthRoleRevokePermissionRequest,
        AuthStatusRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
        AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
        ResponseHeader,
    },
};
use quorate_coord_client::{Client, end_of_prefix};
use serde_json::{Value, json};

use super::{
    Common,
    keys::Keys,
    output::{self, done, header_json, with_bytes},
    password,
};
use crate::{Failure, Result, escape::escape};

const AUTH: &str = "\
After `enable`, every request must come from a user with permission for it. First
create the user root with the role root, which has all permissions.

Examples:
  quorate user add root                    prompts for the password
  quorate user grant-role root root
  quorate auth enable
  quorate auth status --user root          all commands now need a user";

const USER: &str = "\
Examples:
  quorate user add ada                     prompts for the password
  echo secret | quorate user add ada       reads the password from stdin
  quorate user add host-7 --no-password    for a client certificate with this name
  quorate user grant-role ada editor
  quorate user get ada";

const ROLE: &str = "\
Examples:
  quorate role add editor
  quorate role grant-permission editor readwrite user/ --prefix
  quorate role grant-permission editor read config
  quorate role get editor
  quorate role revoke-permission editor user/ --prefix";

/// `quorate auth`.
#[derive(Debug, clap::Args)]
#[command(after_help = AUTH)]
pub(crate) struct AuthCommand {
    #[command(subcommand)]
    what: Auth,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Clone, Copy, Subcommand)]
enum Auth {
    /// Enable authentication
    Enable,
    /// Disable authentication, giving all clients full access
    Disable,
    /// Show whether authentication is enabled
    Status,
}

impl AuthCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(self) -> Result {
        let Self { what, common } = self;
        let (client, json) = (common.client()?, common.json);
        match what {
            Auth::Enable => done(json, client.run(AuthEnableRequest {}).await?.header.as_ref()),
            Auth::Disable => done(json, client.run(AuthDisableRequest {}).await?.header.as_ref()),
            Auth::Status => {
                let answer = client.run(AuthStatusRequest {}).await?;
                let header = header_json(answer.header.as_ref());
                let (enabled, revision) = (answer.enabled, answer.auth_revision);
                let all = || json!({ "header": header, "enabled": enabled, "auth_revision": revision });
                output::either(json, all, || if enabled { "enabled\n" } else { "disabled\n" }.to_owned())
            }
        }
    }
}

/// `quorate user`.
#[derive(Debug, clap::Args)]
#[command(after_help = USER)]
pub(crate) struct UserCommand {
    #[command(subcommand)]
    what: User,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Subcommand)]
enum User {
    /// Add a user
    Add {
        /// User name
        name: String,
        /// Create the user without a password; it must authenticate with a client certificate
        #[arg(long)]
        no_password: bool,
    },
    /// Delete a user
    Delete {
        /// User name
        name: String,
    },
    /// Show a user's roles
    Get {
        /// User name
        name: String,
    },
    /// List all users
    List,
    /// Change a user's password
    Passwd {
        /// User name
        name: String,
    },
    /// Grant a role to a user
    GrantRole {
        /// User name
        user: String,
        /// Role name
        role: String,
    },
    /// Revoke a role from a user
    RevokeRole {
        /// User name
        user: String,
        /// Role name
        role: String,
    },
}

impl UserCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(self) -> Result {
        let Self { what, common } = self;
        let (client, json) = (common.client()?, common.json);
        let header = match what {
            User::Add { name, no_password } => {
                let password = if no_password { String::new() } else { new_password(&name)? };
                let options = Some(UserAddOptions { no_password });
                let request = AuthUserAddRequest { name, password, options, ..AuthUserAddRequest::default() };
                client.run(request).await?.header
            }
            User::Delete { name } => client.run(AuthUserDeleteRequest { name }).await?.header,
            User::Get { name } => {
                let answer = client.run(AuthUserGetRequest { name }).await?;
                return list(json, answer.header.as_ref(), "roles", &answer.roles);
            }
            User::List => {
                let answer = client.run(AuthUserListRequest {}).await?;
                return list(json, answer.header.as_ref(), "users", &answer.users);
            }
            User::Passwd { name } => {
                let password = new_password(&name)?;
                let change = AuthUserChangePasswordRequest { name, password, hashed_password: String::new() };
                client.run(change).await?.header
            }
            User::GrantRole { user, role } => {
                client.run(AuthUserGrantRoleRequest { user, role }).await?.header
            }
            User::RevokeRole { user, role } => {
                client.run(AuthUserRevokeRoleRequest { name: user, role }).await?.header
            }
        };
        done(json, header.as_ref())
    }
}

fn new_password(name: &str) -> Result<String> {
    let typed = password::read(&format!("New password for {name}"))?;
    Ok(password::without_file_marks(&typed).to_owned())
}

fn list(json: bool, header: Option<&ResponseHeader>, what: &str, names: &[String]) -> Result {
    let all = || json!({ "header": header_json(header), what: names });
    output::either(json, all, || names.iter().map(|name| escape(name) + "\n").collect())
}

/// `quorate role`.
#[derive(Debug, clap::Args)]
#[command(after_help = ROLE)]
pub(crate) struct RoleCommand {
    #[command(subcommand)]
    what: Role,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Subcommand)]
enum Role {
    /// Add a role
    Add {
        /// Role name
        role: String,
    },
    /// Delete a role
    Delete {
        /// Role name
        role: String,
    },
    /// Show a role's permissions
    Get {
        /// Role name
        role: String,
    },
    /// List all roles
    List,
    /// Grant a role access to a key or range
    GrantPermission {
        /// Role name
        role: String,
        /// Access to grant
        #[arg(value_enum, value_name = "ACCESS")]
        may: Access,
        #[command(flatten)]
        keys: Keys,
    },
    /// Revoke a permission from a role; give the key or range exactly as it was granted
    RevokePermission {
        /// Role name
        role: String,
        #[command(flatten)]
        keys: Keys,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Access {
    Read,
    Write,
    Readwrite,
}

impl RoleCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(self) -> Result {
        let Self { what, common } = self;
        let (client, json) = (common.client()?, common.json);
        let header = match what {
            Role::Add { role } => client.run(AuthRoleAddRequest { name: role }).await?.header,
            Role::Delete { role } => client.run(AuthRoleDeleteRequest { role }).await?.header,
            Role::Get { role } => return permissions(&client, role, json).await,
            Role::List => {
                let answer = client.run(AuthRoleListRequest {}).await?;
                return list(json, answer.header.as_ref(), "roles", &answer.roles);
            }
            Role::GrantPermission { role, may, keys } => {
                let (key, range_end) = keys.explicit_range().map_err(Failure::usage)?;
                let perm_type = match may {
                    Access::Read => permission::Type::Read,
                    Access::Write => permission::Type::Write,
                    Access::Readwrite => permission::Type::Readwrite,
                };
                let perm = Some(Permission { perm_type: perm_type.into(), key, range_end });
                client.run(AuthRoleGrantPermissionRequest { name: role, perm }).await?.header
            }
            Role::RevokePermission { role, keys } => {
                let (key, range_end) = keys.range();
                client.run(AuthRoleRevokePermissionRequest { role, key, range_end }).await?.header
            }
        };
        done(json, header.as_ref())
    }
}

async fn permissions(client: &Client, role: String, json: bool) -> Result {
    let answer = client.run(AuthRoleGetRequest { role }).await?;
    if json {
        let permissions = answer.perm.iter().map(|perm| {
            let object = with_bytes(json!({ "may": may(perm) }), "key", &perm.key);
            with_bytes(object, "range_end", &perm.range_end)
        });
        let permissions: Vec<Value> = permissions.collect();
        let header = header_json(answer.header.as_ref());
        return output::print_json(&json!({ "header": header, "permissions": permissions }));
    }
    let lines = answer.perm.iter().map(|perm| format!("{} {}\n", may(perm), keys(perm)));
    output::print(lines.collect::<String>().as_bytes())
}

fn may(perm: &Permission) -> String {
    perm.perm_type().as_str_name().to_ascii_lowercase()
}

/// Formats the permission's range as `grant-permission` arguments.
fn keys(perm: &Permission) -> String {
    let [key, end] = [&perm.key, &perm.range_end].map(escape);
    match &perm.range_end[..] {
        [] => key,
        [0] if perm.key[..] == [0] => "--all".to_owned(),
        [0] => format!("{key} --from-key"),
        _ if end_of_prefix(&perm.key) == perm.range_end => format!("{key} --prefix"),
        _ => format!("{key} {end}"),
    }
}

#[cfg(test)]
mod tests {
    use quorate_coord_client::Get;

    use super::*;

    #[test]
    fn ranges_are_shown_as_command_line_arguments() {
        for (request, shown) in [
            (Get::key("a"), "a"),
            (Get::prefix("a/"), "a/ --prefix"),
            (Get::prefix(""), "--all"),
            (Get::from_key("a"), "a --from-key"),
            (Get::range("a", "c"), "a c"),
        ] {
            let perm = Permission { key: request.key, range_end: request.range_end, ..Permission::default() };
            assert_eq!(keys(&perm), shown);
        }
    }
}
