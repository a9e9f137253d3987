//! Follows the instances of one service.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_core::Stream;
use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use tokio::{sync::mpsc, time::sleep};
use tonic::transport::{Endpoint, channel};

use super::{Discovery, Instance};
use crate::{ClusterPin, Error, Get, KeyValue, Result, Watch, Watcher, nodes::PAUSE};

/// A change to the instances of a service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// The instance is new, or replaces the one with the same id.
    Up(Instance),
    /// The instance is gone.
    Down(Instance),
}

/// A stream of [`Change`]s that starts with the current instances. Malformed keys are skipped.
///
/// It waits through outages. After a compaction or a restore, it reads the instances again and reports the
/// differences. It ends with an error only if the cluster rejects it, as when the user loses permission.
pub struct InstanceWatcher(BoxStream<'static, Result<Change>>);

impl InstanceWatcher {
    pub(super) async fn start(discovery: Discovery, keys: String) -> Result<Self> {
        let mut state =
            State { discovery, keys, watcher: None, known: BTreeMap::new(), changes: VecDeque::new() };
        state.synchronize().await?;
        let changes = stream::try_unfold(state, |mut state| async move {
            state.next().await.map(|change| Some((change, state)))
        });
        Ok(Self(changes.fuse().boxed()))
    }

    /// Returns the next change, or `None` after an error. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<Change>> {
        self.0.next().await
    }

    /// Keeps a tonic channel's endpoints up to date until the channel is dropped. `sender` comes from
    /// [`Channel::balance_channel`](tonic::transport::Channel::balance_channel). `endpoint` says how to
    /// connect to an instance, or returns `None` to leave it out.
    ///
    /// tonic takes changes only while it has a request to send, so give the channel enough capacity for
    /// those that accumulate in between.
    ///
    /// # Errors
    /// The error that ended the stream. The channel keeps its last endpoints.
    pub async fn feed(
        mut self,
        sender: mpsc::Sender<channel::Change<String, Endpoint>>,
        mut endpoint: impl FnMut(&Instance) -> Option<Endpoint>,
    ) -> Result<()> {
        loop {
            let change = tokio::select! {
                biased;
                () = sender.closed() => None,
                change = self.next() => change.transpose()?,
            };
            let (id, endpoint) = match change {
                Some(Change::Up(instance)) => (instance.id().to_owned(), endpoint(&instance)),
                Some(Change::Down(instance)) => (instance.id().to_owned(), None),
                None => return Ok(()),
            };
            // Without the removal, tonic would use a replaced endpoint until the new one is ready.
            let _closed = sender.send(channel::Change::Remove(id.clone())).await;
            if let Some(endpoint) = endpoint {
                let _closed = sender.send(channel::Change::Insert(id, endpoint)).await;
            }
        }
    }
}

impl Stream for InstanceWatcher {
    type Item = Result<Change>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(cx)
    }
}

impl fmt::Debug for InstanceWatcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InstanceWatcher").finish_non_exhaustive()
    }
}

struct State {
    discovery: Discovery,
    /// The prefix of the service's keys.
    keys: String,
    /// `None` if events may have been missed.
    watcher: Option<Watcher>,
    /// The instances by key, once `changes` are applied.
    known: BTreeMap<Bytes, Instance>,
    changes: VecDeque<Change>,
}

impl State {
    async fn next(&mut self) -> Result<Change> {
        loop {
            if let Some(change) = self.changes.pop_front() {
                return Ok(change);
            }
            let Some(watcher) = &mut self.watcher else {
                match self.synchronize().await {
                    Ok(()) => {}
                    Err(error @ (Error::Refused { .. } | Error::Configuration(_))) => return Err(error),
                    Err(_) => sleep(PAUSE).await,
                }
                continue;
            };
            let Some(Ok(changes)) = watcher.next().await else {
                self.watcher = None;
                sleep(PAUSE).await;
                continue;
            };
            // A delete has an empty value, which is not an instance.
            for kv in changes.events.into_iter().filter_map(|event| event.kv) {
                self.set(&kv.key, self.decode(&kv));
            }
        }
    }

    /// Reads the instances and watches from there. Additions come first, so that a consumer's set does not
    /// become empty in between.
    async fn synchronize(&mut self) -> Result<()> {
        let client = &self.discovery.client;
        let answer = client.run(Get::prefix(self.keys.clone())).await?;
        let mut cluster = ClusterPin::default();
        cluster.check(answer.header)?;
        let watch = Watch::prefix(self.keys.clone()).from_revision(answer.revision() + 1);
        self.watcher = Some(client.watches.watch(watch, cluster).await?);
        let mut gone: BTreeSet<Bytes> = self.known.keys().cloned().collect();
        for kv in answer.kvs {
            if let Some(instance) = self.decode(&kv) {
                gone.remove(&kv.key);
                self.set(&kv.key, Some(instance));
            }
        }
        for key in gone {
            self.set(&key, None);
        }
        Ok(())
    }

    fn decode(&self, kv: &KeyValue) -> Option<Instance> {
        Instance::decode(&self.discovery.prefix, &kv.key, &kv.value).ok()
    }

    /// Records what a key holds, and queues a change if that makes a difference.
    fn set(&mut self, key: &[u8], instance: Option<Instance>) {
        match instance {
            Some(instance) if self.known.get(key) == Some(&instance) => {}
            Some(instance) => {
                self.known.insert(Bytes::copy_from_slice(key), instance.clone());
                self.changes.push_back(Change::Up(instance));
            }
            None => self.changes.extend(self.known.remove(key).map(Change::Down)),
        }
    }
}
