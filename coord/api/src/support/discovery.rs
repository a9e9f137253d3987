//! The stored form of a service instance, and its validation. Errors are messages for the user.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use serde_json::{Value, json};

use super::{endpoint::Parts, input};
use crate::Put;

/// The default prefix of the keys that hold instances.
pub const DEFAULT_PREFIX: &str = "services/";

/// The length limits of a DNS label and of a DNS name in text form.
const MAX_LABEL: usize = 63;
const MAX_NAME: usize = 253;

/// One address at which a service can be reached.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Instance {
    pub service: String,
    pub id: String,
    pub host: Host,
    pub port: u16,
    pub tags: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Host {
    Ip(IpAddr),
    /// A lowercase name that has passed [`check_host_name`].
    Name(Arc<str>),
}

impl Instance {
    /// Creates an instance whose id is its address, `HOST:PORT`. The host is an IP address or a name.
    pub fn new(service: &str, address: &str) -> Result<Self, String> {
        let mut instance = Self::unnamed(service, address)?;
        instance.id = instance.address();
        Ok(instance)
    }

    fn unnamed(service: &str, address: &str) -> Result<Self, String> {
        check_name("service name", service)?;
        let (host, port) = parse_address(address)?;
        Ok(Self { service: service.to_owned(), id: String::new(), host, port, tags: Vec::new() })
    }

    /// Sets the id, which distinguishes the instance from the others of its service.
    pub fn with_id(self, id: &str) -> Result<Self, String> {
        if id.is_empty() || id.contains(char::is_control) {
            let why = "it must not be empty or contain control characters";
            return Err(format!("{id:?} is not a valid instance id: {why}"));
        }
        Ok(Self { id: id.to_owned(), ..self })
    }

    /// Adds a tag.
    pub fn with_tag(mut self, tag: &str) -> Result<Self, String> {
        check_name("tag", tag)?;
        if !self.has_tag(tag) {
            self.tags.push(tag.to_owned());
        }
        check_tag_count(&self.tags)?;
        Ok(self)
    }

    /// Returns `HOST:PORT`, with an IPv6 address in brackets.
    #[must_use]
    pub fn address(&self) -> String {
        match &self.host {
            Host::Ip(ip) => SocketAddr::new(*ip, self.port).to_string(),
            Host::Name(name) => format!("{name}:{}", self.port),
        }
    }

    /// Returns whether the instance has a tag. As in DNS, ASCII case is ignored.
    #[must_use]
    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|own| own.eq_ignore_ascii_case(tag))
    }

    /// Tags stay out of `Metadata`. Many releases of etcd's resolver pass it to grpc-go, which compares or
    /// hashes it and panics if it is an object or an array.
    #[must_use]
    pub fn encode(&self, prefix: &str) -> Put {
        let value = json!({ "Op": 0, "Addr": self.address(), "Metadata": null, "Tags": self.tags });
        Put::new(format!("{prefix}{}/{}", self.service, self.id), value.to_string())
    }

    /// Parses a key and its value, or returns why they are not an instance.
    pub fn decode(prefix: &str, key: &[u8], value: &[u8]) -> Result<Self, String> {
        let parts = str::from_utf8(key).ok().and_then(|key| key.strip_prefix(prefix)?.split_once('/'));
        let Some((service, id)) = parts.filter(|(_, id)| !id.is_empty()) else {
            return Err(format!("the key is not {prefix}SERVICE/ID in UTF-8"));
        };
        let value: Value =
            serde_json::from_slice(value).map_err(|error| format!("the value is not JSON: {error}"))?;
        let address = value["Addr"].as_str().ok_or("the value has no string \"Addr\"")?;
        if !value["Op"].is_null() && value["Op"] != 0 {
            return Err("\"Op\" is not 0".to_owned());
        }
        let tags = match &value["Tags"] {
            // Other programs may keep anything in the metadata, so another shape there is not an error.
            Value::Null => strings(&value["Metadata"]["tags"]).unwrap_or_default(),
            tags => strings(tags).ok_or("\"Tags\" is not an array of strings")?,
        };
        check_tag_count(&tags)?;
        Ok(Self { id: id.to_owned(), tags, ..Self::unnamed(service, address)? })
    }
}

/// Every DNS listener indexes each tag, outside the quota.
fn check_tag_count(tags: &[String]) -> Result<(), String> {
    const MAX_TAGS: usize = 64;
    if tags.len() <= MAX_TAGS { Ok(()) } else { Err(format!("an instance can have {MAX_TAGS} tags")) }
}

fn strings(array: &Value) -> Option<Vec<String>> {
    array.as_array()?.iter().map(|item| item.as_str().map(str::to_owned)).collect()
}

/// Checks a service name or a tag. `what` names it in the error.
pub fn check_name(what: &str, name: &str) -> Result<(), String> {
    let why = if let Some(why) = label_fault(name) {
        why
    } else if name.contains(|c: char| c.is_ascii_uppercase()) {
        "it must be lowercase, because DNS ignores case".to_owned()
    } else if name.starts_with(['-', '_']) || name.ends_with(['-', '_']) {
        "it must start and end with a letter or digit".to_owned()
    } else {
        return Ok(());
    };
    Err(format!("{name:?} is not a valid {what}: {why}"))
}

/// Checks a DNS name without a final dot, and returns the reason if it is invalid.
pub fn check_host_name(name: &str) -> Result<(), String> {
    if name.len() > MAX_NAME {
        return Err(format!("the name has more than {MAX_NAME} characters"));
    }
    let fault = |label: &str| Some(format!("the label {label:?} is invalid: {}", label_fault(label)?));
    name.split('.').find_map(fault).map_or(Ok(()), Err)
}

fn label_fault(label: &str) -> Option<String> {
    match label.chars().find(|c| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '_')) {
        Some(c) => Some(format!("it contains {c:?}; use letters, digits, hyphens and underscores")),
        None if label.is_empty() => Some("it is empty".to_owned()),
        None if label.len() > MAX_LABEL => Some(format!("it has more than {MAX_LABEL} characters")),
        None => None,
    }
}

fn parse_address(text: &str) -> Result<(Host, u16), String> {
    let invalid = |why: &str| format!("{text:?} is not a valid address: {why}");
    if text.contains("://") {
        return Err(invalid("give HOST:PORT without a scheme"));
    }
    if text.contains('%') {
        return Err(invalid("an IPv6 zone has no meaning on other hosts"));
    }
    let Parts { host, port, .. } = text.parse()?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let name = host.strip_suffix('.').unwrap_or(host);
    let is_numeric = name.rsplit('.').next().is_some_and(|last| last.parse::<u64>().is_ok());
    let host = match host.parse().map(|ip: IpAddr| ip.to_canonical()) {
        Ok(ip) if ip.is_unspecified() => {
            return Err(invalid("give the address that clients connect to, not a wildcard"));
        }
        Ok(ip) => Host::Ip(ip),
        Err(_) if is_numeric || input::trim(text).starts_with('[') => {
            return Err(invalid("the IP address is malformed"));
        }
        Err(_) => {
            check_host_name(name).map_err(|why| invalid(&why))?;
            Host::Name(name.to_ascii_lowercase().into())
        }
    };
    Ok((host, port))
}

/// Without the final slash, a prefix would also cover unrelated keys that merely start with the same text.
pub fn check_prefix(prefix: &str) -> Result<(), String> {
    if prefix.ends_with('/') {
        return Ok(());
    }
    Err(format!(
        "{prefix:?} is not a valid service prefix: it must end with a slash, as in {DEFAULT_PREFIX:?}"
    ))
}
