//! Task queues with the semantics of SQS.
//!
//! This module creates, configures and deletes queues. `delivery` sends and receives their messages, and `tick`
//! runs their timers. Both work on a queue's `Backlog`, which stores and indexes the messages.
//!
//! Timeouts use the replicated clock. The Unix time of a command may go backwards, and is only for timestamps.

mod backlog;
mod check;
mod deduplication;
mod delivery;
mod snapshot;
mod tick;
mod timer;

use std::{
    ops::Bound::{Excluded, Included},
    sync::Arc,
};

use prost::Message as _;
use quorate_coord_api::pb::messaging::{
    Failure, ListQueues, QueueChange, QueueInfo, QueueOperation, QueueResult, QueueSettings, QueueTotals,
    StoredMessage, failure::Code, queue_operation::Action,
};

use super::{
    auth::Access,
    hash::Sum,
    messaging::{Kind, Scope},
    tree::Tree,
};
use backlog::Backlog;
use deduplication::Deduplication;

/// Every tick looks at every queue.
const MAX_QUEUES: usize = 10_000;

const MAX_LISTED: u32 = 1000;

/// What a queue counts against the quota besides its definition and messages.
const QUEUE_BYTES: u64 = 512;

/// All queues. Cloning takes constant time.
///
/// # Invariants
/// - Each queue is stored under the name in its definition.
/// - `bytes` is the sum of [`Queue::bytes`]. A queue changes only through [`Queues::edit`], which maintains it.
/// - Every sequence number and position is at most `last_sequence`. [`Queues::next_sequence`] issues each once.
#[derive(Clone, Default, PartialEq, Debug)]
pub(super) struct Queues {
    queues: Tree<Arc<str>, Arc<Queue>>,
    /// Shared by all queues, so that no receipt is valid in another queue, even a later one of the same name.
    last_sequence: u64,
    bytes: u64,
}

/// One queue.
///
/// # Invariants
/// - `definition` has passed [`check::changed`], so every setting but `max_bytes` is present and in range.
/// - `definition_bytes` is the [`cost`] of `definition`.
/// - The name fixes the type: only a `.fifo` queue has message groups and deduplication ids.
/// - A dead-letter queue is another queue of the same type ([`Queues::check_target`]). It may have been deleted.
#[derive(Clone, PartialEq, Debug)]
struct Queue {
    /// Everything but the counts.
    definition: QueueInfo,
    definition_bytes: u64,
    backlog: Backlog,
    deduplication: Deduplication,
    totals: QueueTotals,
}

impl Queue {
    const fn bytes(&self) -> u64 {
        self.definition_bytes + self.backlog.bytes() + self.deduplication.bytes()
    }

    fn settings(&self) -> &QueueSettings {
        self.definition.settings.as_ref().expect("`check::changed` sets all settings")
    }

    /// Describes the queue without its labels, which can be large.
    fn summarize(&self) -> QueueInfo {
        let QueueInfo { name, settings, created_ms, modified_ms, dead_letter_arn, .. } = &self.definition;
        let [ready, in_flight, delayed] = self.backlog.counts();
        let oldest = self.backlog.oldest();
        QueueInfo {
            name: name.clone(),
            settings: settings.clone(),
            tags: Vec::new(),
            annotations: Vec::new(),
            created_ms: *created_ms,
            modified_ms: *modified_ms,
            oldest_sent_ms: oldest.map_or(0, |payload| payload.load::<StoredMessage>().sent_ms),
            ready,
            in_flight,
            delayed,
            bytes: self.bytes(),
            dead_letter_arn: dead_letter_arn.clone(),
            totals: Some(self.totals).filter(|totals| *totals != QueueTotals::default()),
        }
    }

    /// Deletes all messages and the deduplication ids.
    fn purge(&mut self, scope: &Scope<'_>) {
        let garbage = &mut scope.garbage.borrow_mut();
        self.backlog.discard(garbage);
        self.backlog = Backlog::new(check::is_fifo(&self.definition.name));
        if scope.at.rules.purges_deduplication() {
            self.deduplication.discard(garbage);
            self.deduplication = Deduplication::default();
        }
    }
}

impl Queues {
    /// Returns what the queues count against the message quota.
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn skip_sequences_to(&mut self, floor: u64) {
        self.last_sequence = self.last_sequence.max(floor);
    }

    pub(super) const fn last_sequence(&self) -> u64 {
        self.last_sequence
    }

    /// Returns a hash of each queue's messages.
    pub(super) fn contents(&self) -> impl Iterator<Item = Sum> {
        self.queues.iter().map(|(name, queue)| Sum::of([queue.backlog.contents().0], name.as_bytes()))
    }

