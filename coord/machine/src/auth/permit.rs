//! Authorization checks.
//!
//! | Operation | Requires |
//! | --- | --- |
//! | Read keys: range, watch, comparison, `prev_kv` of a put or delete | Read permission on each key |
//! | Write keys | Write permission on each key |
//! | Attach a key to a lease, renew or revoke a lease | Write permission on each attached key |
//! | List the keys attached to a lease | Read permission on each attached key |
//! | Grant a lease, list alarms | Any user |
//! | Log out | That user |
//! | Compact; change alarms, members, users, roles or permissions | The role `root` |
//!
//! These are the rules of etcd 3.5.32. Everything is allowed while authentication is disabled.

use quorate_coord_api::pb::{
    command::{AuthChange, Author, auth_change::Change},
    etcdserverpb::{PutRequest, RequestOp, TxnRequest, alarm_request::AlarmAction, request_op::Request},
};

use super::{
    super::{Command, KvError, Machine},
    Access, Auth, AuthError, ROOT, User,
    role::cover,
};

impl Auth {
    /// Checks that `author` has `access` to every key in the range.
    pub(crate) fn may(
        &self,
        author: &Author,
        access: Access,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), AuthError> {
        if !self.is_enabled() {
            return Ok(());
        }
        let user = match self.identify(author) {
            Err(AuthError::UserNotFound) => return Err(AuthError::PermissionDenied),
            user => user?,
        };
        if user.has(ROOT) {
            return Ok(());
        }
        let spans = user.roles.iter().filter_map(|role| self.role(role)).map(|role| role.spans(access));
        // A watch on all keys may start at the empty key. Substitute the smallest valid key.
        let key = if key.is_empty() { &[0] } else { key };
        if cover(&spans, key, range_end) { Ok(()) } else { Err(AuthError::PermissionDenied) }
    }

    /// Checks that the caller is authenticated.
    const fn is_user(&self, author: &Author) -> Result<(), AuthError> {
        if self.is_enabled() && author.revision == 0 { Err(AuthError::UserEmpty) } else { Ok(()) }
    }

    /// Checks that the caller is a user whose login is still valid.
    pub(crate) fn is_current_user(&self, author: &Author) -> Result<(), AuthError> {
        match self.identify(author) {
            Err(AuthError::UserNotFound) if self.is_enabled() => Err(AuthError::PermissionDenied),
            Err(error) if self.is_enabled() => Err(error),
            _ => Ok(()),
        }
    }

    pub(crate) fn is_root(&self, author: &Author) -> Result<(), AuthError> {
        if !self.is_enabled() || self.identify(author)?.has(ROOT) {
            Ok(())
        } else {
            Err(AuthError::PermissionDenied)
        }
    }

    /// Looks up the caller's user and checks that it is still the one that authenticated.
    ///
    /// etcd instead rejects every caller that authenticated before the last change to any user, role or
    /// permission, and makes it retry. The result is the same, because permissions are looked up at this
    /// point, but etcd's retries can keep failing while many users are being added.
    fn identify(&self, author: &Author) -> Result<&User, AuthError> {
        if author.revision == 0 {
            return Err(AuthError::UserEmpty);
        }
        let user = self.user(&author.user).ok_or(AuthError::UserNotFound)?;
        if user.since > author.revision { Err(AuthError::AuthOldRevision) } else { Ok(user) }
    }
}

/// Authorization checks. `author` is the caller, and is looked up in this state. Every check succeeds while
/// authentication is disabled.
impl Machine {
    /// Returns whether authentication is enabled.
    #[must_use]
    pub const fn auth_enabled(&self) -> bool {
        self.auth.is_enabled()
    }

    /// Returns the revision of users, roles and permissions, which starts at 1.
    #[must_use]
    pub const fn auth_revision(&self) -> u64 {
        self.auth.revision()
    }

    /// Checks that the caller is authenticated.
    ///
    /// # Errors
    /// If the caller is anonymous.
    pub fn is_user(&self, author: &Author) -> Result<(), KvError> {
        Ok(self.auth.is_user(author)?)
    }

    /// Checks that the caller has the role `root`.
    ///
    /// # Errors
    /// If the caller does not have it.
    pub fn is_root(&self, author: &Author) -> Result<(), KvError> {
        Ok(self.auth.is_root(author)?)
    }

    /// Checks that the caller may read or watch these keys. `key` and `range_end` are as in a
    /// [`RangeRequest`](quorate_coord_api::pb::etcdserverpb::RangeRequest), and an empty `key` means the smallest key.
    ///
    /// # Errors
    /// If permission is missing for any key, or the user has changed since the caller authenticated.
    pub fn may_read(&self, author: &Author, key: &[u8], range_end: &[u8]) -> Result<(), KvError> {
        Ok(self.auth.may(author, Access::Read, key, range_end)?)
    }

