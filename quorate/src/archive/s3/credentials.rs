//! [`Credentials`]: takes them from the same sources as Amazon's tools, and renews them.

use std::{sync::Arc, time::Duration};

use object_store::{CredentialProvider, Error, aws::AwsCredential};
use reqsign_aws_core::{Credential, DefaultCredentialProvider};
use reqsign_command_execute_tokio::TokioCommandExecute;
use reqsign_core::{Context, ProvideCredential as _, SigningCredential as _};
use reqsign_crypto_rustcrypto::RustCryptoProvider;
use reqsign_sleep_tokio::TokioSleep;
use tokio::{sync::Mutex, time::Instant};

use super::{Settings, explain, http::Http};

/// Credentials without an expiry are read again after this long, because their file may have been replaced.
const REREAD_AFTER: Duration = Duration::from_secs(60);

const NONE: &str = "there are no credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, in the profile or from its \
    `credential_process`, or from a role of the pod, the container or the instance. Set or correct one of them";

#[derive(Debug)]
pub(super) struct Credentials {
    context: Context,
    sources: DefaultCredentialProvider,
    /// With the time at which they were found.
    cached: Mutex<Option<(Credential, Instant)>>,
}

impl Credentials {
    pub(super) fn new(settings: &Settings, http: Http) -> Self {
        let commands = TokioCommandExecute.with_timeout(settings.timeout);
        let context = settings.context.clone().with_http_send(http).with_command_execute(commands);
        let context = context.with_sleep(TokioSleep).with_crypto(RustCryptoProvider);
        Self { context, sources: DefaultCredentialProvider::new(), cached: Mutex::default() }
    }

    async fn current(&self) -> Result<Credential, String> {
        let mut cached = self.cached.lock().await;
        if let Some((credential, found_at)) = &*cached
            && credential.is_valid()
            && (credential.expires_in.is_some() || found_at.elapsed() < REREAD_AFTER)
        {
            return Ok(credential.clone());
        }

        let found = self.sources.provide_credential(&self.context).await;
        let credential =
            found.map_err(|error| format!("can't get credentials: {}", explain(&error)))?.ok_or(NONE)?;

        // `object_store` would panic when it puts them into a header.
        let in_headers = [Some(&credential.access_key_id), credential.session_token.as_ref()];
        if in_headers.into_iter().flatten().any(|text| text.contains(char::is_control)) {
            return Err("the credentials have a line break or another control character".into());
        }

        *cached = Some((credential.clone(), Instant::now()));
        Ok(credential)
    }
}

#[async_trait::async_trait]
impl CredentialProvider for Credentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> Result<Arc<AwsCredential>, Error> {
        let found = self.current().await.map_err(|why| Error::Generic { store: "S3", source: why.into() })?;
        let token = found.session_token.filter(|token| !token.is_empty());
        Ok(Arc::new(AwsCredential {
            key_id: found.access_key_id,
            secret_key: found.secret_access_key,
            token,
        }))
    }
}
