//! Queries for users and roles.

use quorate_coord_api::pb::{
    authpb::{Permission, permission::Type},
    command::Author,
};

use super::{
    super::{KvError, Machine},
    AuthError, ROOT, text,
};

/// Queries for users and roles. Each checks the caller's permissions.
impl Machine {
    /// Returns the names of all users, sorted.
    ///
    /// # Errors
    /// If the caller does not have the role `root`.
    pub fn users(&self, author: &Author) -> Result<Vec<String>, KvError> {
        self.is_root(author)?;
        Ok(self.auth.users.iter().map(|(name, _)| text(name)).collect())
    }

    /// Returns the names of all roles, sorted.
    ///
    /// # Errors
    /// As [`Machine::users`].
    pub fn roles(&self, author: &Author) -> Result<Vec<String>, KvError> {
        self.is_root(author)?;
        Ok(self.auth.roles.iter().map(|(name, _)| text(name)).collect())
    }

    /// Returns the names of a user's roles, sorted.
    ///
    /// # Errors
    /// If the user does not exist, or the caller is another user and does not have the role `root`.
    pub fn roles_of(&self, author: &Author, user: &str) -> Result<Vec<String>, KvError> {
        self.is_root(author).or_else(|error| if author.user == user { Ok(()) } else { Err(error) })?;
        Ok(self.auth.user(user).ok_or(AuthError::UserNotFound)?.roles.clone())
    }

    /// Returns a role's permissions, sorted by key and `range_end`.
    ///
    /// # Errors
    /// If the role does not exist, or the caller has neither that role nor `root`.
    pub fn permissions_of(&self, author: &Author, role: &str) -> Result<Vec<Permission>, KvError> {
        let has = || self.auth.user(&author.user).is_some_and(|user| user.has(role));
        self.is_root(author).or_else(|error| if has() { Ok(()) } else { Err(error) })?;
        let permissions = self.auth.role(role).ok_or(AuthError::RoleNotFound)?.permissions();
        if role == ROOT {
            let (key, range_end) = (Vec::new().into(), vec![0].into());
            return Ok(vec![Permission { perm_type: Type::Readwrite.into(), key, range_end }]);
        }
        Ok(permissions)
    }
}

/// Secrets that the server needs to check passwords and sign tokens. They must never appear in a response.
mod secrets {
    use quorate_coord_api::pb::command::Secret;

    use crate::Machine;

    impl Machine {
        /// Returns the token signing key if authentication is enabled.
        #[doc(hidden)]
        pub const fn token_key(&self) -> Option<&Secret> {
            self.auth.token_key.as_ref()
        }

        /// Returns the user's password hash, if the user exists and has a password.
        #[doc(hidden)]
        pub fn password_of(&self, user: &str) -> Option<&Secret> {
            self.auth.user(user)?.password.as_ref()
        }

        /// Returns how often the user has logged out of the console.
        #[doc(hidden)]
        pub fn logouts_of(&self, user: &str) -> u64 {
            self.auth.user(user).map_or(0, |user| user.logouts)
        }

        /// Returns whether a login by `user` at auth revision `revision` is still valid.
        #[doc(hidden)]
        pub fn still_knows(&self, user: &str, revision: u64) -> bool {
            self.auth.still_knows(user, revision)
        }
    }
}
