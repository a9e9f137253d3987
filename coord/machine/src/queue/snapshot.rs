//! Converts queues to and from snapshot records.
//!
//! The last sequence number comes first. Each queue follows in name order: its definition, totals, messages and
//! deduplication ids. Restoring rebuilds the indexes, sizes and hashes by inserting each record.

use std::{iter::once, ops::Bound::Unbounded};

use quorate_coord_api::pb::messaging::{
    MessageRecord, QueueChange, QueueInfo, QueueRecord, QueueTotals, StoredMessage, queue_record::Record,
};

use super::{
    Queues,
    backlog::{Attempt, Delivery, Message},
    check,
    timer::Timer,
};
use crate::messaging::Payload;

impl Queues {
    pub(crate) fn records(&self) -> impl Iterator<Item = QueueRecord> {
        let queues = self.queues.iter().flat_map(|(_, queue)| {
            let messages = queue.backlog.iter().map(|(sequence, payload, delivery)| MessageRecord {
                sequence,
                stored: payload.encoded(),
                receives: delivery.receives,
                first_received_ms: delivery.first_received_ms,
                timer: delivery.timer.map(Into::into),
                position: delivery.position,
                attempt: delivery.attempt.id,
                attempted_at: delivery.attempt.clock,
            });
            let ids = queue.deduplication.records().map(Record::Deduplication);
            let totals = (queue.totals != QueueTotals::default()).then_some(Record::Totals(queue.totals));
            once(Record::Queue(queue.definition.clone()))
                .chain(totals)
                .chain(messages.map(Record::Message))
                .chain(ids)
        });
        let all = once(Record::LastSequence(self.last_sequence)).chain(queues);
        all.map(|record| QueueRecord { record: Some(record) })
    }

    /// Adds the next record of a snapshot. Returns `None` if it is invalid.
    pub(crate) fn restore(&mut self, record: QueueRecord) -> Option<()> {
        // Queues arrive in name order, so a record belongs to the one with the highest name.
        let current = self.queues.descending::<str>(Unbounded).next().map(|(name, _)| name.clone());
        let is_used = |sequence| (1..=self.last_sequence).contains(&sequence);
        // Counters must be in the lower half of their range, so that incrementing them cannot overflow.
        match record.record? {
            Record::LastSequence(sequence @ ..=0x7fff_ffff_ffff_ffff) if current.is_none() => {
                self.last_sequence = sequence;
            }
            Record::Queue(queue) if current.as_deref() < Some(&*queue.name) && is_valid(&queue) => {
                self.insert(queue);
            }
            Record::Message(record) if is_used(record.sequence) => {
                let MessageRecord { sequence, stored, receives, first_received_ms, timer, position, .. } =
                    record;
                let attempt = Attempt { id: record.attempt, clock: record.attempted_at };
                let is_valid = if timer.is_some() {
                    position == 0
                } else {
                    attempt == Attempt::default() && position <= self.last_sequence
                };
                if !is_valid {
                    return None;
                }
                let payload = Payload::restore::<StoredMessage>(&stored)?;
                let timer = timer.map(Timer::from);
                let delivery = Delivery { receives, first_received_ms, timer, position, attempt };
                let inserted = self.edit(&current?, |queue| {
                    let is_new = !queue.backlog.uses(sequence) && !queue.backlog.uses(position);
                    is_new.then(|| queue.backlog.insert(sequence, Message { payload, delivery }))
                });
                inserted.ok()??;
            }
            Record::Deduplication(record) if is_used(record.sequence) => {
                self.edit(&current?, |queue| queue.deduplication.insert(record)).ok()??;
            }
            Record::Totals(totals)
                if (totals.sent | totals.received | totals.acknowledged | totals.expired) <= u64::MAX / 2 =>
            {
                self.edit(&current?, |queue| queue.totals = totals).ok()?;
            }
            _ => return None,
        }
        Some(())
    }
}

/// Returns whether creating a queue could have produced this definition.
fn is_valid(queue: &QueueInfo) -> bool {
    let QueueInfo { settings, tags, annotations, dead_letter_arn, .. } = queue.clone();
    let blank = QueueInfo { settings: None, tags: Vec::new(), annotations: Vec::new(), ..queue.clone() };
    let change = QueueChange { settings, tags, annotations, dead_letter_arn, sqs_defaults: false };
    let created = check::changed(&blank, &change);
    check::name(&queue.name).is_ok() && created.as_ref() == Ok(queue)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a queue of two messages, each a sequence number and a position, can be restored.
    fn restores(messages: [(u64, u64); 2]) -> bool {
        let blank = QueueInfo { name: "jobs".into(), ..QueueInfo::default() };
        let queue = check::changed(&blank, &QueueChange::default()).unwrap();
        let message = |(sequence, position)| MessageRecord { sequence, position, ..MessageRecord::default() };
        let mut records = vec![Record::LastSequence(9), Record::Queue(queue)];
        records.extend(messages.map(message).map(Record::Message));
        let mut queues = Queues::default();
        records.into_iter().all(|record| queues.restore(QueueRecord { record: Some(record) }).is_some())
    }

    #[test]
    fn restore_rejects_a_number_that_is_used_twice() {
        assert!(restores([(1, 0), (2, 0)]));
        assert!(restores([(1, 4), (2, 3)]));
        for messages in [[(1, 0), (1, 0)], [(1, 3), (2, 3)], [(1, 2), (2, 0)], [(2, 0), (1, 2)]] {
            assert!(!restores(messages), "{messages:?}");
        }
    }
}
