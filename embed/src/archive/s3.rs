//! [`S3`]: a [`Bucket`] of Amazon S3, or of a compatible service.
//!
//! `object_store` signs the requests, follows the pages of a listing, deletes in batches of 1,000, and repeats a request
//! after a server error. No object needs a multipart upload, so none can be left unfinished.

use std::{env, error::Error as StdError, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, stream, stream::BoxStream};
use object_store::{
    ClientOptions, Error, ObjectStore as _, ObjectStoreExt as _, RetryConfig,
    aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key},
    client::{HttpClient, HttpConnector},
    path::Path,
};
use quorate_runtime_tokio::BoxFuture;
use quorate_transport_quic::crypto_provider;
use reqwest::Url;
use rustls::{ClientConfig, RootCertStore};
use tokio::time::timeout;

use super::{Bucket, Listed};
use crate::settings::{boolean, trim, unquote};

/// How long a request may go without a response, or a download without data.
const TIMEOUT: Duration = Duration::from_secs(20);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// An upload gets one more second for this many bytes.
const MIN_BYTES_PER_SECOND: u64 = 64 << 10;

/// The callers retry too, and report the failure meanwhile.
const RETRIES: usize = 3;

/// What to say first if an error has this text.
const ADVICE: [(&str, &str); 6] = [
    ("/latest/api/token", "there are no credentials in AWS_ACCESS_KEY_ID, and none from the instance"),
    ("NoSuchBucket", "the bucket does not exist; create it, or correct its name"),
    ("InvalidAccessKeyId", "check AWS_ACCESS_KEY_ID"),
    ("SignatureDoesNotMatch", "check AWS_SECRET_ACCESS_KEY"),
    ("AccessDenied", "these credentials lack a permission for the bucket"),
    ("AuthorizationHeaderMalformed", "check the region"),
];

pub(super) struct S3 {
    store: Arc<AmazonS3>,
    prefix: Path,
    location: String,
}

impl S3 {
    pub(super) fn new(url: &Url) -> Result<Self, String> {
        let bucket =
            url.host_str().filter(|it| !it.is_empty()).ok_or("it has no bucket: write s3://BUCKET/PREFIX")?;
        let has_credentials = !url.username().is_empty() || url.password().is_some();
        if has_credentials {
            return Err("put the credentials into AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".into());
        }
        if url.port().is_some() {
            return Err("a bucket has no port: write s3://BUCKET/PREFIX?endpoint=http://HOST:PORT".into());
        }
        let prefix = Path::from_url_path(url.path()).map_err(|error| error.to_string())?;

        let mut builder = AmazonS3Builder::from_env().with_bucket_name(bucket);
        for (name, value) in url.query_pairs() {
            builder = match &*name {
                "region" => builder.with_region(value),
                "endpoint" => builder.with_config(Key::S3Endpoint, value),
                _ => return Err(format!("the parameter '{name}' is neither 'region' nor 'endpoint'")),
            };
        }

        let builder = trim_settings(builder)?;
        check_endpoint(&builder)?;
        check_credentials(&builder)?;

        let retry = RetryConfig { max_retries: RETRIES, retry_timeout: TIMEOUT, ..RetryConfig::default() };
        let store =
            builder.with_retry(retry).with_http_connector(Connector).build().map_err(|it| explain(&it))?;
        Ok(Self { store: Arc::new(store), location: format!("s3://{bucket}/{prefix}"), prefix })
    }

    fn path(&self, name: &str) -> Path {
        self.prefix.parts().chain(Path::from(name).parts()).collect()
    }
}

/// Secrets and files of variables often end with a line break, at which `object_store` would panic.
fn trim_settings(mut builder: AmazonS3Builder) -> Result<AmazonS3Builder, String> {
    for (key, name) in [
        (Key::AccessKeyId, "AWS_ACCESS_KEY_ID"),
        (Key::SecretAccessKey, "AWS_SECRET_ACCESS_KEY"),
        (Key::Token, "AWS_SESSION_TOKEN"),
        (Key::Region, "the region"),
        (Key::Endpoint, "the endpoint"),
        (Key::S3Endpoint, "the endpoint"),
    ] {
        let Some(written) = builder.get_config_value(&key) else { continue };
        let value = trim(unquote(trim(&written)));
        if value.chars().any(char::is_control) {
            return Err(format!("{name} has a line break or another control character"));
        }

        builder = builder.with_config(key, value);
    }

    Ok(builder)
}

fn check_endpoint(builder: &AmazonS3Builder) -> Result<(), String> {
    let endpoint =
        builder.get_config_value(&Key::S3Endpoint).or_else(|| builder.get_config_value(&Key::Endpoint));
    let Some(endpoint) = endpoint else { return Ok(()) };

    let is_http = |url: Url| ["http", "https"].contains(&url.scheme()) && url.username().is_empty();
    let is_http_url = Url::parse(&endpoint).is_ok_and(is_http);
    let has_valid_characters =
        endpoint.parse::<reqwest::header::HeaderValue>().is_ok() && !endpoint.contains(' ');
    if is_http_url && has_valid_characters {
        return Ok(());
    }

    Err("the endpoint must be a URL that starts with http:// or https://, without a user".into())
}

