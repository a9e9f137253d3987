//! etcd's role-based access control: users, roles and permissions.
//!
//! A user has roles, and a role has permissions to read or write keys. A user granted the role `root` may do
//! everything, even if no such role has been created. While authentication is disabled, callers are not
//! identified and anyone can change users and roles.
//!
//! The *auth revision* increases with every change except enabling authentication. A node authenticates the
//! caller against its own state and puts the revision into the command
//! ([`Author`](quorate_coord_api::pb::command::Author)). Permissions are checked when the command is applied
//! ([`permit`]). If the user has been recreated or its password changed by then, the caller must authenticate
//! again.

mod error;
mod permit;
mod read;
mod role;

use bytes::Bytes;
use quorate_coord_api::pb::{
    authpb,
    command::{AuthChange, AuthReply, AuthState, Secret, UserState, auth_change::Change},
};

use super::{error::KvError, tree::Tree};
pub use error::AuthError;
pub(super) use role::Access;
use role::{Grant, Role};

/// The name of the superuser and of its role.
const ROOT: &str = "root";

/// Users, roles and the token signing key.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Auth {
    /// Number of changes so far.
    changes: u64,
    users: Tree<Bytes, User>,
    roles: Tree<Bytes, Role>,
    /// The key that signs tokens. Present exactly when authentication is enabled.
    token_key: Option<Secret>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct User {
    /// The password hash.
    password: Option<Secret>,
    no_password: bool,
    /// In ascending order.
    roles: Vec<String>,
    /// The auth revision at which the user was created or the password last changed.
    since: u64,
    /// How often the user has logged out of the console.
    logouts: u64,
}

impl User {
    fn has(&self, role: &str) -> bool {
        self.roles.iter().any(|has| has == role)
    }
}

impl Auth {
    pub(super) fn new() -> Self {
        Self { changes: 0, users: Tree::default(), roles: Tree::default(), token_key: None }
    }

    pub(super) const fn is_enabled(&self) -> bool {
        self.token_key.is_some()
    }

    pub(super) const fn revision(&self) -> u64 {
        self.changes.saturating_add(1)
    }

    /// Returns whether a login by `user` at auth revision `revision` is still valid.
    pub(super) fn still_knows(&self, user: &str, revision: u64) -> bool {
        self.user(user).is_some_and(|user| user.since <= revision)
    }

    fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name.as_bytes())
    }

    fn role(&self, name: &str) -> Option<&Role> {
        self.roles.get(name.as_bytes())
    }

    /// Applies a change that has already been authorized.
    pub(super) fn change(&mut self, change: &AuthChange) -> Result<AuthReply, KvError> {
        match &change.change {
            Some(Change::Enable(enable)) => self.enable(enable.token_key.as_ref())?,
            Some(Change::Disable(_)) => {
                if self.token_key.take().is_some() {
                    self.count();
                }
            }
            Some(Change::UserAdd(add)) => self.add_user(&add.name, add.password.clone(), add.no_password)?,
            Some(Change::UserDelete(delete)) => self.delete_user(&delete.name)?,
            Some(Change::UserPassword(change)) => {
                self.change_password(&change.name, change.password.clone())?;
            }
            Some(Change::UserGrantRole(grant)) => self.grant_role(&grant.user, &grant.role)?,
            Some(Change::UserRevokeRole(revoke)) => self.revoke_role(&revoke.name, &revoke.role)?,
            Some(Change::RoleAdd(add)) => self.add_role(&add.name)?,
            Some(Change::RoleDelete(delete)) => self.delete_role(&delete.role)?,
            Some(Change::RoleGrantPermission(grant)) => {
                self.grant_permission(&grant.name, grant.perm.as_ref())?;
            }
            Some(Change::RoleRevokePermission(revoke)) => {
                self.revoke_permission(&revoke.role, &revoke.key, &revoke.range_end)?;
            }
            Some(Change::LogOut(log_out)) => self.log_out(&log_out.name)?,
            None => {
                let what = "a change of users, roles or permissions is of no kind that this version knows";
                return Err(KvError::BadCommand(what.into()));
            }
        }
        Ok(AuthReply {})
    }

    fn count(&mut self) {
        self.changes = self.changes.saturating_add(1);
    }

    fn enable(&mut self, token_key: Option<&Secret>) -> Result<(), KvError> {
        if self.is_enabled() {
            return Ok(());
        }
        let root = self.user(ROOT).ok_or(AuthError::RootUserNotExist)?;
        if !root.has(ROOT) {
            return Err(AuthError::RootRoleNotExist.into());
        }
        let key = token_key.filter(|key| !key.bytes.is_empty());
        let key = key.ok_or_else(|| KvError::BadCommand("there is no key to sign tokens with".into()))?;
        self.token_key = Some(key.clone());
        Ok(())
    }

    fn add_user(&mut self, name: &str, password: Option<Secret>, no_password: bool) -> Result<(), AuthError> {
        if name.is_empty() {
            return Err(AuthError::UserEmpty);
        }
        if self.user(name).is_some() {
            return Err(AuthError::UserAlreadyExist);
        }
        self.count();
        let password = password.filter(|hash| !no_password && !hash.bytes.is_empty());
        let user = User { password, no_password, roles: Vec::new(), since: self.revision(), logouts: 0 };
        set(&mut self.users, name, user);
        Ok(())
    }

    fn delete_user(&mut self, name: &str) -> Result<(), AuthError> {
        if self.is_enabled() && name == ROOT {
            return Err(AuthError::InvalidAuthMgmt);
        }
        self.users.remove(name.as_bytes()).ok_or(AuthError::UserNotFound)?;
        self.count();
        Ok(())
    }

    fn change_password(&mut self, name: &str, password: Option<Secret>) -> Result<(), AuthError> {
        let mut user = self.user(name).ok_or(AuthError::UserNotFound)?.clone();
        self.count();
        user.password = password.filter(|hash| !user.no_password && !hash.bytes.is_empty());
        user.since = self.revision();
        set(&mut self.users, name, user);
        Ok(())
    }

    fn log_out(&mut self, name: &str) -> Result<(), AuthError> {
        let user = self.users.get_mut(name.as_bytes()).ok_or(AuthError::UserNotFound)?;
        user.logouts = user.logouts.saturating_add(1);
        self.count();
        Ok(())
    }

    fn grant_role(&mut self, name: &str, role: &str) -> Result<(), AuthError> {
        let mut user = self.user(name).ok_or(AuthError::UserNotFound)?.clone();
        if role != ROOT && self.role(role).is_none() {
            return Err(AuthError::RoleNotFound);
        }
        if let Err(place) = user.roles.binary_search_by(|has| has.as_str().cmp(role)) {
            user.roles.insert(place, role.to_owned());
            set(&mut self.users, name, user);
            self.count();
        }
        Ok(())
    }

    fn revoke_role(&mut self, name: &str, role: &str) -> Result<(), AuthError> {
        if self.is_enabled() && name == ROOT && role == ROOT {
            return Err(AuthError::InvalidAuthMgmt);
        }
        let mut user = self.user(name).ok_or(AuthError::UserNotFound)?.clone();
        if !user.has(role) {
            return Err(AuthError::RoleNotGranted);
        }
        user.roles.retain(|has| has != role);
        set(&mut self.users, name, user);
        self.count();
        Ok(())
    }

    fn add_role(&mut self, name: &str) -> Result<(), AuthError> {
        if name.is_empty() {
            return Err(AuthError::RoleEmpty);
        }
        if self.role(name).is_some() {
            return Err(AuthError::RoleAlreadyExist);
        }
        set(&mut self.roles, name, Role::default());
        self.count();
        Ok(())
    }

    /// Deletes a role and revokes it from every user.
    fn delete_role(&mut self, name: &str) -> Result<(), AuthError> {
        if self.is_enabled() && name == ROOT {
            return Err(AuthError::InvalidAuthMgmt);
        }
        self.roles.remove(name.as_bytes()).ok_or(AuthError::RoleNotFound)?;
        for (key, user) in self.users.clone().iter().filter(|(_, user)| user.has(name)) {
            let mut user = user.clone();
            user.roles.retain(|has| has != name);
            self.users.insert(key.clone(), user);
        }
        self.count();
        Ok(())
    }

    fn grant_permission(
        &mut self,
        name: &str,
        permission: Option<&authpb::Permission>,
    ) -> Result<(), AuthError> {
        let permission = permission.ok_or(AuthError::PermissionNotGiven)?;
        let grant = Grant::parse(permission).ok_or(AuthError::InvalidAuthMgmt)?;
        let mut role = self.role(name).ok_or(AuthError::RoleNotFound)?.clone();
        role.grant(grant);
        set(&mut self.roles, name, role);
        self.count();
        Ok(())
    }

    fn revoke_permission(&mut self, name: &str, key: &Bytes, range_end: &Bytes) -> Result<(), AuthError> {
        let mut role = self.role(name).ok_or(AuthError::RoleNotFound)?.clone();
        if !role.revoke(key, range_end) {
            return Err(AuthError::PermissionNotGranted);
        }
        set(&mut self.roles, name, role);
        self.count();
        Ok(())
    }

    /// Converts to the snapshot form.
    pub(super) fn to_state(&self) -> AuthState {
        let user = |(name, user): &(Bytes, User)| UserState {
            name: text(name),
            password: user.password.clone(),
            no_password: user.no_password,
            roles: user.roles.clone(),
            since: user.since,
            logouts: user.logouts,
        };
        let role = |(name, role): &(Bytes, Role)| authpb::Role {
            name: name.clone(),
            key_permission: role.permissions(),
        };
        AuthState {
            changes: self.changes,
            users: self.users.iter().map(user).collect(),
            roles: self.roles.iter().map(role).collect(),
            token_key: self.token_key.clone(),
        }
    }

    /// Restores from a snapshot. Returns `None` if the state is invalid.
    pub(super) fn of_state(state: &AuthState) -> Option<Self> {
        let mut auth = Self { changes: state.changes, token_key: state.token_key.clone(), ..Self::new() };
        for authpb::Role { name, key_permission } in &state.roles {
            set(&mut auth.roles, std::str::from_utf8(name).ok()?, Role::of(key_permission)?);
        }
        for UserState { name, password, no_password, roles, since, logouts } in state.users.iter().cloned() {
            set(&mut auth.users, &name, User { password, no_password, roles, since, logouts });
        }
        let sound = |user: &User| {
            user.roles.is_sorted_by(|a, b| a < b)
                && user.roles.iter().all(|role| role == ROOT || auth.role(role).is_some())
                && user.password.as_ref().is_none_or(|hash| !user.no_password && !hash.bytes.is_empty())
                && (2..=auth.revision()).contains(&user.since)
        };
        let named = auth.user("").is_none() && auth.role("").is_none();
        let in_charge = auth.user(ROOT).is_some_and(|root| root.has(ROOT));
        let enabled = auth.token_key.as_ref().is_none_or(|key| in_charge && !key.bytes.is_empty());
        // Unsorted or duplicate entries do not survive the round trip.
        let whole = auth.to_state() == *state;
        (whole && named && enabled && auth.users.iter().all(|(_, user)| sound(user))).then_some(auth)
    }
}

fn set<V: Clone>(map: &mut Tree<Bytes, V>, name: &str, value: V) {
    map.insert(Bytes::copy_from_slice(name.as_bytes()), value);
}

/// Converts a stored name, which is always UTF-8, back to a string.
fn text(name: &Bytes) -> String {
    String::from_utf8_lossy(name).into_owned()
}
