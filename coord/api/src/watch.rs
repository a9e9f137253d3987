//! Builder and accessor methods for watches and their events.

pub use crate::pb::mvccpb::Event;
use crate::pb::{
    etcdserverpb::{WatchCreateRequest, watch_create_request::FilterType},
    mvccpb::event::EventType,
};

/// A request to watch a key or a range of keys.
///
/// ```
/// use quorate_coord_api::Watch;
///
/// let next = Watch::key("greeting");
/// let since = Watch::prefix("user/").from_revision(42).prev_kv();
/// ```
pub type Watch = WatchCreateRequest;

impl WatchCreateRequest {
    /// Starts at this revision, inclusive. By default a watch reports changes made after it was created.
    #[must_use]
    pub fn from_revision(self, revision: i64) -> Self {
        Self { start_revision: revision, ..self }
    }

    /// Includes the previous value in each event.
    #[must_use]
    pub fn prev_kv(self) -> Self {
        Self { prev_kv: true, ..self }
    }

    /// Omits put events.
    #[must_use]
    pub fn no_puts(mut self) -> Self {
        self.filters.push(FilterType::Noput.into());
        self
    }

    /// Omits delete events.
    #[must_use]
    pub fn no_deletes(mut self) -> Self {
        self.filters.push(FilterType::Nodelete.into());
        self
    }

    /// Requests periodic progress notifications while idle, delivered as changes without events.
    #[must_use]
    pub fn progress(self) -> Self {
        Self { progress_notify: true, ..self }
    }
}

impl Event {
    /// Returns `true` if the key was deleted or its lease ended, and `false` for a put.
    #[must_use]
    pub fn is_delete(&self) -> bool {
        self.r#type() == EventType::Delete
    }

    /// The key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        self.kv.as_ref().map_or(&[], |kv| &kv.key)
    }

    /// The new value, which is empty for a delete.
    #[must_use]
    pub fn value(&self) -> &[u8] {
        self.kv.as_ref().map_or(&[], |kv| &kv.value)
    }
}