    /// Checks that the caller may write or delete these keys.
    ///
    /// # Errors
    /// As [`Machine::may_read`].
    pub fn may_write(&self, author: &Author, key: &[u8], range_end: &[u8]) -> Result<(), KvError> {
        Ok(self.auth.may(author, Access::Write, key, range_end)?)
    }

    /// Checks that the caller may run every comparison and operation in both branches of a transaction.
    ///
    /// # Errors
    /// As [`Machine::may_read`].
    pub fn may_txn(&self, author: &Author, txn: &TxnRequest) -> Result<(), KvError> {
        if !self.auth_enabled() {
            return Ok(());
        }
        for compare in &txn.compare {
            self.may_read(author, &compare.key, &compare.range_end)?;
        }
        let ops = txn.success.iter().chain(&txn.failure);
        ops.filter_map(|RequestOp { request }| request.as_ref()).try_for_each(|op| match op {
            Request::RequestRange(range) => self.may_read(author, &range.key, &range.range_end),
            Request::RequestPut(put) => self.may_put(author, put),
            Request::RequestDeleteRange(delete) => {
                self.may_delete(author, &delete.key, &delete.range_end, delete.prev_kv)
            }
            Request::RequestTxn(txn) => self.may_txn(author, txn),
        })
    }

    /// Checks that the caller may renew or revoke a lease. The lease need not exist.
    ///
    /// # Errors
    /// If the caller may not write one of the attached keys, or as [`Machine::may_read`].
    pub fn may_hold_lease(&self, author: &Author, id: i64) -> Result<(), KvError> {
        self.is_user(author)?;
        self.may_with_keys(author, id, Access::Write)
    }

    /// Checks that the caller may list the keys attached to a lease. The lease need not exist.
    ///
    /// # Errors
    /// If the caller may not read one of the attached keys, or as [`Machine::may_read`].
    pub fn may_see_lease(&self, author: &Author, id: i64) -> Result<(), KvError> {
        self.is_user(author)?;
        self.may_with_keys(author, id, Access::Read)
    }

    fn may_with_keys(&self, author: &Author, lease: i64, access: Access) -> Result<(), KvError> {
        // Skip the scan where possible: a lease can have many keys.
        if lease == 0 || self.auth.is_root(author).is_ok() {
            return Ok(());
        }
        let keys = self.leases.info(lease).map(|lease| lease.keys).unwrap_or_default();
        keys.iter().try_for_each(|key| Ok(self.auth.may(author, access, key, &[])?))
    }

    fn may_put(&self, author: &Author, put: &PutRequest) -> Result<(), KvError> {
        self.may_write(author, &put.key, &[])?;
        // Revoking the lease deletes all its keys, so attaching one requires write access to the others.
        self.may_with_keys(author, put.lease, Access::Write)?;
        if put.prev_kv { self.may_read(author, &put.key, &[]) } else { Ok(()) }
    }

    fn may_delete(
        &self,
        author: &Author,
        key: &[u8],
        range_end: &[u8],
        prev_kv: bool,
    ) -> Result<(), KvError> {
        self.may_write(author, key, range_end)?;
        if prev_kv { self.may_read(author, key, range_end) } else { Ok(()) }
    }

    /// Authorizes a command. One without an author is internal and is allowed, unless it is of a kind that
    /// only clients send. That is treated as anonymous, so that a forgotten author grants no access.
    pub(crate) fn may(&self, author: Option<&Author>, command: &Command) -> Result<(), KvError> {
        let nobody = Author::default();
        let Some(author) = author.or_else(|| (!command.can_be_internal()).then_some(&nobody)) else {
            return Ok(());
        };
        match command {
            Command::Put(put) => self.may_put(author, put),
            Command::DeleteRange(delete) => {
                self.may_delete(author, &delete.key, &delete.range_end, delete.prev_kv)
            }
            Command::Txn(txn) => self.may_txn(author, txn),
            Command::LeaseGrant(_) => self.is_user(author),
            Command::LeaseRevoke(revoke) => self.may_hold_lease(author, revoke.id),
            Command::LeaseRenew(renewal) => {
                renewal.ids.iter().try_for_each(|lease| self.may_hold_lease(author, *lease))
            }
            Command::Alarm(alarm) if alarm.action == AlarmAction::Get as i32 => self.is_user(author),
            Command::Auth(AuthChange { change: Some(Change::LogOut(log_out)) })
                if log_out.name == author.user =>
            {
                self.is_user(author)
            }
            // Each operation is authorized when it runs, because its outcome is part of the reply.
            Command::Messaging(_) => Ok(()),
            Command::Alarm(_)
            | Command::Compact(_)
            | Command::Members(_)
            | Command::Auth(_)
            | Command::Recovered(_)
            | Command::Tick(_) => self.is_root(author),
        }
    }
}
