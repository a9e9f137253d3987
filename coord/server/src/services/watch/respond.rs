//! Filters events and packs them into responses of a size that clients accept.

use prost::Message as _;
use quorate_coord_api::pb::{
    etcdserverpb::{WatchCreateRequest, WatchResponse, watch_create_request::FilterType},
    mvccpb::{Event, event::EventType},
};

use crate::MAX_MESSAGE_BYTES;

/// The target size of a response that spans several revisions. gRPC clients accept 4 MiB by default.
const TARGET_BYTES: usize = 1 << 20;

/// The delivery options of a watch.
#[derive(Clone, Copy, Debug)]
pub(super) struct WatchOptions {
    pub(super) prev_kv: bool,
    pub(super) fragment: bool,
    puts: bool,
    deletions: bool,
}

impl WatchOptions {
    pub(super) fn of(request: &WatchCreateRequest) -> Self {
        let wants = |kind| !request.filters().any(|filter| filter == kind);
        Self {
            prev_kv: request.prev_kv,
            fragment: request.fragment,
            puts: wants(FilterType::Noput),
            deletions: wants(FilterType::Nodelete),
        }
    }

    /// Applies the watch's filters to an event. Up to revision `compacted`, previous values are left out.
    pub(super) fn apply(&self, event: &Event, compacted: i64) -> Option<Event> {
        let wanted = if event.r#type() == EventType::Put { self.puts } else { self.deletions };
        let has_history = event.kv.as_ref().is_some_and(|kv| kv.mod_revision > compacted);
        let prev_kv = if self.prev_kv && has_history { event.prev_kv.clone() } else { None };
        wanted.then(|| Event { r#type: event.r#type, kv: event.kv.clone(), prev_kv })
    }
}

/// Packs events into responses, each paired with the revision of its last event. A revision is never split
/// unless the client accepts fragments.
pub(super) fn responses(events: Vec<Event>, fragment: bool) -> Vec<(i64, WatchResponse)> {
    let mut responses: Vec<(i64, WatchResponse)> = Vec::new();
    let mut size = 0;
    for event in events {
        let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        // Allow for the tag and length.
        let len = event.encoded_len() + 8;
        match responses.last_mut() {
            Some((last, response)) if *last == revision && (!fragment || size + len <= MAX_MESSAGE_BYTES) => {
                response.events.push(event);
            }
            Some((last, response)) if *last < revision && size + len <= TARGET_BYTES => {
                *last = revision;
                response.events.push(event);
            }
            last => {
                if let Some((last, response)) = last {
                    response.fragment = *last == revision;
                }
                size = 0;
                responses.push((revision, WatchResponse { events: vec![event], ..WatchResponse::default() }));
            }
        }
        size += len;
    }
    responses
}

#[cfg(test)]
mod tests {
    use quorate_coord_api::pb::mvccpb::KeyValue;

    use super::*;

    fn event(mod_revision: i64, size: usize) -> Event {
        let kv =
            KeyValue { key: "k".into(), value: vec![0; size].into(), mod_revision, ..KeyValue::default() };
        Event { kv: Some(kv), ..Event::default() }
    }

    /// For each response: its revision, its event count, and whether more of that revision follows.
    fn shape(events: &[(i64, usize)], fragment: bool) -> Vec<(i64, usize, bool)> {
        let events = events.iter().map(|(revision, size)| event(*revision, *size)).collect();
        let shape =
            |(revision, response): (i64, WatchResponse)| (revision, response.events.len(), response.fragment);
        responses(events, fragment).into_iter().map(shape).collect()
    }

    #[test]
    fn a_revision_is_split_only_if_the_client_accepts_fragments() {
        let large = 800 << 10;
        assert_eq!(shape(&[(2, 1), (3, 1), (3, 1)], false), [(3, 3, false)]);
        assert_eq!(shape(&[(2, large), (3, large), (4, 1)], false), [(2, 1, false), (4, 2, false)]);
        let one = [(2, 1), (3, large), (3, large), (3, large), (3, large), (4, 1)];
        assert_eq!(shape(&one, false), [(3, 5, false), (4, 1, false)]);
        assert_eq!(shape(&one, true), [(3, 3, true), (3, 2, false), (4, 1, false)]);
    }
}