    pub(super) fn describe_all(&self) -> impl Iterator<Item = QueueInfo> {
        self.queues.iter().map(|(_, queue)| queue.summarize())
    }

    /// Returns each queue that has discarded messages, and their number.
    pub(super) fn expired(&self) -> impl Iterator<Item = (&str, u64)> {
        let all = self.queues.iter().map(|(name, queue)| (&**name, queue.totals.expired));
        all.filter(|(_, count)| *count > 0)
    }

    pub(super) fn available(&self, name: &str) -> Option<u64> {
        self.queues.get(name).map(|queue| queue.backlog.available() as u64)
    }

    /// Authorizes an operation, and answers it if that needs no change.
    pub(super) fn query(
        &self,
        operation: &QueueOperation,
        scope: &Scope<'_>,
    ) -> Result<Option<QueueResult>, Failure> {
        let name = &*operation.queue;
        let action = operation.action.as_ref().ok_or_else(|| Code::Invalid.with("the action is missing"))?;
        let needs: &[Access] = match action {
            Action::List(list) => return self.list(name, list, scope).map(Some),
            Action::Describe(_) => &[Access::Read],
            Action::Receive(_) | Action::Peek(_) | Action::Redrive(_) => &[Access::Read, Access::Write],
            _ => &[Access::Write],
        };
        check::name(name)?;
        match action {
            Action::Send(_) => scope.authorize_producer(Kind::Send, Kind::Queue, name.as_bytes())?,
            // SQS clients look a queue up before they send to it.
            Action::Describe(_) if scope.is_producer(Kind::Send, name.as_bytes()) => {}
            _ => {
                needs.iter().try_for_each(|access| scope.authorize(*access, Kind::Queue, name.as_bytes()))?;
            }
        }
        scope.begin_operation();
        Ok(match action {
            Action::Describe(_) => {
                let queue = self.get(name)?;
                scope.spend(queue.definition_bytes)?;
                let tags = queue.definition.tags.clone();
                let mut annotations = queue.definition.annotations.clone();
                // Stored queues may claim a protection that they have never had.
                annotations.retain(|annotation| annotation.check_annotation().is_ok());
                let queues = vec![QueueInfo { tags, annotations, ..queue.summarize() }];
                Some(QueueResult { queues, ..QueueResult::default() })
            }
            Action::Create(_) | Action::Update(_) => {
                scope.spend(self.get(name).map_or(0, |queue| queue.definition_bytes))?;
                None
            }
            Action::Receive(receive) => {
                let queue = self.get(name)?;
                queue.receive_limits(*receive)?;
                let is_retry = queue.backlog.held_by(receive.attempt, scope.at.clock).next().is_some();
                let is_empty = !is_retry && queue.backlog.available() == 0;
                is_empty.then(QueueResult::default)
            }
            Action::Peek(peek) => Some(self.get(name)?.peek(*peek, scope)?),
            _ => None,
        })
    }

    /// Runs an operation. If it fails, nothing has changed.
    pub(super) fn apply(
        &mut self,
        operation: &QueueOperation,
        scope: &Scope<'_>,
    ) -> Result<QueueResult, Failure> {
        if let Some(result) = self.query(operation, scope)? {
            return Ok(result);
        }
        let name = &*operation.queue;
        let mut result = QueueResult::default();
        match &operation.action {
            Some(Action::Create(change)) => {
                self.create(name, &scope.at.rules.queue_change(change)?, scope)?;
            }
            Some(Action::Update(change)) => {
                self.update(name, &scope.at.rules.queue_change(change)?, scope)?;
            }
            Some(Action::Remove(_)) => {
                self.edit(name, |queue| queue.purge(scope))?;
                self.bytes -= self.get(name)?.bytes();
                self.queues.remove(name);
            }
            Some(Action::Purge(_)) => self.edit(name, |queue| queue.purge(scope))?,
            Some(Action::Send(send)) => result.messages.push(self.send(name, send, scope)?),
            Some(Action::Receive(receive)) => result.messages = self.receive(name, *receive, scope)?,
            Some(Action::Acknowledge(acknowledge)) => self.acknowledge(name, acknowledge, scope.at)?,
            Some(Action::ChangeVisibility(change)) => self.change_visibility(name, change, scope)?,
            Some(Action::Redrive(redrive)) => result.moved = self.redrive(name, redrive, scope)?,
            Some(Action::Describe(_) | Action::List(_) | Action::Peek(_)) | None => {}
        }
        Ok(result)
    }

