//! The access keys that sign SQS requests. A signature cannot be checked against a password hash.

use bytes::Bytes;
use quorate_coord_api::pb::messaging::{
    AccessKey, AccessKeyOperation, AccessKeyResult, Failure, access_key_operation::Action, failure::Code,
};

use super::Scope;
use crate::{auth::Auth, tree::Tree};

const MAX_PER_USER: usize = 16;

/// The cost of visiting a key.
const KEY_BYTES: u64 = 64;

/// Access keys by id. Like a token, a key ends when its user is deleted or gets a new password.
#[derive(Clone, Default, PartialEq, Debug)]
pub(super) struct AccessKeys(Tree<String, AccessKey>);

impl AccessKeys {
    pub(super) const fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &AccessKey> {
        self.0.iter().map(|(_, key)| key)
    }

    pub(super) fn get(&self, id: &str, auth: &Auth) -> Option<&AccessKey> {
        self.0.get(id).filter(|key| auth.still_knows(&key.user, key.revision))
    }

    /// Adds a key. Returns `None` if its id is taken or it has no secret.
    pub(super) fn insert(&mut self, mut key: AccessKey) -> Option<()> {
        if key.id.is_empty() || self.0.get(&key.id).is_some() {
            return None;
        }
        let secret = key.secret.as_mut()?;
        // A copy does not keep the log entry in memory.
        secret.bytes = Bytes::copy_from_slice(&secret.bytes);
        self.0.insert(key.id.clone(), key);
        Some(())
    }

    fn of(&self, user: &str, auth: &Auth) -> Vec<String> {
        let is_valid = |key: &&AccessKey| key.user == user && auth.still_knows(user, key.revision);
        self.iter().filter(is_valid).map(|key| key.id.clone()).collect()
    }

    /// Runs an operation that changes nothing, or returns `None`.
    pub(super) fn query(
        &self,
        operation: &AccessKeyOperation,
        scope: &Scope<'_>,
    ) -> Result<Option<AccessKeyResult>, Failure> {
        let user = &operation.user;
        if *user != scope.author.user && scope.auth.is_root(scope.author).is_err() {
            let why = "permission denied: only root can manage the access keys of another user";
            return Err(Code::PermissionDenied.with(why));
        }
        if !scope.auth.still_knows(user, u64::MAX) {
            return Err(Code::NotFound.with(format!("the user {user:?} does not exist")));
        }
        scope.spend(KEY_BYTES * self.len() as u64)?;
        let list = || AccessKeyResult { ids: self.of(user, scope.auth), secret: None };
        Ok((operation.action() == Action::List).then(list))
    }

    pub(super) fn apply(
        &mut self,
        operation: &AccessKeyOperation,
        scope: &Scope<'_>,
    ) -> Result<AccessKeyResult, Failure> {
        if let Some(result) = self.query(operation, scope)? {
            return Ok(result);
        }
        let AccessKeyOperation { user, id, secret, .. } = operation.clone();
        let owned = self.of(&user, scope.auth);
        let ids = vec![id.clone()];
        if operation.action() == Action::Delete {
            if !owned.contains(&id) {
                return Err(Code::NotFound.with(format!("the user {user:?} has no access key {id:?}")));
            }
            self.0.remove(&id);
            return Ok(AccessKeyResult { ids, secret: None });
        }
        if owned.len() >= MAX_PER_USER {
            return Err(Code::Limit.with(format!("a user can have {MAX_PER_USER} access keys: delete one")));
        }
        let key = AccessKey { id, user, revision: scope.auth.revision(), secret: secret.clone() };
        self.insert(key).ok_or_else(|| Code::Invalid.with("an access key needs a new id and a secret"))?;
        // Drop the keys whose users were deleted or have a new password.
        for (id, key) in self.0.clone().iter() {
            if !scope.auth.still_knows(&key.user, key.revision) {
                self.0.remove(id);
            }
        }
        Ok(AccessKeyResult { ids, secret })
    }
}
