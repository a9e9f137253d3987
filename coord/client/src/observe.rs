//! Observing the leader of an election.

use quorate_coord_api::pb::mvccpb::KeyValue;

use super::{Client, ClusterPin, Error, Result, Watch, Watcher, claim};

/// Reports an election's leader and its published value whenever either changes.
#[derive(Debug)]
pub struct Observer {
    client: Client,
    queue: Vec<u8>,
    /// A watch on the leader's key, starting after the last read.
    watcher: Option<Watcher>,
    /// The modification revision of the last value returned.
    last_revision: i64,
    cluster: ClusterPin,
}

impl Observer {
    pub(super) fn new(client: Client, name: &[u8]) -> Self {
        Self {
            client,
            queue: claim::queue(name),
            watcher: None,
            last_revision: 0,
            cluster: ClusterPin::default(),
        }
    }

    /// Returns the leader's key and value: the current one on the first call, then each change. Waits while
    /// there is no leader. Changes that have already been superseded may be skipped. This method is cancel
    /// safe.
    ///
    /// # Errors
    /// Any error of a read; the observer remains usable. After [`Error::ClusterChanged`], the next call
    /// returns the leader in the new cluster.
    pub async fn next(&mut self) -> Result<KeyValue> {
        let leader = self.next_in_cluster().await;
        if matches!(leader, Err(Error::ClusterChanged { .. })) {
            (self.cluster, self.last_revision) = (ClusterPin::default(), 0);
        }
        leader
    }

    async fn next_in_cluster(&mut self) -> Result<KeyValue> {
        loop {
            if let Some(watcher) = &mut self.watcher {
                match watcher.next().await {
                    Some(Ok(changes)) => {
                        let last = changes.events.into_iter().next_back();
                        if let Some(kv) = last.filter(|event| !event.is_delete()).and_then(|event| event.kv) {
                            self.last_revision = kv.mod_revision;
                            return Ok(kv);
                        }
                    }
                    Some(Err(Error::Compacted { .. })) | None => {}
                    Some(Err(error)) => {
                        self.watcher = None;
                        return Err(error);
                    }
                }
                self.watcher = None;
            }
            let answer = self.client.run(claim::first(&self.queue)).await?;
            self.cluster.check(answer.header)?;
            let next = answer.revision() + 1;
            let Some(leader) = answer.kvs.into_iter().next() else {
                let anybody = Watch::prefix(self.queue.clone()).from_revision(next).no_deletes();
                // Read the queue again, whatever the watch returns.
                let _somebody = self.client.watches.watch(anybody, self.cluster).await?.next().await;
                continue;
            };
            let watch = Watch::key(leader.key.clone()).from_revision(next);
            self.watcher = Some(self.client.watches.watch(watch, self.cluster).await?);
            if leader.mod_revision != self.last_revision {
                self.last_revision = leader.mod_revision;
                return Ok(leader);
            }
        }
    }
}
