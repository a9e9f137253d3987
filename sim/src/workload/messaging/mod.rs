//! A workload for queues, streams and the transactions that combine them with keys.
//!
//! [`clients`] send tasks, receive them, and finish each in one transaction that appends an event, acknowledges
//! the task and writes a result. They retry when an outcome is unknown. [`audit`] checks the committed log.

mod audit;
mod clients;
mod queues;
mod stream;

use std::sync::Arc;

use bytes::Bytes;
use quorate_coord::{
    machine::{Command, Machine},
    pb::{
        command::Author,
        messaging::{
            CreateGroup, Empty, EntryId, ExecuteRequest, Operation, QueueChange, QueueInfo, QueueOperation,
            QueueSettings, StreamOperation, operation::Target, outcome::Result as Done,
            queue_operation::Action as Queue, stream_operation::Action as Stream,
        },
    },
};
use quorate_core::{Instant, Term};

use super::{
    BackgroundTask, Extensions, Replica, Service,
    coord::{Coord, CoordLoad},
    leases::Clock,
};

const STANDARD: &str = "tasks";
const DEAD_LETTERS: &str = "dead";
const FIFO: &str = "orders.fifo";
const QUEUES: [&str; 3] = [STANDARD, DEAD_LETTERS, FIFO];
const GROUP: &str = "readers";

/// The longest visibility timeout or delay that a client asks for.
const MAX_SECONDS: u32 = 2;

/// Returns the `messaging` service.
pub(super) fn service(keys: u64, reads: f64) -> Service {
    let extensions = Extensions {
        stateful: Arc::new(|| Box::<clients::Workers>::default()),
        task: Arc::new(|| Box::<TimerClock>::default()),
        auditor: Arc::new(|drift| Box::new(audit::Audit::new(drift))),
    };
    let machine = initial();
    let service = Service::new("messaging", CoordLoad { keys, reads }, move || Coord::of(machine.clone()));
    Service { extensions: Some(extensions), ..service }
}

/// Returns a state with the queues and the consumer group.
fn initial() -> Machine {
    let mut machine = Machine::new();
    let create = |name, dead_letter_queue: &str| {
        let (dead_letter_queue, max_receives) = (Some(dead_letter_queue.into()), Some(2));
        let settings = Some(QueueSettings { dead_letter_queue, max_receives, ..QueueSettings::default() });
        on_queue(name, Queue::Create(QueueChange { settings, ..QueueChange::default() }))
    };
    let (group, after) = (GROUP.into(), Some(EntryId::default()));
    let group = on_stream(Stream::CreateGroup(CreateGroup { group, after, create_stream: true }));
    let operations = [create(DEAD_LETTERS, ""), create(STANDARD, DEAD_LETTERS), create(FIFO, ""), group];
    machine.apply_command(Command::messaging(request(operations), 0, u64::MAX));
    machine
}

/// Returns the request of a messaging command.
fn request_in(payload: &Bytes) -> Option<ExecuteRequest> {
    match Command::decode(payload.clone()) {
        Ok(Command::Messaging(command)) => command.request,
        _ => None,
    }
}

fn on_queue(queue: &str, action: Queue) -> Operation {
    Operation { target: Some(Target::Queue(QueueOperation { queue: queue.into(), action: Some(action) })) }
}

fn on_stream(action: Stream) -> Operation {
    Operation {
        target: Some(Target::Stream(StreamOperation { stream: "events".into(), action: Some(action) })),
    }
}

fn request(operations: impl Into<Vec<Operation>>) -> ExecuteRequest {
    ExecuteRequest { operations: operations.into(), ..ExecuteRequest::default() }
}

/// Runs an operation that only reads.
fn query(machine: &Machine, operation: Operation) -> Option<Done> {
    machine.query_messaging(&Author::default(), &request([operation]), 0).ok()??.outcomes.pop()?.result
}

fn describe_queues(machine: &Machine) -> impl Iterator<Item = QueueInfo> {
    QUEUES.into_iter().filter_map(|name| match query(machine, on_queue(name, Queue::Describe(Empty {})))? {
        Done::Queue(mut result) => result.queues.pop(),
        _ => None,
    })
}

fn has_timers(machine: &Machine) -> bool {
    describe_queues(machine).any(|queue| queue.in_flight + queue.delayed > 0)
}

/// Sends ticks only while a timer runs. The server also ticks for retention, but a run must become idle.
#[derive(Default)]
struct TimerClock(Clock);

impl BackgroundTask for TimerClock {
    fn next(&mut self, term: Term, machine: &dyn Replica, now: Instant) -> Option<Bytes> {
        let store = machine.machine().downcast_ref::<Coord>()?.store();
        has_timers(store).then(|| self.0.next(term, machine, now))?
    }
}
