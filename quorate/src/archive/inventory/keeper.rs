//! [`Keeper`]: reads and changes the inventory in the member list, on any node.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use prost::Message as _;
use tokio::time::sleep;

use super::Inventory;
use crate::{
    error::{Error, Result},
    members::{
        BackupRecord, Change, MemberList, MembershipError,
        control::{Client, UpdateError, view::Views},
    },
};

/// How often a change is tried while other nodes get ahead of it, and the pause in between.
const ATTEMPTS: u32 = 20;
const PAUSE: Duration = Duration::from_millis(20);

pub(crate) struct Keeper {
    client: Client,
    views: Views,
    /// The newest that this node has seen, with its version.
    newest: Mutex<(u64, Arc<Inventory>)>,
}

impl Keeper {
    pub(crate) fn new(client: Client, views: Views) -> Self {
        Self { client, views, newest: Mutex::default() }
    }

    /// Returns the newest inventory that this node has seen, which may be outdated.
    pub(crate) fn known(&self) -> Arc<Inventory> {
        let sampled = self.views.borrow().as_ref().map(|view| record_in(&view.list, self.client.cluster));

        // The next read reports one that cannot be decoded.
        _ = self.adopt(&sampled.unwrap_or_default());
        self.newest.lock().unwrap_or_else(PoisonError::into_inner).1.clone()
    }

    /// Makes a linearizable read.
    pub(crate) async fn read(&self) -> Result<Arc<Inventory>> {
        Ok(self.read_with_version().await?.1)
    }

    /// Applies `change` to the current inventory. It is called again if another node has changed that meanwhile.
    pub(crate) async fn update(&self, change: &(dyn Fn(&mut Inventory) + Sync)) -> Result<()> {
        for _ in 0..ATTEMPTS {
            let (version, current) = self.read_with_version().await?;
            let mut next = Inventory::clone(&current);
            change(&mut next);
            if next == *current {
                return Ok(());
            }

            let record = BackupRecord { version: version + 1, inventory: next.encode_to_vec().into() };
            match self.client.propose(0, Change::Backups(record.clone())).await {
                Ok(_) => return self.adopt(&record).map(drop),
                Err(UpdateError::Rejected(MembershipError::Busy)) => sleep(PAUSE).await,
                Err(error) => return Err(error.into()),
            }
        }
        Err(MembershipError::Busy.into())
    }

    async fn read_with_version(&self) -> Result<(u64, Arc<Inventory>)> {
        let cluster = self.client.cluster;
        let record = self.client.read(move |registry| record_in(registry.member_list(), cluster)).await?;
        self.adopt(&record)
    }

    /// Returns the newer of `record` and what was known.
    fn adopt(&self, record: &BackupRecord) -> Result<(u64, Arc<Inventory>)> {
        let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        if record.version > newest.0 {
            let inventory = Inventory::decode(&*record.inventory).map_err(|error| {
                Error::Backup(format!("the inventory of the backups is invalid: {error}"))
            })?;
            *newest = (record.version, Arc::new(inventory));
        }
        Ok(newest.clone())
    }
}

/// A list that was restored has the record of another cluster, until it is initialized.
fn record_in(list: &MemberList, cluster: u64) -> BackupRecord {
    list.backups.clone().filter(|_| list.cluster == cluster).unwrap_or_default()
}
