//! [`Settings`]: where a bucket is, from its URL, the variables that begin with `AWS_`, and the profile.
//!
//! Without an endpoint, the requests go to Amazon. So whatever may be a mistyped endpoint is refused.

use std::{collections::BTreeMap, fs, path::PathBuf, time::Duration};

use futures_util::FutureExt as _;
use object_store::{
    aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum},
    path::Path,
};
use reqsign_aws_core::{Profile, SharedConfig};
use reqsign_core::{Context, FileRead, StaticEnv};
use reqwest::Url;

use crate::settings::{trim, unquote};

/// How long a request may make no progress.
const TIMEOUT: Duration = Duration::from_secs(20);

const PARAMETERS: [&str; 2] = ["region", "endpoint"];

/// A profile that has none of these does not exist, or gives no credentials.
const CREDENTIAL_SOURCES: [&str; 5] =
    ["aws_access_key_id", "role_arn", "credential_process", "sso_session", "sso_start_url"];

pub(in crate::archive) struct Settings {
    pub(super) builder: AmazonS3Builder,
    pub(super) prefix: Path,
    pub(super) location: String,
    /// Reads the variables and files.
    pub(super) context: Context,
    /// The file with the CAs to trust, in place of the system's.
    pub(super) ca_bundle: Option<String>,
    pub(super) timeout: Duration,
}

impl Settings {
    pub(in crate::archive) fn read(
        url: &Url,
        variables: impl Iterator<Item = (String, String)>,
        home_dir: Option<PathBuf>,
    ) -> Result<Self, String> {
        let (bucket, prefix) = bucket_and_prefix(url)?;
        let mut parameters = parameters(url)?;
        let mut envs = clean(variables)?;

        // A role is assumed in this region too.
        envs.extend(parameters.remove("region").map(|region| ("AWS_REGION".to_owned(), region)));

        // Object Lock requires a checksum, and some services cannot delete in bulk.
        let mut builder =
            AmazonS3Builder::new().with_checksum_algorithm(Checksum::SHA256).with_disable_bulk_delete(true);
        for (name, value) in &envs {
            match name.to_ascii_lowercase().parse() {
                Ok(Key::Endpoint | Key::S3Endpoint) | Err(_) => {}
                Ok(key) => builder = builder.with_config(key, value),
            }
        }

        let context = Context::new()
            .with_env(StaticEnv { home_dir, envs: envs.into_iter().collect() })
            .with_file_read(Files);
        let profile = load_profile(&context)?;

        check_role(&context, &profile)?;
        if let Some(region) = profile.region() {
            check_region(region)?;
            builder = builder.with_region(region);
        }

        let endpoint = match parameters.remove("endpoint") {
            Some(endpoint) => Some(endpoint),
            None => configured_endpoint(&context, &profile)?,
        };
        if let Some(endpoint) = endpoint {
            builder = builder.with_config(Key::S3Endpoint, parse_endpoint(&endpoint)?);
        }

        let ca_bundle = setting(&context, &profile, "ca_bundle");
        let location = format!("s3://{bucket}/{prefix}");
        Ok(Self {
            builder: builder.with_bucket_name(bucket),
            prefix,
            location,
            context,
            ca_bundle,
            timeout: TIMEOUT,
        })
    }
}

fn bucket_and_prefix(url: &Url) -> Result<(&str, Path), String> {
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
    let before_parameters = format!("{bucket}/{prefix}");
    if let Some(name) = PARAMETERS.iter().find(|name| before_parameters.contains(&format!("{name}="))) {
        return Err(format!("write a ? before '{name}='"));
    }
    if !is_name(bucket) {
        return Err("a bucket's name has only letters, digits, dots, hyphens and underscores".into());
    }
    Ok((bucket, prefix))
}

fn parameters(url: &Url) -> Result<BTreeMap<String, String>, String> {
    let mut parameters = BTreeMap::new();
    for (name, value) in url.query_pairs() {
        if !PARAMETERS.contains(&&*name) {
            return Err(format!("the parameter '{name}' is neither 'region' nor 'endpoint'"));
        }
        if parameters.insert(name.to_string(), trim(unquote(trim(&value))).to_owned()).is_some() {
            return Err(format!("the parameter '{name}' is given twice"));
        }
    }
    Ok(parameters)
}

/// Secrets often end with a line break, and Compose and CI systems pass a variable that is not set as an empty one.
fn clean(variables: impl Iterator<Item = (String, String)>) -> Result<BTreeMap<String, String>, String> {
    let mut cleaned = BTreeMap::new();
    for (name, written) in variables.filter(|(name, _)| name.starts_with("AWS_")) {
        let value = trim(unquote(trim(&written)));
        if !value.is_empty() {
            cleaned.insert(name, value.to_owned());
        }
    }

    if let Some(profile) = cleaned.remove("AWS_DEFAULT_PROFILE") {
        cleaned.entry("AWS_PROFILE".into()).or_insert(profile);
    }

    // The search for credentials would go on, and might find those of another identity.
    let [id, secret] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
    if cleaned.contains_key(id) != cleaned.contains_key(secret) {
        return Err(format!("set both {id} and {secret}, or neither"));
    }
    Ok(cleaned)
}

