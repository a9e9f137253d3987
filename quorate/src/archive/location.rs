//! Reads an archive's location.

use std::{env, sync::Arc};

use reqwest::Url;

use super::{
    Bucket,
    directory::Directory,
    is_key, is_url,
    s3::{self, S3},
};
use crate::{
    error::Error,
    settings::{self, escape::escape, redact::redact, trim, unquote},
};

const FORMS: &str =
    "give a directory, or s3://BUCKET/PREFIX. For another service than Amazon's, add ?endpoint=URL";

pub(super) fn bucket(location: &str) -> Result<Arc<dyn Bucket>, String> {
    let location = trim(unquote(trim(location)));
    if location.is_empty() {
        return Err(format!("it is empty: {FORMS}"));
    }

    if is_key(location) {
        return Err(format!("it is a secret key: {FORMS}"));
    }

    if !is_url(location) {
        return Ok(Arc::new(Directory::new(&settings::path(location)?)?));
    }

    let url = Url::parse(location).map_err(|error| format!("{error}: {FORMS}"))?;
    check_nothing_is_dropped(location)?;

    match url.scheme() {
        "s3" => {
            let variables = env::vars_os()
                .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
            let settings = s3::Settings::read(&url, variables, env::home_dir())?;
            Ok(Arc::new(S3::new(Arc::new(settings))?))
        }
        "file" if url.query().is_some() => Err("a directory has no parameters: write a ? as %3F".into()),
        "file" => {
            let path = url.to_file_path().map_err(|()| "write file:///PATH, with three slashes")?;
            Ok(Arc::new(Directory::new(&path)?))
        }
        _ => Err(FORMS.to_owned()),
    }
}

/// Refuses what a URL's parser would silently leave out, since the archive would go elsewhere.
fn check_nothing_is_dropped(url: &str) -> Result<(), String> {
    let path = url.split('?').next().unwrap_or_default().to_ascii_lowercase().replace("%2e", ".");
    if url.contains('#') {
        Err("a # would end it: write that as %23".into())
    } else if url.contains(char::is_control) {
        Err("it has a line break or another control character".into())
    } else if path.split('/').any(|folder| [".", ".."].contains(&folder)) {
        Err("write it without . and .. as folders".into())
    } else {
        Ok(())
    }
}

pub(super) fn invalid(location: &str, why: &str) -> Error {
    // A parameter that was refused may be a secret.
    let shown = location.split('?').next().unwrap_or_default();
    Error::Config(escape(redact(&format!("the archive's location '{shown}' is invalid: {why}"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_a_path_or_a_file_url() {
        for written in ["/mnt/a b", " \"/mnt/a b\"", "file:///mnt/a%20b"] {
            assert_eq!(bucket(written).unwrap().location(), "/mnt/a b");
        }
    }

    #[test]
    fn a_mistyped_url_is_refused() {
        for (written, expected) in [
            ("", "empty"),
            (&format!("AGE-SECRET-KEY-PQ-1{}", "hunter2".repeat(8)), "it is a secret key"),
            ("s3:/backups/bank", "has no bucket"),
            ("s3:backups", "has no bucket"),
            ("s3//backups", "s3://BUCKET/PREFIX"),
            ("https://backups.example/bank", "?endpoint=URL"),
            ("gs://backups", "?endpoint=URL"),
            ("file://mnt/archive", "three slashes"),
            ("s3://key:hunter2@backups", "AWS_ACCESS_KEY_ID"),
            ("s3://127.0.0.1:9000/backups", "?endpoint="),
            ("s3://backups?secret=hunter2", "the parameter 'secret'"),
            ("s3://backups?endpoint=minio:9000", "http:// or https://"),
            ("s3://backups?endpoint=http://:hunter2@127.0.0.1:1", "without a user"),
            ("s3://backups?endpoint=", "http:// or https://"),
            ("s3://backups/team#1?endpoint=http://127.0.0.1:1", "%23"),
            ("s3://backups/a/../b", "without . and .."),
            ("s3://backups/a\nb", "line break"),
            ("s3://backups/bank&endpoint=minio", "write a ? before"),
            ("s3://backups?region=eu?endpoint=http://127.0.0.1:1", "an & between"),
            ("s3://backups?region=a&region=b", "given twice"),
            ("file:///mnt/a#1", "%23"),
            ("file:///mnt/a?1", "%3F"),
        ] {
            let error = invalid(written, &bucket(written).err().unwrap()).to_string();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{written}: {error}");
        }
    }
}