    fn list(&self, prefix: &str, list: &ListQueues, scope: &Scope<'_>) -> Result<QueueResult, Failure> {
        let limit = if list.limit == 0 { MAX_LISTED } else { list.limit };
        let limit = check::within("limit", limit, &(1..=MAX_LISTED))?;
        let from = if *list.after < *prefix { Included(prefix) } else { Excluded(&*list.after) };
        let mut queues = Vec::new();
        for (name, queue) in self.queues.ascending(from).take_while(|(name, _)| name.starts_with(prefix)) {
            scope.spend(QUEUE_BYTES)?;
            let filter = list.dead_letter_queue.as_str();
            let is_wanted = filter.is_empty() || filter == queue.settings().dead_letter_queue();
            let may_read = || scope.authorize(Access::Read, Kind::Queue, name.as_bytes()).is_ok();
            let may_send = || scope.is_producer(Kind::Send, name.as_bytes());
            if is_wanted && (may_read() || may_send()) {
                queues.push(queue.summarize());
            }
            if queues.len() == limit as usize {
                break;
            }
        }
        Ok(QueueResult { queues, ..QueueResult::default() })
    }

    /// Creates a queue. If it exists with the requested settings and annotations, this succeeds without a change.
    fn create(&mut self, name: &str, change: &QueueChange, scope: &Scope<'_>) -> Result<(), Failure> {
        if let Ok(Queue { definition, .. }) = self.get(name) {
            let wanted = check::changed(definition, change)?;
            if wanted.settings == definition.settings && wanted.annotations == definition.annotations {
                return Ok(());
            }
            return Err(Code::Exists.with(format!("the queue {name} exists with other settings")));
        }
        if self.queues.len() >= MAX_QUEUES {
            return Err(Code::Limit.with(format!("a cluster can have {MAX_QUEUES} queues: delete one")));
        }
        let blank = QueueInfo { name: name.into(), created_ms: scope.time_ms, ..QueueInfo::default() };
        let definition = self.define(&blank, change, scope)?;
        scope.reserve(cost(&definition))?;
        self.insert(definition);
        Ok(())
    }

    fn update(&mut self, name: &str, change: &QueueChange, scope: &Scope<'_>) -> Result<(), Failure> {
        let old = &self.get(name)?.definition;
        let definition = self.define(old, change, scope)?;
        // Settings have a bounded size and may help to drain a backlog, so only labels need free quota.
        if !change.tags.is_empty() || !change.annotations.is_empty() {
            scope.reserve(cost(&definition).saturating_sub(cost(old)))?;
        }
        self.edit(name, |queue| {
            queue.definition_bytes = cost(&definition);
            queue.definition = definition;
        })
    }

    /// Validates a change, and returns the definition that results from it.
    fn define(&self, old: &QueueInfo, change: &QueueChange, scope: &Scope<'_>) -> Result<QueueInfo, Failure> {
        let target = change.settings.as_ref().map_or("", QueueSettings::dead_letter_queue);
        if !target.is_empty() {
            self.check_target(&old.name, target, scope).map_err(|failure| match failure.code() {
                Code::PermissionDenied => failure,
                _ => Code::InvalidSetting.with(format!("invalid dead-letter queue: {}", failure.message)),
            })?;
        }
        Ok(QueueInfo { modified_ms: scope.time_ms, ..check::changed(old, change)? })
    }

    /// Adds an empty queue. Its name must not be in use.
    fn insert(&mut self, definition: QueueInfo) {
        let name: Arc<str> = Arc::from(&*definition.name);
        let queue = Queue {
            definition_bytes: cost(&definition),
            definition,
            backlog: Backlog::new(check::is_fifo(&name)),
            deduplication: Deduplication::default(),
            totals: QueueTotals::default(),
        };
        self.bytes += queue.definition_bytes;
        self.queues.insert(name, Arc::new(queue));
    }

    fn get(&self, name: &str) -> Result<&Queue, Failure> {
        self.queues.get(name).map(|queue| &**queue).ok_or_else(|| not_found(name))
    }

    /// Changes a queue and keeps the total size up to date.
    fn edit<T>(&mut self, name: &str, change: impl FnOnce(&mut Queue) -> T) -> Result<T, Failure> {
        let queue = Arc::make_mut(self.queues.get_mut(name).ok_or_else(|| not_found(name))?);
        self.bytes -= queue.bytes();
        let result = change(queue);
        self.bytes += queue.bytes();
        Ok(result)
    }

    const fn next_sequence(&mut self) -> u64 {
        self.last_sequence += 1;
        self.last_sequence
    }
}

fn cost(definition: &QueueInfo) -> u64 {
    QUEUE_BYTES + definition.encoded_len() as u64
}

fn not_found(name: &str) -> Failure {
    Code::NotFound.with(format!("the queue {name} does not exist"))
}
