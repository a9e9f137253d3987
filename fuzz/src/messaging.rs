//! Queues, streams and transactions.

use prost::Message as _;
use quorate_coord::{
    machine::{Command, Machine},
    pb::{
        command::{Author, Tick},
        messaging::{ExecuteRequest, ExecuteResponse},
    },
};
use quorate_core::{Entry, EntryKind, Frozen as _, Index, LogId, StateMachine as _, Term};

/// Small enough to be reached.
const QUOTA_BYTES: u64 = 4096;

/// Applies the input as length-delimited requests. An empty one advances the clock.
///
/// # Panics
/// If a failed request changes the state, a local answer differs from the replicated one, or the final state
/// does not survive a snapshot.
pub fn messaging(mut bytes: &[u8]) {
    let mut machine = Machine::new();
    // The first command sets the cluster version, even if it fails.
    machine.apply_command(Command::Tick(Tick::default()));
    while let Ok(request) = ExecuteRequest::decode_length_delimited(&mut bytes) {
        if request == ExecuteRequest::default() {
            let from = machine.now();
            machine.apply_command(Command::Tick(Tick { from, to: from + 20_000 }));
        } else {
            // The wall clock may go backwards.
            execute(&mut machine, request, bytes.len() as u64 % 97);
        }
    }
    let mut snapshot = Vec::new();
    machine.write(&mut snapshot).expect("writing to memory cannot fail");
    let restored = Machine::read_snapshot(&mut &snapshot[..]).expect("a snapshot can be read");
    assert_eq!((restored.state_hash(), restored), (machine.state_hash(), machine));
}

fn execute(machine: &mut Machine, request: ExecuteRequest, time_ms: u64) {
    let before = machine.clone();
    let local = machine.query_messaging(&Author::default(), &request, time_ms);
    let payload = Command::messaging(request, time_ms, QUOTA_BYTES).encode();
    let reply =
        machine.apply(&Entry { id: LogId::new(Term(1), Index(1)), kind: EntryKind::Command, payload });
    let response = ExecuteResponse::try_from(reply);
    if !response.as_ref().is_ok_and(|response| response.succeeded || response.keys.is_some()) {
        assert_eq!(*machine, before, "{response:?}");
    }
    if let (Ok(Some(local)), Ok(response)) = (local, response) {
        assert_eq!(local.outcomes, response.outcomes);
    }
}
