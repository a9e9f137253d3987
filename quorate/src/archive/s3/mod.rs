//! [`S3`]: a [`Bucket`] of Amazon S3, or of a compatible service.
//!
//! `object_store` signs the requests, and repeats one after a server error. No object needs a multipart upload, so none can
//! be left unfinished.
//!
//! | Module | Job |
//! | --- | --- |
//! | `settings` | Reads the URL, the variables and the profile |
//! | `credentials` | Finds and renews the credentials |
//! | `http` | Sends a request for as long as it makes progress |
//! | `listing` | Removes the keys that `object_store` cannot parse |

mod credentials;
mod http;
mod listing;
mod settings;
#[cfg(test)]
mod tests;

use std::{error::Error as StdError, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use object_store::{
    Error, ListResult, ObjectStore as _, ObjectStoreExt as _, PutOptions, RetryConfig,
    aws::AmazonS3,
    list::{PaginatedListOptions, PaginatedListStore as _},
    path::Path,
};
use quick_xml::escape::unescape;
use quorate_runtime_tokio::BoxFuture;

use super::{Bucket, Extent, Listed};
use credentials::Credentials;
use http::{Doublings, Http};
use listing::split_at;

pub(super) use settings::Settings;

/// The callers retry too, and report the failure meanwhile.
const RETRIES: usize = 3;
const RETRY_TIME: Duration = Duration::from_secs(20);

/// What to say first if an error has this text.
const ADVICE: [(&str, &str); 10] = [
    ("Connection refused", "check the endpoint, and that its service runs"),
    ("NoSuchBucket", "the bucket does not exist; create it, or correct its name"),
    ("InvalidAccessKeyId", "check the access key's id, in AWS_ACCESS_KEY_ID or the profile"),
    ("SignatureDoesNotMatch", "check the secret key, in AWS_SECRET_ACCESS_KEY or the profile"),
    ("AccessDenied", "these credentials lack a permission for the bucket"),
    ("AuthorizationHeaderMalformed", "check the region"),
    ("incorrectly configured region", "check the region"),
    ("RequestTimeTooSkewed", "correct this machine's clock"),
    ("InvalidObjectState", "a lifecycle rule has moved the object to cold storage; restore it there first"),
    ("UnknownIssuer", "the endpoint's CA is unknown; install the CA certificates, or set AWS_CA_BUNDLE"),
];

pub(super) struct S3 {
    settings: Arc<Settings>,
    store: Arc<AmazonS3>,
}

impl S3 {
    pub(super) fn new(settings: Arc<Settings>) -> Result<Self, String> {
        let http = Http::new(&settings)?;
        let credentials = Credentials::new(&settings, http.clone());
        let retry = RetryConfig { max_retries: RETRIES, retry_timeout: RETRY_TIME, ..RetryConfig::default() };

        let builder = settings.builder.clone().with_retry(retry);
        let store = builder.with_credentials(Arc::new(credentials)).with_http_connector(http).build();
        Ok(Self { store: Arc::new(store.map_err(|error| explain(&error))?), settings })
    }

    fn path(&self, name: &str) -> Path {
        self.settings.prefix.parts().chain(Path::from(name).parts()).collect()
    }

    /// Lists `folder`, and returns what `select` takes from the pages.
    fn pages(
        &self,
        folder: &str,
        mut options: PaginatedListOptions,
        extent: Extent,
        select: fn(ListResult) -> Vec<(Path, u64)>,
    ) -> BoxFuture<Result<Vec<Listed>, String>> {
        let store = self.store.clone();
        let prefix = self.settings.prefix.clone();
        let folder = Some(self.path(folder)).filter(|path| !path.is_root()).map(|path| format!("{path}/"));

        Box::pin(async move {
            let mut found = Vec::new();
            loop {
                let page = store.list_paginated(folder.as_deref(), options.clone()).await;
                let page = page.map_err(|error| explain(&error))?;

                for (path, bytes) in select(page.result) {
                    let name: Path = path.prefix_match(&prefix).into_iter().flatten().collect();
                    found.push(Listed { name: name.into(), bytes });
                }

                // In a versioned bucket, a page may be empty because it has only stepped over delete markers.
                let has_enough = extent == Extent::Page && !found.is_empty();
                options.page_token = page.page_token.filter(|token| !token.is_empty());
                if has_enough || options.page_token.is_none() {
                    return Ok(found);
                }
            }
        })
    }
}

impl Bucket for S3 {
    fn location(&self) -> String {
        self.settings.location.clone()
    }

    /// An idle connection belongs to the runtime that has opened it.
    fn detached(&self) -> Option<Arc<dyn Bucket>> {
        Some(Arc::new(Self::new(self.settings.clone()).ok()?))
    }

    fn put(&self, name: &str, contents: Bytes, doublings: u32) -> BoxFuture<Result<(), String>> {
        let store = self.store.clone();
        let path = self.path(name);
        let mut options = PutOptions::default();
        options.extensions.insert(Doublings(doublings));

        Box::pin(async move {
            store.put_opts(&path, contents.into(), options).await.map(drop).map_err(|error| explain(&error))
        })
    }

    fn get(&self, name: &str) -> BoxFuture<Result<Option<Bytes>, String>> {
        let store = self.store.clone();
        let path = self.path(name);

        Box::pin(async move {
            match store.get(&path).await {
                Ok(response) => response.bytes().await.map(Some).map_err(|error| explain(&error)),
                // A bucket that has gone gives the same status.
                Err(error @ Error::NotFound { .. }) if !error.to_string().contains("NoSuchBucket") => {
                    Ok(None)
                }
                Err(error) => Err(explain(&error)),
            }
        })
    }

    fn folders(&self) -> BoxFuture<Result<Vec<String>, String>> {
        let options = PaginatedListOptions { delimiter: Some("/".into()), ..PaginatedListOptions::default() };
        let select = |page: ListResult| page.common_prefixes.into_iter().map(|path| (path, 0)).collect();

        let listed = self.pages("", options, Extent::All, select);
        Box::pin(async move { Ok(listed.await?.into_iter().map(|folder| folder.name).collect()) })
    }

    fn list(&self, folder: &str, after: &str, extent: Extent) -> BoxFuture<Result<Vec<Listed>, String>> {
        let offset = Some(self.path(after).into());
        let options = PaginatedListOptions { offset, ..PaginatedListOptions::default() };
        let select = |page: ListResult| page.objects.into_iter().map(|it| (it.location, it.size)).collect();
        self.pages(folder, options, extent, select)
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<Result<(), String>> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let mut results = self.store.delete_stream(stream::iter(paths).boxed());

        Box::pin(async move {
            while let Some(result) = results.next().await {
                match result {
                    Ok(_) | Err(Error::NotFound { .. }) => {}
                    Err(error) => return Err(explain(&error)),
                }
            }
            Ok(())
        })
    }
}

/// Adds the root cause, such as a refused connection, which the error's own text leaves out.
fn explain(error: &dyn StdError) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }

    let text = error.to_string();
    let cause = cause.to_string();
    let mut text = if text.contains(&cause) { text } else { format!("{text}: {cause}") };
    if let Some((_, advice)) = ADVICE.iter().find(|(sign, _)| text.contains(sign)) {
        text = format!("{advice}: {text}");
    }

    without_xml(&text).split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Replaces a service's error document with its code and its message.
fn without_xml(text: &str) -> String {
    let Some((before, error, after)) = split_at(text, "Error") else { return text.to_owned() };
    let before = before.split("<?xml").next().unwrap_or_default();

    let fields = ["Code", "Message"].into_iter().filter_map(|field| Some(split_at(error, field)?.1));
    let fields = Vec::from_iter(fields.map(|field| unescape(field).unwrap_or(field.into())));
    format!("{before}{}{after}", fields.join(": "))
}
