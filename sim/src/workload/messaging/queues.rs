//! A model of the queues, which follows the replies and knows true time.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_coord::pb::messaging::{QueueMessage, QueueResult, Send, queue_operation::Action};

use super::FIFO;
use crate::check::violation::{Broken, Verdict, ensure};

/// The deduplication window, in µs.
const WINDOW: u64 = 300_000_000;

/// The messages that were sent and not acknowledged, by id.
#[derive(Default)]
pub(super) struct Queues {
    messages: BTreeMap<String, Message>,
    /// For each deduplication id, the message and when it was sent.
    deduplicated: BTreeMap<String, (String, u64)>,
    sent: u64,
}

struct Message {
    body: Bytes,
    /// Empty outside the FIFO queue.
    group: String,
    order: u64,
    /// The latest is last.
    receipts: Vec<String>,
    /// No consumer may receive the message before this time.
    hidden_until: u64,
}

/// `now` is the most time that any node's clock can have counted, in µs.
impl Queues {
    pub(super) fn len(&self) -> u64 {
        self.messages.len() as u64
    }

    pub(super) fn succeeded(
        &mut self,
        queue: &str,
        action: &Action,
        result: &QueueResult,
        now: u64,
    ) -> Verdict {
        match action {
            Action::Send(send) => {
                result.messages.iter().try_for_each(|sent| self.send(queue, send, sent, now))
            }
            Action::Receive(receive) => {
                self.receive(&result.messages, after(now, receive.visibility_seconds()), now)
            }
            Action::Acknowledge(acknowledge) => {
                let id = self.holder(&acknowledge.receipt, acknowledge.accept_earlier && queue != FIFO)?;
                self.messages.remove(&id);
                Ok(())
            }
            Action::ChangeVisibility(change) => {
                let id = self.holder(&change.receipt, false)?;
                self.messages
                    .entry(id)
                    .and_modify(|message| message.hidden_until = after(now, change.seconds));
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Only a receipt that is out of date, or whose timeout may have ended, can be refused.
    pub(super) fn failed(&self, action: &Action, why: &str, now: u64) -> Verdict {
        let receipt = match action {
            Action::Acknowledge(acknowledge) => &acknowledge.receipt,
            Action::ChangeVisibility(change) => &change.receipt,
            _ => return Err(Broken("queue", format!("{action:?} failed: {why}"))),
        };
        let held =
            self.messages.values().any(|it| it.receipts.last() == Some(receipt) && now < it.hidden_until);
        ensure!(!held, "queue", "the current receipt {receipt} was refused: {why}");
        Ok(())
    }

    fn holder(&self, receipt: &String, accepts_earlier: bool) -> Result<String, Broken> {
        let holds = |it: &Message| {
            it.receipts.last() == Some(receipt) || accepts_earlier && it.receipts.contains(receipt)
        };
        let id = self.messages.iter().find(|(_, message)| holds(message)).map(|(id, _)| id.clone());
        id.ok_or_else(|| Broken("queue", format!("the stale receipt {receipt} was accepted")))
    }

    fn send(&mut self, queue: &str, send: &Send, sent: &QueueMessage, now: u64) -> Verdict {
        let content = send.content.clone().unwrap_or_default();
        if queue == FIFO {
            match self.deduplicated.get(&content.deduplication_id) {
                Some((id, _)) if *id == sent.id => return Ok(()),
                Some((id, at)) => ensure!(now - at >= WINDOW, "queue", "{} duplicates {id}", sent.id),
                None => {}
            }
            self.deduplicated.insert(content.deduplication_id, (sent.id.clone(), now));
        }
        self.sent += 1;
        let message = Message {
            body: content.body,
            group: content.group,
            order: self.sent,
            receipts: Vec::new(),
            hidden_until: after(now, send.delay_seconds()),
        };
        ensure!(
            self.messages.insert(sent.id.clone(), message).is_none(),
            "queue",
            "two messages are {}",
            sent.id
        );
        Ok(())
    }

    fn receive(&mut self, batch: &[QueueMessage], hidden_until: u64, now: u64) -> Verdict {
        for (at, QueueMessage { id, content, .. }) in batch.iter().enumerate() {
            let unknown =
                || Broken("queue", format!("{id} was received, but never sent or already acknowledged"));
            let message = self.messages.get(id).ok_or_else(unknown)?;
            let is_intact = content.as_ref().is_some_and(|content| content.body == message.body);
            ensure!(is_intact, "queue", "{id} was received with the content {content:?}");
            let early = message.hidden_until.saturating_sub(now);
            ensure!(early == 0, "queue", "{id} was received {early} µs before its timeout ended");
            let group =
                self.messages.iter().filter(|(_, it)| !it.group.is_empty() && it.group == message.group);
            for (other, member) in group {
                let precedes = batch[..at].iter().any(|earlier| earlier.id == *other);
                ensure!(precedes || member.order >= message.order, "queue", "{id} overtook {other}");
            }
        }
        for received in batch {
            self.messages.entry(received.id.clone()).and_modify(|message| {
                message.receipts.push(received.receipt.clone());
                message.hidden_until = hidden_until;
            });
        }
        Ok(())
    }
}

/// Allows one millisecond for rounding.
fn after(now: u64, seconds: u32) -> u64 {
    now + (u64::from(seconds) * 1_000_000).saturating_sub(1000)
}
