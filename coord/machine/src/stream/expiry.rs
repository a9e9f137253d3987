//! Streams that are deleted at a Unix time. The leader proposes their deletion, so all nodes agree on what exists.

use std::cmp::Ordering;

use quorate_coord_api::pb::messaging::{Expire, StreamResult};

use super::{Change, Plan, Stream, Streams, counted};
use crate::{messaging::Scope, tree::Garbage};

/// How many streams one command deletes.
const MAX_EXPIRED: usize = 100;

impl Streams {
    pub(crate) fn next_expiry(&self) -> Option<u64> {
        self.expiries.first().map(|((time_ms, _), ())| *time_ms)
    }

    /// Deletes a bounded number of the streams that have expired by `time_ms`.
    pub(crate) fn expire(&mut self, time_ms: u64, garbage: &mut Garbage) {
        let due = self.expiries.iter().take_while(|((at, _), ())| *at <= time_ms);
        let names = due.take(MAX_EXPIRED).map(|((_, name), ())| name.clone());
        for name in Vec::from_iter(names) {
            self.remove(&name, garbage);
        }
    }

    /// Updates the index after a stream's `expires_ms` has changed.
    pub(super) fn move_expiry(&mut self, name: &[u8], old_ms: u64, new_ms: u64) {
        if old_ms != new_ms {
            self.expiries.remove(&(old_ms, name.into()));
            if new_ms != 0 {
                self.expiries.insert((new_ms, name.into()), ());
            }
        }
    }
}

impl Stream {
    pub(super) fn length(&self, scope: &Scope<'_>) -> StreamResult {
        let now_ms = if self.expires_ms == 0 { 0 } else { scope.time_ms };
        StreamResult { expires_ms: self.expires_ms, now_ms, ..counted(self.entries.len()) }
    }

    pub(super) fn expire(
        &self,
        Expire { after_ms, if_expiring, if_later }: Expire,
        scope: &Scope<'_>,
    ) -> Plan {
        let old = Some(self.expires_ms).filter(|time| *time != 0);
        let new = after_ms.map(|after| scope.time_ms.saturating_add(after));
        // A stream without an expiry compares as expiring last.
        let order = new.unwrap_or(u64::MAX).cmp(&old.unwrap_or(u64::MAX));
        let order_holds = match if_later {
            Some(true) => order == Ordering::Greater,
            Some(false) => order == Ordering::Less,
            None => true,
        };
        let presence_holds = if_expiring.is_none_or(|wanted| wanted == old.is_some());
        match (presence_holds && order_holds, after_ms) {
            (false, _) => Plan::answer(counted(0)),
            (true, Some(0)) => Plan { result: counted(1), change: Some(Change::Remove) },
            (true, _) => Plan::edit(counted(1), move |stream| stream.expires_ms = new.unwrap_or(0)),
        }
    }
}
