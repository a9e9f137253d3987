//! Checks the environment variables that a command does not read.
//!
//! Most are harmless, and belong to clients, scripts or Kubernetes. One that was meant to protect the client port
//! must not leave it open. The peer port needs no such check, because it never opens without credentials.

use std::{collections::BTreeMap, env};

use quorate_coord_server::node::{Settings, settings::Setting, values};

use crate::{Failure, Result};

/// Environment variables by name.
pub(crate) type Variables = BTreeMap<String, String>;

/// The variables of clients. The prefixes are of those that a command gives to its child.
const CLIENT_NAMES: [&str; 6] =
    ["QUORATE_ENDPOINTS", "QUORATE_USER", "QUORATE_CACERT", "QUORATE_CERT", "QUORATE_KEY", "ETCD_CACERT"];
const CHILD_PREFIXES: [&str; 3] = ["QUORATE_FENCING_", "QUORATE_WATCH_", "QUORATE_MESSAGE_"];

/// Words in a variable's name that ask for TLS.
const TLS_WORDS: [&str; 9] =
    ["TLS", "SSL", "HTTPS", "CERT", "CERTS", "CRT", "CERTFILE", "CERTIFICATE", "KEYFILE"];

/// Words that ask for the verification of clients.
const CA_WORDS: [&str; 5] = ["CA", "CAFILE", "CACERT", "TRUSTED", "MTLS"];

/// Words that ask for restrictions which certificates alone do not give.
const RESTRICTION_WORDS: [&str; 3] = ["CRL", "CIPHER", "CIPHERS"];

/// Words that, beside `ROOT`, ask for authentication.
const PASSWORD_WORDS: [&str; 5] = ["PASSWORD", "PASSWD", "PASS", "PWD", "PW"];

/// The variables of a command that runs a node.
pub(crate) struct Known {
    /// Variables with these prefixes are meant for the command.
    pub(crate) prefixes: &'static [&'static str],
    /// All that it reads.
    pub(crate) read: Vec<String>,
    /// Those of them that protect the node.
    pub(crate) security: Vec<String>,
}

impl Known {
    /// Fails if ignoring a variable would leave the node less protected than was intended.
    pub(crate) fn check(&self, variables: &Variables, node: &Settings) -> Result {
        for (name, value) in variables.iter().filter(|(name, _)| self.is_unknown(name)) {
            let value = values::unquote(value).trim();
            let switch = values::boolean(value).ok();
            let spelled = name.trim().to_ascii_uppercase().replace('-', "_");
            let forbids_anonymous = spelled.contains("ANON") && switch == Some(false) && node.allow_anonymous;
            if value.is_empty() || (switch == Some(false) && !forbids_anonymous) {
                continue;
            }

            let distance = |known: &String| strsim::osa_distance(known, &spelled);
            let Some(nearest) = self.security.iter().min_by_key(|known| distance(known)) else { continue };

            // One slip in ten characters, or etcd's suffix.
            let is_misspelled = distance(nearest) <= nearest.len() / 10
                || spelled.strip_suffix("_FILE") == Some(nearest.as_str());
            let is_ours = self.prefixes.iter().any(|prefix| spelled.starts_with(prefix));
            let is_unmet = forbids_anonymous || asks_for_more(&spelled, switch == Some(true), node);
            if is_misspelled || (is_ours && is_unmet) {
                let hint = if is_misspelled {
                    format!("the closest name is {nearest}")
                } else {
                    "--help lists the settings for TLS, and QUORATE_ROOT_PASSWORD turns on passwords"
                        .to_owned()
                };
                return Err(unread(name, &hint));
            }
        }
        Ok(())
    }

    /// Returns a notice about our variables among `names` that have no effect.
    pub(crate) fn notice<'a>(&self, names: impl IntoIterator<Item = &'a String>) -> Option<String> {
        let is_unread = |name: &&str| name.starts_with("QUORATE_") && self.is_unknown(name);
        let unread: Vec<&str> = names.into_iter().map(String::as_str).filter(is_unread).collect();
        (!unread.is_empty())
            .then(|| format!("no setting has these variables, so they are ignored: {}", unread.join(", ")))
    }

    /// Returns whether a variable is neither read nor known to have another purpose.
    fn is_unknown(&self, name: &str) -> bool {
        !has_other_purpose(name) && self.read.iter().all(|known| known != name)
    }
}

fn has_other_purpose(name: &str) -> bool {
    // Kubernetes sets such variables for each Service, such as one named `quorate-tls`.
    let is_service_link = name.split('_').any(|word| word == "PORT") || name.ends_with("SERVICE_HOST");
    let is_for_clients =
        CLIENT_NAMES.contains(&name) || CHILD_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    is_service_link || is_for_clients
}

/// Fails if a variable names a CA that a client without TLS would ignore.
pub(crate) fn check_plaintext_client() -> Result {
    let is_for_nodes = |name: &str| Setting::ALL.iter().any(|setting| setting.variable() == name);
    let names_ca =
        |name: &str| name.starts_with("QUORATE_") && name.split('_').any(|word| CA_WORDS.contains(&word));
    let is_ignored = |(name, value): &(String, String)| {
        !value.is_empty() && names_ca(name) && !is_for_nodes(name) && !has_other_purpose(name)
    };
    let ignored = environment().into_iter().find(is_ignored);
    ignored.map_or(Ok(()), |(name, _)| Err(unread(&name, "a client's CA is in QUORATE_CACERT")))
}

/// Fails if a variable asks a development cluster for TLS, which it does not have.
pub(crate) fn check_development_cluster() -> Result {
    let settings = Setting::ALL.iter().map(Setting::variable);
    let mut for_tls = settings.filter(|name| name.starts_with("QUORATE_CLIENT_TLS_"));
    let ignored = for_tls.find(|name| env::var_os(name).is_some_and(|value| !value.is_empty()));
    ignored.map_or(Ok(()), |name| Err(unread(&name, "`quorate serve` has TLS")))
}

fn unread(name: &str, hint: &str) -> Failure {
    Failure::usage(format!(
        "{name} looks like a security setting, but this command does not read it: correct or unset it ({hint})"
    ))
}

/// Returns the variables of this process.
pub(crate) fn environment() -> Variables {
    env::vars_os().map(|(name, value)| (name.display().to_string(), value.display().to_string())).collect()
}

/// Returns whether a variable's name asks for a protection of the client port that the node lacks.
fn asks_for_more(name: &str, is_true: bool, node: &Settings) -> bool {
    let has = |words: &[&str]| name.split('_').any(|word| words.contains(&word));
    if has(&RESTRICTION_WORDS) {
        return true;
    }
    if has(&["PEER"]) {
        return false;
    }

    if has(&["ROOT"]) && has(&PASSWORD_WORDS) {
        return !node.has_root_password();
    }

    // `AUTH` and `KEY` alone are also in the names of tokens and API keys.
    let asks_for_ca = has(&CA_WORDS) || (has(&["AUTH"]) && is_true);
    let asks_for_tls = has(&TLS_WORDS) || (has(&["KEY"]) && has(&["FILE"]));

    let has_tls = node.client_listeners().iter().any(|url| url.tls);
    (asks_for_ca && node.client_tls_ca.is_none()) || (asks_for_tls && !has_tls)
}
