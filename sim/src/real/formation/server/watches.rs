//! Watches through the Rust client, which resumes them, and on bare streams, where no client hides a duplicate.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt as _;
use quorate_coord_client::{
    Error, Event, Watch,
    pb::etcdserverpb::{
        WatchCancelRequest, WatchProgressRequest, WatchRequest, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
};
use quorate_runtime_tokio::BoxFuture;
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::{
    keys::{Change, History, KEYS, Keys, PREFIX, key},
    users::{Connection, Users},
};
use crate::{
    real::env::{lock, sleep},
    rng::Rng,
};

const EVENTS: &str = "events watched";
const PROGRESS: &str = "progress notifications";
const COMPACTED: &str = "watches compacted";

/// The id of a watch that is cancelled at once.
const PASSING: i64 = 3;

/// What one watch has delivered: supposedly every change of its keys after `after`, up to and including `upto`.
#[derive(Debug)]
pub(super) struct Span {
    prefix: String,
    after: i64,
    upto: i64,
    seen: BTreeSet<Change>,
}

impl Span {
    /// Draws a watch. `upto` is -1 if it starts at the server's current revision.
    fn draw(keys: &Keys, rng: &mut Rng) -> Self {
        let prefix = if rng.chance(0.6) { PREFIX.to_owned() } else { key(rng.below(KEYS)) };
        let back = rng.magnitude(1, 200) as i64 - 3;
        let after = if rng.chance(0.5) { -1 } else { (lock(&keys.history).latest - back).max(0) };
        Self { prefix, after, upto: after, seen: BTreeSet::new() }
    }

    fn request(&self, rng: &mut Rng) -> Watch {
        let watch =
            if self.prefix == PREFIX { Watch::prefix(PREFIX) } else { Watch::key(self.prefix.clone()) };
        Watch {
            prev_kv: rng.chance(0.5),
            progress_notify: rng.chance(0.7),
            ..watch.from_revision(self.upto + 1)
        }
    }

    fn begins(&mut self, revision: i64) {
        if self.upto < 0 {
            (self.after, self.upto) = (revision - 1, revision - 1);
        }
    }

    /// Takes whole revisions or, if there are no events, a progress notification.
    fn deliver(&mut self, keys: &Keys, events: &[Event], progress: i64) {
        let (users, before) = (&keys.users, self.upto);
        users.run.add_named(EVENTS, events.len() as u64);
        users.run.add_named(PROGRESS, events.is_empty().into());
        users
            .run
            .note(|| format!("watch of {} after {before}: {} events, {progress}", self.prefix, events.len()));
        if events.is_empty() {
            self.upto = before.max(progress);
        }
        for (event, kv) in events.iter().filter_map(|event| Some((event, event.kv.as_ref()?))) {
            let change = (kv.mod_revision, kv.key.clone());
            let is_next = change.0 > before && change.0 >= self.upto && self.seen.insert(change.clone());
            users.require("watch", is_next && kv.key.starts_with(self.prefix.as_bytes()), || {
                format!("a watch of {} gets {change:?} after revision {}", self.prefix, self.upto)
            });
            self.upto = change.0;
            event.prev_kv.iter().for_each(|previous| keys.learn_of(previous));
            keys.learn(change, (!event.is_delete()).then(|| kv.value.clone()));
        }
    }

    fn compacted(&self, users: &Users, revision: i64) {
        users.run.add_named(COMPACTED, 1);
        users.require("watch", revision > self.upto, || {
            format!("a watch that needs the revisions after {} is compacted at {revision}", self.upto)
        });
    }

    pub(super) fn verify(&self, users: &Users, history: &History) {
        let changes = history.changes.range((self.after + 1, Bytes::new())..(self.upto + 1, Bytes::new()));
        for change in changes.map(|(change, _)| change).filter(|it| it.1.starts_with(self.prefix.as_bytes()))
        {
            users.require("watch", self.seen.contains(change), || {
                format!("a watch of the revisions {} to {} has missed {change:?}", self.after + 1, self.upto)
            });
        }
    }
}

pub(super) fn clients(keys: &Arc<Keys>) -> Vec<BoxFuture<()>> {
    // Two watches share a stream.
    let client = keys.users.client();
    let resumed = [(); 2].map(|()| resume(keys.clone(), client.clone()).boxed());
    resumed.into_iter().chain(keys.users.slots().map(|slot| bare(keys.clone(), slot).boxed())).collect()
}

async fn resume(keys: Arc<Keys>, client: quorate_coord_client::Client) {
    let (users, mut rng) = (&keys.users, keys.users.rng());
    while users.pause(&mut rng).await {
        let mut span = Span::draw(&keys, &mut rng);
        let Some(mut watcher) = users.allow("watch", client.watch(span.request(&mut rng)).await) else {
            continue;
        };
        span.begins(watcher.from_revision());
        let (until, mut last_write) = (users.run.now() + rng.below(30_000_000), None);
        while last_write.map_or(users.run.now() < until, |last| span.upto < last) {
            // A watch that is open at the end must still work.
            let next = if last_write.is_some() {
                Some(watcher.next().await)
            } else {
                users.done.unless(watcher.next()).await
            };
            match next {
                None => last_write = last_write_to(&keys, &span).await,
                Some(Some(Ok(changes))) => span.deliver(&keys, &changes.events, changes.revision),
                Some(Some(Err(Error::Compacted { revision }))) => span.compacted(users, revision),
                Some(Some(Err(error))) => users.allow("watch", Err(error)).unwrap_or_default(),
                Some(None) => break,
            }
            if rng.chance(0.02) {
                users.run.during_faults(rng.below(5_000_000)).await;
            }
        }
        lock(&keys.history).spans.push(span);
    }
}

async fn last_write_to(keys: &Keys, span: &Span) -> Option<i64> {
    let key = if span.prefix == PREFIX { key(0) } else { span.prefix.clone() };
    let written = keys.put(&keys.users.client(), key).await;
    sleep(if written.is_none() { 200_000 } else { 0 }).await;
    written
}

/// Follows two watches on one server, even while it is cut off or installs a snapshot.
async fn bare(keys: Arc<Keys>, slot: usize) {
    let (users, mut rng) = (&keys.users, keys.users.rng());
    let mut spans = [(); 2].map(|()| Span::draw(&keys, &mut rng));
    while users.pause(&mut rng).await {
        if let Some(connection) = users.connection_of(&users.client_beside(slot)).await {
            users.done.unless(follow(&keys, &connection, &mut spans, &mut rng)).await;
        }
    }
    lock(&keys.history).spans.extend(spans);
}

async fn follow(keys: &Keys, connection: &Connection, spans: &mut [Span; 2], rng: &mut Rng) -> Option<()> {
    let (requests, sent) = mpsc::unbounded_channel();
    let send = |request| requests.send(WatchRequest { request_union: Some(request) }).ok();
    for (watch_id, span) in (1..).zip(&*spans) {
        send(RequestUnion::CreateRequest(Watch { watch_id, ..span.request(rng) }))?;
    }
    let request = connection.patient_request(UnboundedReceiverStream::new(sent));
    let mut responses = WatchClient::new(connection.channel.clone()).watch(request).await.ok()?.into_inner();
    loop {
        if rng.chance(0.3) {
            send(RequestUnion::ProgressRequest(WatchProgressRequest {}))?;
        }
        if rng.chance(0.2) {
            // A watch that comes and goes must not disturb the others.
            let start = lock(&keys.history).latest + rng.between(1, 10) as i64;
            let passing = Watch { watch_id: PASSING, ..Watch::prefix(PREFIX).from_revision(start) };
            send(RequestUnion::CreateRequest(passing))?;
            send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: PASSING }))?;
        }
        let Ok(response) = timeout(Duration::from_millis(500), responses.message()).await else { continue };
        let response = response.ok()??;
        let revision = response.header?.revision;
        for (_, span) in (1..).zip(&mut *spans).filter(|(id, _)| [*id, -1].contains(&response.watch_id)) {
            if response.compact_revision > 0 {
                span.compacted(&keys.users, response.compact_revision);
                let ended = std::mem::replace(span, Span::draw(keys, rng));
                lock(&keys.history).spans.push(ended);
            } else if response.created && !response.canceled {
                span.begins(revision + 1);
            } else if !response.canceled {
                span.deliver(keys, &response.events, revision);
            }
        }
        (!response.canceled || response.watch_id == PASSING).then_some(())?;
    }
}
