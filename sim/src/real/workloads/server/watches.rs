//! Watches through the Rust client, which resumes them, and on bare streams, where no client hides a duplicate.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use quorate_coord_client::{
    Delete, Error, Watch,
    pb::etcdserverpb::{
        WatchCancelRequest, WatchProgressRequest, WatchRequest, WatchResponse, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
};
use quorate_runtime_tokio::BoxFuture;
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::{
    keys::{Keys, PREFIX},
    span::Span,
    users::Connection,
};
use crate::{
    real::env::{lock, sleep},
    rng::Rng,
};

/// The id of a watch that is cancelled at once.
const PASSING: i64 = 3;

/// The id in a response for all watches of a stream.
const ALL: i64 = -1;

/// How long a sound cluster may take to deliver a change, in µs.
const MAX_DELAY: u64 = 2_000_000;

pub(super) fn clients(keys: &Arc<Keys>) -> Vec<BoxFuture<()>> {
    // Two watches share a stream.
    let client = keys.users.client();
    let resumed = [(); 2].map(|()| resume(keys.clone(), client.clone()).boxed());
    resumed.into_iter().chain(keys.users.slots().map(|slot| bare(keys.clone(), slot).boxed())).collect()
}

async fn resume(keys: Arc<Keys>, client: quorate_coord_client::Client) {
    let users = &keys.users;
    let mut rng = users.rng();
    while users.pause(&mut rng).await {
        let mut span = Span::draw(&keys, &mut rng);
        let Some(mut watcher) = users.allow("watch", client.watch(span.request()).await) else { continue };
        span.begins(watcher.from_revision());

        let until = users.run.now() + rng.below(30_000_000);
        let mut last_write = None;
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

/// Makes a change that the watch must deliver, and returns its revision.
async fn last_write_to(keys: &Keys, span: &Span) -> Option<i64> {
    let client = keys.users.client();
    let (key, needs_delete) = span.sample();

    let mut written = keys.put(&client, key.clone()).await;
    if needs_delete {
        written = keys.delete(&client, Delete::key(key)).await;
    }
    sleep(if written.is_none() { 200_000 } else { 0 }).await;
    written
}

/// Follows two watches on one server, even while it is cut off or installs a snapshot.
async fn bare(keys: Arc<Keys>, slot: usize) {
    let users = &keys.users;
    let mut rng = users.rng();
    let mut spans = [(); 2].map(|()| Span::draw(&keys, &mut rng));

    while users.pause(&mut rng).await {
        if let Some(connection) = users.connection_of(&users.client_beside(slot)).await {
            let stream =
                Stream { keys: &keys, spans: &mut spans, created: [false; 3], is_progress_requested: false };
            stream.follow(&connection, &mut rng).await;
        }
    }
    lock(&keys.history).spans.extend(spans);
}

/// The watches on a bare stream. The ids of the spans are 1 and 2.
struct Stream<'a> {
    keys: &'a Keys,
    spans: &'a mut [Span; 2],
    /// Whether the server has confirmed each watch, and not ended it.
    created: [bool; 3],
    is_progress_requested: bool,
}

impl Stream<'_> {
    /// Returns once the stream has ended, or has caught up at the end of the run.
    async fn follow(mut self, connection: &Connection, rng: &mut Rng) -> Option<()> {
        let keys = self.keys;
        let users = &keys.users;
        let (requests, sent) = mpsc::unbounded_channel();
        let send = |request| requests.send(WatchRequest { request_union: Some(request) }).ok();
        for (watch_id, span) in (1..).zip(&*self.spans) {
            send(RequestUnion::CreateRequest(Watch { watch_id, ..span.request() }))?;
        }

        let request = connection.patient_request(UnboundedReceiverStream::new(sent));
        let mut client = WatchClient::new(connection.channel.clone());
        let mut responses = users.done.unless(client.watch(request)).await?.ok()?.into_inner();

        // The last revision of the run, and since when the stream has waited for it.
        let mut goal = None;
        loop {
            if users.done.is_set() {
                let (revision, since) = *goal.get_or_insert((lock(&keys.history).latest, users.run.now()));
                if self.spans.iter().all(|span| span.upto >= revision) {
                    return None;
                }
                users.require("watch", users.run.now() < since + MAX_DELAY || users.may_stall(), || {
                    format!("a stream does not get to revision {revision}, though it asks for its progress")
                });
            }

            if goal.is_some() || rng.chance(0.3) {
                self.is_progress_requested = true;
                send(RequestUnion::ProgressRequest(WatchProgressRequest {}))?;
            }
            if goal.is_none() && rng.chance(0.2) {
                // A watch that comes and goes must not disturb the others.
                let start = lock(&keys.history).latest + rng.between(1, 10) as i64;
                let passing = Watch { watch_id: PASSING, ..Watch::prefix(PREFIX).from_revision(start) };
                send(RequestUnion::CreateRequest(passing))?;
                send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: PASSING }))?;
            }

            let Ok(response) = timeout(Duration::from_millis(500), responses.message()).await else {
                continue;
            };
            let response = response.ok()??;
            // A narrow link takes long for a backlog, which is not the server's delay.
            if let Some((_, since)) = goal.as_mut().filter(|_| !response.events.is_empty()) {
                *since = users.run.now();
            }
            self.check_order(&response);
            self.take(&response, rng)?;
        }
    }

    /// Checks that a watch is created first, and gets nothing once it has ended.
    fn check_order(&mut self, response: &WatchResponse) {
        let is_expected = match response.watch_id {
            ALL => response.canceled || (self.is_progress_requested && response.events.is_empty()),
            id @ 1..=PASSING => {
                let created = &mut self.created[id as usize - 1];
                let was_created = std::mem::replace(created, !response.canceled);
                response.created != was_created
            }
            _ => false,
        };
        self.keys.users.require("watch", is_expected, || format!("a stream gets {response:?} out of turn"));
    }

    /// Returns `None` if one of the spans' watches has ended.
    fn take(&mut self, response: &WatchResponse, rng: &mut Rng) -> Option<()> {
        let keys = self.keys;
        let revision = response.header?.revision;

        for (id, span) in (1..).zip(&mut *self.spans) {
            let is_own = response.watch_id == id;
            let is_for_all = response.watch_id == ALL && self.created[id as usize - 1];

            if is_own && response.compact_revision > 0 {
                span.compacted(&keys.users, response.compact_revision);
                let ended = std::mem::replace(span, Span::draw(keys, rng));
                lock(&keys.history).spans.push(ended);
            } else if is_own && response.created && !response.canceled {
                span.begins(revision + 1);
            } else if (is_own || is_for_all) && !response.canceled {
                let is_wanted = is_for_all || span.has_progress || !response.events.is_empty();
                keys.users
                    .require("watch", is_wanted, || format!("{span:?} has not asked for notifications"));
                span.deliver(keys, &response.events, revision);
            }
        }
        (!response.canceled || response.watch_id == PASSING).then_some(())
    }
}
