//! Streams and idempotency keys that are deleted at a Unix time. The leader proposes their deletion, so all nodes agree
//! on what exists.

use std::cmp::Ordering;

use quorate_coord_api::pb::messaging::{Expire, StreamResult};

use super::{Change, Name, Plan, Stream, Streams, counted};
use crate::{
    messaging::Scope,
    tree::{Garbage, Tree},
};

/// How many streams one command deletes or visits.
const MAX_EXPIRED: usize = 100;

/// How many idempotency keys one command deletes.
const MAX_EXPIRED_KEYS: usize = 1000;

/// The names of streams, by a Unix time in milliseconds. The time 0 stands for never, and is not stored.
#[derive(Clone, Default, PartialEq, Debug)]
pub(super) struct Schedule(Tree<(u64, Name), ()>);

impl Schedule {
    pub(super) fn reschedule(&mut self, name: &[u8], old_ms: u64, new_ms: u64) {
        if old_ms != new_ms {
            self.0.remove(&(old_ms, name.into()));
            if new_ms != 0 {
                self.0.insert((new_ms, name.into()), ());
            }
        }
    }

    fn next(&self) -> Option<u64> {
        self.0.first().map(|((time_ms, _), ())| *time_ms)
    }

    /// Returns a bounded number of the streams whose time has come.
    fn due(&self, time_ms: u64) -> Vec<Name> {
        let due = self.0.iter().take_while(|((at, _), ())| *at <= time_ms);
        due.take(MAX_EXPIRED).map(|((_, name), ())| name.clone()).collect()
    }
}

impl Streams {
    pub(crate) fn next_expiry(&self) -> Option<u64> {
        self.expiries.next()
    }

    pub(crate) fn next_key_expiry(&self) -> Option<u64> {
        self.key_expiries.next()
    }

    /// Deletes a bounded number of the streams that have expired by `time_ms`.
    pub(crate) fn expire(&mut self, time_ms: u64, garbage: &mut Garbage) {
        for name in self.expiries.due(time_ms) {
            self.remove(&name, garbage);
        }
    }

    /// Deletes a bounded number of expired idempotency keys. Those of an idle stream would use up the quota for good.
    pub(crate) fn expire_keys(&mut self, time_ms: u64) {
        let mut left = MAX_EXPIRED_KEYS;
        for name in self.key_expiries.due(time_ms) {
            self.edit(&name, |stream| {
                let count = stream.keys.expired(time_ms).take(left).count();
                stream.keys.forget_oldest(count);
                left -= count;
            });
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
