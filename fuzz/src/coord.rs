//! The coordination engine.

use prost::Message;
use quorate_coord::{
    machine::{
        Command, Machine, RestoreError, check_delete_range, check_put, check_range, check_txn, is_read_only,
    },
    pb::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest},
};

use crate::choices::Random;

#[path = "../../sim/tests/common/commands.rs"]
mod commands;

use commands::{Pair, snapshot};

/// Checks that two replicas agree on arbitrary commands, although one is restored from snapshots.
///
/// # Panics
/// If the replicas diverge, or either fails.
pub fn machine(bytes: &[u8]) {
    let random = &mut Random(bytes);
    let mut pair = Pair::new(random);
    for index in 1.. {
        if random.is_spent() {
            break;
        }
        let _reply = pair.step(random, index);
    }
    pair.end();
}

/// The first byte selects how the rest is decoded: as an unvalidated log entry, or as a client request, which
/// is validated as in the server and then executed against a populated state.
///
/// # Panics
/// If replicas could diverge, or a validated request is rejected as an invalid command.
pub fn requests(bytes: &[u8]) {
    let [kind, bytes @ ..] = bytes else { return };
    let mut machine = Machine::new();
    for (key, value) in [("a", "1"), ("b", "2"), ("a", "3"), ("c", "")] {
        let put = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
        assert!(machine.apply_command(Command::Put(put)).result.is_ok());
    }
    match kind % 5 {
        0 => {
            if let Ok((command, author)) = Command::decode_with_author(bytes.to_vec().into()) {
                let mut other = machine.clone();
                let reply = machine.apply_as(author.as_ref(), command.clone());
                assert_eq!(other.apply_as(author.as_ref(), command), reply);
                assert_eq!(snapshot(&other), snapshot(&machine));
            }
        }
        1 => {
            if let Some(range) = checked(bytes, check_range) {
                let _answer = machine.range(&range);
            }
        }
        2 => replicated(&mut machine, checked(bytes, check_put).map(Command::Put)),
        3 => replicated(
            &mut machine,
            checked::<DeleteRangeRequest>(bytes, check_delete_range).map(Command::DeleteRange),
        ),
        _ => {
            let txn = checked::<TxnRequest>(bytes, check_txn);
            if let Some(txn) = txn.as_ref().filter(|txn| is_read_only(txn)) {
                let before = machine.clone();
                let read = machine.txn(txn, usize::MAX);
                let replicated = machine.apply_command(Command::Txn(txn.clone()));
                assert_eq!((read.is_ok(), &machine), (replicated.result.is_ok(), &before));
            }
            replicated(&mut machine, txn.map(Command::Txn));
        }
    }
}

/// Decodes a request that the server would accept.
fn checked<M: Message + Default>(
    bytes: &[u8],
    check: fn(&M) -> Result<(), quorate_coord::machine::KvError>,
) -> Option<M> {
    M::decode(bytes).ok().filter(|request| check(request).is_ok())
}

/// Checks that the command is the same, and has the same effect, as a log entry.
fn replicated(machine: &mut Machine, command: Option<Command>) {
    let Some(command) = command else { return };
    let read = Command::decode(command.clone().encode()).expect("what is proposed can be read");
    assert_eq!(read, command);
    let _reply = machine.apply_command(command);
    restored(&snapshot(machine));
}

/// Decodes the input as a snapshot. It must be rejected, or yield a state that round-trips.
///
/// # Panics
/// If an accepted state does not round-trip.
pub fn state(bytes: &[u8]) {
    match Machine::read_snapshot(&mut &bytes[..]) {
        Ok(_) => restored(bytes),
        // A fuzzer cannot guess a digest.
        Err(RestoreError::Digest { found, .. }) => {
            let mut bytes = bytes.to_vec();
            let at = bytes.len() - 8;
            bytes[at..].copy_from_slice(&found.to_le_bytes());
            if Machine::read_snapshot(&mut &bytes[..]).is_ok() {
                restored(&bytes);
            }
        }
        Err(why) => assert!(!why.to_string().is_empty()),
    }
}

fn restored(bytes: &[u8]) {
    let machine = Machine::read_snapshot(&mut &bytes[..]).expect("it was just read, or written");
    let written = snapshot(&machine);
    let again = Machine::read_snapshot(&mut &written[..]).expect("what was written can be read");
    assert_eq!((again.digest(), snapshot(&again)), (machine.digest(), written));
}