/// `object_store` would ask the instance's metadata service, even if the usual variable forbids that.
fn check_credentials(builder: &AmazonS3Builder) -> Result<(), String> {
    let sources = [
        Key::AccessKeyId,
        Key::WebIdentityTokenFile,
        Key::ContainerCredentialsRelativeUri,
        Key::ContainerCredentialsFullUri,
    ];
    let has_source = sources.iter().any(|key| builder.get_config_value(key).is_some());

    let is_metadata_disabled = env::var("AWS_EC2_METADATA_DISABLED").is_ok_and(|it| boolean(&it) == Ok(true));
    if is_metadata_disabled && !has_source {
        return Err("there are no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".into());
    }
    Ok(())
}

impl Bucket for S3 {
    fn location(&self) -> String {
        self.location.clone()
    }

    fn put(&self, name: &str, contents: Bytes) -> BoxFuture<Result<(), String>> {
        let store = self.store.clone();
        let path = self.path(name);
        let limit = TIMEOUT + Duration::from_secs(contents.len() as u64 / MIN_BYTES_PER_SECOND);

        Box::pin(async move {
            match within(limit, store.put(&path, contents.into())).await? {
                Ok(_) => Ok(()),
                Err(error) => Err(explain(&error)),
            }
        })
    }

    fn get(&self, name: &str) -> BoxFuture<Result<Option<Bytes>, String>> {
        let store = self.store.clone();
        let path = self.path(name);

        Box::pin(async move {
            match within(TIMEOUT, store.get(&path)).await? {
                Ok(response) => {
                    let chunks = collect(response.into_stream()).await?;
                    Ok(Some(chunks.concat().into()))
                }
                Err(Error::NotFound { .. }) => Ok(None),
                Err(error) => Err(explain(&error)),
            }
        })
    }

    fn list(&self, folder: &str, after: Option<&str>) -> BoxFuture<Result<Vec<Listed>, String>> {
        let folder = self.path(folder);
        let objects = match after {
            Some(after) => self.store.list_with_offset(Some(&folder), &self.path(after)),
            None => self.store.list(Some(&folder)),
        };

        let prefix = self.prefix.clone();
        let listed = objects.map(move |object| {
            let object = object?;
            let name: Path = object.location.prefix_match(&prefix).into_iter().flatten().collect();
            Ok(Listed { name: name.into(), bytes: object.size })
        });
        Box::pin(collect(listed.boxed()))
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<Result<(), String>> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let deleted = self.store.delete_stream(stream::iter(paths).boxed()).map(|result| match result {
            Ok(_) | Err(Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error),
        });
        Box::pin(async move { collect(deleted.boxed()).await.map(drop) })
    }
}

async fn within<T>(limit: Duration, request: impl Future<Output = T>) -> Result<T, String> {
    // A panic must be reported like any failure, and not end the uploads.
    let result = timeout(limit, AssertUnwindSafe(request).catch_unwind()).await;
    let result = result.map_err(|_| format!("it has not responded for {} s", limit.as_secs()))?;
    result.map_err(|_| "the S3 client has panicked; check the variables that begin with AWS_".to_owned())
}

async fn collect<T>(mut items: BoxStream<'static, Result<T, Error>>) -> Result<Vec<T>, String> {
    let mut all = Vec::new();
    while let Some(item) = within(TIMEOUT, items.next()).await? {
        all.push(item.map_err(|error| explain(&error))?);
    }
    Ok(all)
}

/// Adds the root cause, such as a refused connection, which the error's own text leaves out.
fn explain(error: &Error) -> String {
    let mut cause: &dyn StdError = error;
    while let Some(source) = cause.source() {
        cause = source;
    }

    let text = error.to_string();
    let cause = cause.to_string();
    let mut text = if text.contains(&cause) { text } else { format!("{text}: {cause}") };
    if let Some((_, advice)) = ADVICE.iter().find(|(sign, _)| text.contains(sign)) {
        text = format!("{advice}: {text}");
    }

    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Makes HTTP clients with this build's provider of rustls. The default ones would need one for the whole process.
#[derive(Debug)]
struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> Result<HttpClient, Error> {
        let failed = |source| Error::Generic { store: "S3", source };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);

        let tls = ClientConfig::builder_with_provider(crypto_provider().into())
            .with_safe_default_protocol_versions();
        let tls =
            tls.map_err(|error| failed(error.into()))?.with_root_certificates(roots).with_no_client_auth();

        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .user_agent(concat!("quorate/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(CONNECT_TIMEOUT)
            .build();
        client.map(HttpClient::new).map_err(|error| failed(error.into()))
    }
}
