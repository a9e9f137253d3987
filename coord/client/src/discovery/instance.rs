//! A service instance.

use quorate_coord_api::support::discovery as stored;

use crate::{Error, Result};

/// One address at which a service can be reached.
///
/// Service names and tags become DNS labels. They have 1 to 63 lowercase letters, digits, hyphens and
/// underscores, and start and end with a letter or digit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Instance(pub(super) stored::Instance);

impl Instance {
    /// Creates an instance whose id is its address, `HOST:PORT`. The host is an IP address or a name.
    ///
    /// # Errors
    /// [`Error::Configuration`] if the name or the address is invalid.
    pub fn new(service: &str, address: &str) -> Result<Self> {
        stored::Instance::new(service, address).map(Self).map_err(Error::Configuration)
    }

    /// Sets the id, which distinguishes the instance from the others of its service.
    ///
    /// # Errors
    /// [`Error::Configuration`] if the id is empty or has a control character.
    pub fn with_id(self, id: &str) -> Result<Self> {
        self.0.with_id(id).map(Self).map_err(Error::Configuration)
    }

    /// Adds a tag.
    ///
    /// # Errors
    /// [`Error::Configuration`] if the tag is invalid, or the instance would have more than 64.
    pub fn with_tag(self, tag: &str) -> Result<Self> {
        self.0.with_tag(tag).map(Self).map_err(Error::Configuration)
    }

    /// Returns the name of the service.
    #[must_use]
    pub fn service(&self) -> &str {
        &self.0.service
    }

    /// Returns the id, which is the last part of the key.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.0.id
    }

    /// Returns `HOST:PORT`, with an IPv6 address in brackets.
    #[must_use]
    pub fn address(&self) -> String {
        self.0.address()
    }

    /// Returns the tags. Those that another program stored may be any text.
    #[must_use]
    pub fn tags(&self) -> &[String] {
        &self.0.tags
    }

    /// Returns whether the instance has a tag. As in DNS, ASCII case is ignored.
    #[must_use]
    pub fn has_tag(&self, tag: &str) -> bool {
        self.0.has_tag(tag)
    }

    /// Parses a key and its value, or returns why they are not an instance.
    pub(super) fn decode(prefix: &str, key: &[u8], value: &[u8]) -> Result<Self, String> {
        stored::Instance::decode(prefix, key, value).map(Self)
    }
}
