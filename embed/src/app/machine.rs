//! The [`StateMachine`] that runs an [`App`].

use bytes::Bytes;
use quorate_core::{Entry, Frozen, Source, StateError, StateMachine};

use super::{
    App, CodecError, batch,
    codec::{self, Formats},
    snapshot::{self, FrozenApp, SnapshotOptions},
};

/// The bytes that are reserved for each reply.
const REPLY_CAPACITY: usize = 32;

/// Decoding a larger command takes too long to do inline.
const BRIEF_BYTES: usize = 1024;

/// Runs an [`App`] as a [`StateMachine`], for use with the lower-level crates and the simulator.
///
/// Create its commands with [`encode`](crate::encode) and read its replies with [`decode`](crate::decode).
///
/// If it cannot decode a command, it stops: it ignores all later commands, provides no snapshot or hash, and
/// returns the reason from [`apply_error`](StateMachine::apply_error) and [`flush`](StateMachine::flush). Its
/// replies are then empty, which `decode` rejects.
///
/// It never calls [`App::migrate`], because versions need the member list of a [`Node`](crate::Node).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Machine<A> {
    app: A,
    /// Why the replica must stop.
    error: Option<String>,
    pub(crate) snapshots: SnapshotOptions,
}

impl<A> Machine<A> {
    /// Creates a state machine with `app` as its initial state.
    pub const fn new(app: A) -> Self {
        Self { app, error: None, snapshots: SnapshotOptions::STANDALONE }
    }

    /// Returns the current state.
    pub const fn app(&self) -> &A {
        &self.app
    }
}

impl<A: App> Machine<A> {
    /// Applies one command of `entry`, unless the machine has stopped or stops now.
    fn run(&mut self, entry: &Entry, command: &[u8]) -> Option<A::Reply> {
        if self.error.is_some() {
            return None;
        }
        match codec::decode(command) {
            Ok(command) => Some(self.app.apply(command)),
            Err(error) => {
                self.error = Some(format!(
                    "cannot decode the command at index {}: {error}; upgrade this node to a release of the \
                     application that understands the command, then restart it",
                    entry.id.index
                ));
                None
            }
        }
    }

    /// Applies one command, and appends its reply to `out`.
    fn reply(&mut self, entry: &Entry, command: &[u8], out: &mut Vec<u8>) {
        if let Some(reply) = self.run(entry, command) {
            codec::write_reply(&reply, out);
        }
    }

    pub(crate) fn migrate(&mut self, version: u32) {
        self.app.migrate(version);
    }

    /// Returns bytes from which [`StateMachine::restore`] recreates the state.
    pub(crate) fn export(&self) -> Result<Bytes, CodecError> {
        snapshot::read_back(&self.app, Formats::All).map(|(bytes, _)| bytes)
    }
}

impl<A: App> StateMachine for Machine<A> {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        let Some(commands) = batch::split(&entry.payload) else {
            let mut reply = Vec::with_capacity(REPLY_CAPACITY);
            self.reply(entry, &entry.payload, &mut reply);
            return reply.into();
        };
        let mut replies = batch::Builder::with_capacity(REPLY_CAPACITY * commands.len());
        for command in commands {
            replies.push(|out| self.reply(entry, command, out));
        }
        // The proposers get an error for a reply that is too large to send.
        replies.finish().unwrap_or_default()
    }

    fn apply_unheard(&mut self, entry: &Entry) {
        for command in batch::split(&entry.payload).unwrap_or_else(|| vec![&entry.payload]) {
            self.run(entry, command);
        }
    }

    fn apply_error(&self) -> Option<StateError> {
        self.error.as_deref().map(StateError::from)
    }

    fn is_brief(&self, command: &Entry) -> bool {
        command.payload.len() <= BRIEF_BYTES && self.app.is_brief()
    }

    fn flush(&mut self) -> Result<(), StateError> {
        self.apply_error().map_or(Ok(()), Err)
    }

    fn state_hash(&self) -> Option<u64> {
        if self.error.is_some() { None } else { self.app.state_hash() }
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        let frozen = || Box::new(FrozenApp { app: self.app.clone(), options: self.snapshots }) as _;
        self.error.is_none().then(frozen)
    }

    fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        self.app = snapshot::restore(state, self.snapshots)?;
        Ok(())
    }
}
