//! A service instance, its validation and its stored form.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use serde_json::{Value, json};

use crate::{
    client::{Endpoint, Error, Put, Result},
    input,
};

/// The length limits of a DNS label and of a DNS name in text form.
const MAX_LABEL: usize = 63;
const MAX_NAME: usize = 253;

/// One address at which a service can be reached.
///
/// Service names and tags become DNS labels. They have 1 to 63 lowercase letters, digits, hyphens and
/// underscores, and start and end with a letter or digit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Instance {
    service: String,
    id: String,
    pub(crate) host: Host,
    pub(crate) port: u16,
    tags: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Host {
    Ip(IpAddr),
    /// A lowercase name that has passed [`check_host_name`].
    Name(Arc<str>),
}

impl Instance {
    /// Creates an instance whose id is its address, `HOST:PORT`. The host is an IP address or a name.
    ///
    /// # Errors
    /// [`Error::Configuration`] if the name or the address is invalid.
    pub fn new(service: &str, address: &str) -> Result<Self> {
        let mut instance = Self::unnamed(service, address).map_err(Error::Configuration)?;
        instance.id = instance.address();
        Ok(instance)
    }

    fn unnamed(service: &str, address: &str) -> Result<Self, String> {
        check_name("service name", service)?;
        let (host, port) = parse_address(address)?;
        Ok(Self { service: service.to_owned(), id: String::new(), host, port, tags: Vec::new() })
    }

    /// Sets the id, which distinguishes the instance from the others of its service.
    ///
    /// # Errors
    /// [`Error::Configuration`] if the id is empty or has a control character.
    pub fn with_id(self, id: &str) -> Result<Self> {
        if id.is_empty() || id.contains(char::is_control) {
            let why = "it must not be empty or contain control characters";
            return Err(Error::Configuration(format!("{id:?} is not a valid instance id: {why}")));
        }
        Ok(Self { id: id.to_owned(), ..self })
    }

    /// Adds a tag.
    ///
    /// # Errors
    /// [`Error::Configuration`] if the tag is invalid, or the instance would have more than 64.
    pub fn with_tag(mut self, tag: &str) -> Result<Self> {
        check_name("tag", tag).map_err(Error::Configuration)?;
        if !self.has_tag(tag) {
            self.tags.push(tag.to_owned());
        }
        check_tag_count(&self.tags).map_err(Error::Configuration)?;
        Ok(self)
    }

    /// Returns the name of the service.
    #[must_use]
    pub fn service(&self) -> &str {
        &self.service
    }

    /// Returns the id, which is the last part of the key.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns `HOST:PORT`, with an IPv6 address in brackets.
    #[must_use]
    pub fn address(&self) -> String {
        match &self.host {
            Host::Ip(ip) => SocketAddr::new(*ip, self.port).to_string(),
            Host::Name(name) => format!("{name}:{}", self.port),
        }
    }

    /// Returns the tags. Those that another program stored may be any text.
    #[must_use]
    pub fn tags(&self) -> &[String] {
        &self.tags
    }

    /// Returns whether the instance has a tag. As in DNS, ASCII case is ignored.
    #[must_use]
    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|own| own.eq_ignore_ascii_case(tag))
    }

    /// Tags stay out of `Metadata`. Many releases of etcd's resolver pass it to grpc-go, which compares or
    /// hashes it and panics if it is an object or an array.
    pub(super) fn encode(&self, prefix: &str) -> Put {
        let value = json!({ "Op": 0, "Addr": self.address(), "Metadata": null, "Tags": self.tags });
        Put::new(format!("{prefix}{}/{}", self.service, self.id), value.to_string())
    }

    /// Parses a key and its value, or returns why they are not an instance.
    pub(crate) fn decode(prefix: &str, key: &[u8], value: &[u8]) -> Result<Self, String> {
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
pub(crate) fn check_name(what: &str, name: &str) -> Result<(), String> {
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
pub(crate) fn check_host_name(name: &str) -> Result<(), String> {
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
    let endpoint: Endpoint = text.parse().map_err(|error: Error| error.to_string())?;
    let name = endpoint.host().strip_suffix('.').unwrap_or(endpoint.host());
    let is_numeric = name.rsplit('.').next().is_some_and(|last| last.parse::<u64>().is_ok());
    let host = match endpoint.host().parse().map(|ip: IpAddr| ip.to_canonical()) {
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
    Ok((host, endpoint.port()))
}
