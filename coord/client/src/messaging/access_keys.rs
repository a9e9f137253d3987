//! The access keys that sign SQS requests.

use std::fmt;

use quorate_coord_api::pb::messaging::{
    self as pb, access_key_operation::Action, operation::Target, outcome::Result as Done,
};

use super::request::{Retry, malformed};
use crate::{Client, Result};

/// Credentials for SQS clients, with the permissions of the user that owns them. A key stops working when its
/// user is deleted or gets a new password.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AccessKey {
    /// The access key id.
    pub id: String,
    /// The secret access key. The server never returns it again.
    pub secret: String,
}

impl fmt::Debug for AccessKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccessKey").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Client {
    /// Creates an access key for a user, who can have 16.
    ///
    /// # Errors
    /// If the user does not exist, or is not the caller and the caller lacks the role `root`.
    pub async fn create_access_key(&self, user: &str) -> Result<AccessKey> {
        let mut created = self.manage_access_keys(Action::Create, user, "").await?;
        let secret = created.secret.and_then(|secret| String::from_utf8(secret.bytes.into()).ok());
        created.ids.pop().zip(secret).map(|(id, secret)| AccessKey { id, secret }).ok_or_else(malformed)
    }

    /// Returns the ids of a user's access keys.
    ///
    /// # Errors
    /// As [`create_access_key`](Self::create_access_key).
    pub async fn access_keys(&self, user: &str) -> Result<Vec<String>> {
        Ok(self.manage_access_keys(Action::List, user, "").await?.ids)
    }

    /// Deletes one of a user's access keys.
    ///
    /// # Errors
    /// As [`create_access_key`](Self::create_access_key), or if the user has no such key.
    pub async fn delete_access_key(&self, user: &str, id: &str) -> Result<()> {
        self.manage_access_keys(Action::Delete, user, id).await.map(drop)
    }

    async fn manage_access_keys(&self, action: Action, user: &str, id: &str) -> Result<pb::AccessKeyResult> {
        let retry = if action == Action::List { Retry::Always } else { Retry::IfNotApplied };
        let (action, user, id) = (action.into(), user.into(), id.into());
        let operation = pb::AccessKeyOperation { action, user, id, secret: None };
        let done = self.operate(Target::AccessKey(operation), retry).await?;
        if let Done::AccessKeys(result) = done { Ok(result) } else { Err(malformed()) }
    }
}