fn load_profile(context: &Context) -> Result<Profile, String> {
    let loaded = SharedConfig::new().load(context).now_or_never().ok_or("can't read the profile")?;
    let profile = loaded.map_err(|error| format!("can't read the profile in ~/.aws: {error}"))?;

    // The profile may be the only place that names the endpoint.
    let is_found =
        CREDENTIAL_SOURCES.iter().chain(&["region", "endpoint_url"]).any(|key| profile.get(key).is_some());
    if context.env_var("AWS_PROFILE").is_some() && !is_found {
        return Err(format!(
            "the profile '{}' of AWS_PROFILE is in neither ~/.aws/config nor ~/.aws/credentials",
            profile.name()
        ));
    }
    Ok(profile)
}

/// Returns the variable for a profile's setting, or else that setting.
fn setting(context: &Context, profile: &Profile, name: &str) -> Option<String> {
    let variable = context.env_var(&format!("AWS_{}", name.to_ascii_uppercase()));
    variable.or_else(|| profile.get(name).map(str::to_owned))
}

fn configured_endpoint(context: &Context, profile: &Profile) -> Result<Option<String>, String> {
    if setting(context, profile, "ignore_configured_endpoint_urls")
        .is_some_and(|it| it.eq_ignore_ascii_case("true"))
    {
        return Ok(None);
    }

    let variables = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
    let endpoint = variables.into_iter().find_map(|name| context.env_var(name));
    if endpoint.is_none() && profile.get("services").is_some() {
        return Err("the profile's `services` are not read, so add ?endpoint=URL".into());
    }
    Ok(endpoint.or_else(|| profile.endpoint_url().map(str::to_owned)))
}

/// `reqsign` assumes a profile's role at Amazon, whatever endpoint is configured.
fn check_role(context: &Context, profile: &Profile) -> Result<(), String> {
    let assumes_role = profile.get("role_arn").is_some()
        && profile.get("web_identity_token_file").is_none()
        && context.env_var("AWS_ACCESS_KEY_ID").is_none();
    let has_endpoint = profile.endpoint_url().is_some() || context.env_var("AWS_ENDPOINT_URL_STS").is_some();

    if assumes_role && has_endpoint {
        return Err(format!(
            "the role of the profile '{}' can be assumed only at Amazon, and not at another endpoint. Use its \
             `credential_process` instead",
            profile.name()
        ));
    }
    Ok(())
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

fn check_region(region: &str) -> Result<(), String> {
    if is_name(region) {
        return Ok(());
    }
    Err("the region must be a name such as eu-west-1. Write an & between two parameters".into())
}

fn parse_endpoint(endpoint: &str) -> Result<Url, String> {
    let is_plain = |url: &Url| {
        let has_extras = url.authority().contains('@') || url.query().is_some() || url.fragment().is_some();
        let is_ascii = endpoint.bytes().all(|byte| byte.is_ascii_graphic());
        ["http", "https"].contains(&url.scheme()) && is_ascii && !has_extras
    };
    let url = Url::parse(endpoint).ok().filter(is_plain);
    url.ok_or_else(|| {
        "the endpoint must be a URL that starts with http:// or https://, without a user or parameters".into()
    })
}

/// Reads at once, because an archive is opened without a runtime. The files are small and local.
#[derive(Debug)]
struct Files;

impl FileRead for Files {
    async fn file_read(&self, path: &str) -> reqsign_core::Result<Vec<u8>> {
        let failed = |error| reqsign_core::Error::unexpected(format!("can't read {path}")).with_source(error);
        Ok(unindent(&String::from_utf8_lossy(&fs::read(path).map_err(failed)?)).into())
    }
}

/// Amazon's tools take a line for a continuation only if it is indented more than its section's first setting, and `reqsign`
/// takes every indented line for one. A file without sections, such as a token, stays as it is.
fn unindent(text: &str) -> String {
    let mut unindented = String::new();
    let mut indent = Some(0);

    for line in text.trim_start_matches('\u{feff}').split_inclusive('\n') {
        let content = line.trim_start_matches([' ', '\t']);
        let own = line.len() - content.len();
        if content.starts_with('[') {
            indent = None;
            unindented += content;
        } else if content.trim().is_empty() || content.starts_with(['#', ';']) {
            unindented += line;
        } else {
            unindented += &line[own.min(*indent.get_or_insert(own))..];
        }
    }
    unindented
}
