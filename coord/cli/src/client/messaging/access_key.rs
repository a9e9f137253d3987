//! `access-key`: credentials for SQS clients.

use clap::Subcommand;
use serde_json::json;

use super::show;
use crate::{
    Result,
    client::{Common, output},
    escape::escape,
};

const EXAMPLES: &str = "\
With authentication enabled, SQS clients sign their requests with an access key,
which has the permissions of its user. The secret is shown only once. A key stops
working when its user is deleted or gets a new password. Users manage their own
keys, and root manages everyone's.

Examples:
  quorate access-key create ada --user ada
  export $(quorate access-key create ada --user root)    for the AWS SDKs
  quorate access-key list ada --user root
  quorate access-key delete ada QK0123456789ABCDEF01 --user root";

/// `quorate access-key`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct AccessKeyCommand {
    #[command(subcommand)]
    what: Action,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create an access key, and print its id and secret
    Create {
        /// User that owns the key
        #[arg(value_name = "USER")]
        owner: String,
    },
    /// List the ids of a user's access keys
    List {
        /// User that owns the keys
        #[arg(value_name = "USER")]
        owner: String,
    },
    /// Delete an access key
    Delete {
        /// User that owns the key
        #[arg(value_name = "USER")]
        owner: String,
        /// Access key id
        id: String,
    },
}

impl AccessKeyCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(self) -> Result {
        let (client, json) = (self.common.client()?, self.common.json);
        match self.what {
            Action::Create { owner } => {
                let key = client.create_access_key(&owner).await?;
                let (id, secret) = (escape(&key.id), escape(&key.secret));
                let text = || format!("AWS_ACCESS_KEY_ID={id}\nAWS_SECRET_ACCESS_KEY={secret}\n");
                output::either(json, || json!({ "id": key.id, "secret": key.secret }), text)
            }
            Action::List { owner } => {
                let ids = client.access_keys(&owner).await?;
                let text = || ids.iter().map(|id| escape(id) + "\n").collect();
                output::either(json, || json!({ "ids": ids }), text)
            }
            Action::Delete { owner, id } => {
                client.delete_access_key(&owner, &id).await?;
                show::ok(json)
            }
        }
    }
}
