//! Who leads, for those who don't.

use super::{Client, ClusterPin, Error, Result, Watch, Watcher, claim};
use crate::pb::mvccpb::KeyValue;

/// Tells who leads, and what the leader says, whenever that changes.
#[derive(Debug)]
pub struct Observer {
    client: Client,
    queue: Vec<u8>,
    /// The leader's key, from when it was last looked at.
    watcher: Option<Watcher>,
    /// The revision of what was told last.
    told: i64,
    cluster: ClusterPin,
}

impl Observer {
    pub(super) fn new(client: Client, name: &[u8]) -> Self {
        Self { client, queue: claim::queue(name), watcher: None, told: 0, cluster: ClusterPin::default() }
    }

    /// The leader's key, with what it says as value: at first that of now, then the next one. Waits while nobody leads. Changes that
    /// were overtaken by others meanwhile may be left out. It may be given up at any point.
    ///
    /// # Errors
    /// Those of any read; it can be asked again. After [`Error::ClusterChanged`], the next call returns the
    /// leader in the new cluster.
    pub async fn next(&mut self) -> Result<KeyValue> {
        let leader = self.next_in_cluster().await;
        if matches!(leader, Err(Error::ClusterChanged { .. })) {
            (self.cluster, self.told) = (ClusterPin::default(), 0);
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
                            self.told = kv.mod_revision;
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
                // Whatever it says, it is time to look again.
                let _somebody = self.client.watches.watch(anybody, self.cluster).await?.next().await;
                continue;
            };
            let watch = Watch::key(leader.key.clone()).from_revision(next);
            self.watcher = Some(self.client.watches.watch(watch, self.cluster).await?);
            if leader.mod_revision != self.told {
                self.told = leader.mod_revision;
                return Ok(leader);
            }
        }
    }
}
