//! The [`StateMachine`] that runs an [`App`].

use std::io::{self, BufReader, BufWriter, Read, Write};

use bytes::Bytes;
use quorate_core::{Entry, Frozen, Sink, Source, StateError, StateMachine};

use super::{App, batch, codec};

/// The size of the buffer between serde and a snapshot.
const BUFFER_BYTES: usize = 64 * 1024;

/// Decoding a larger command takes too long to do inline.
const BRIEF_BYTES: usize = 1024;

/// Runs an [`App`] as a [`StateMachine`], for use with the lower-level crates and the simulator.
///
/// Create its commands with [`encode`](crate::encode) and read its replies with [`decode`](crate::decode).
///
/// If it cannot decode a command or encode a reply, it stops: it ignores all later commands, provides no
/// snapshot or hash, and returns the reason from [`apply_error`](StateMachine::apply_error) and
/// [`flush`](StateMachine::flush). Its replies are then empty, which `decode` rejects.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Machine<A> {
    app: A,
    /// Why the replica must stop.
    error: Option<String>,
}

impl<A> Machine<A> {
    /// Creates a state machine with `app` as its initial state.
    pub const fn new(app: A) -> Self {
        Self { app, error: None }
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

    fn reply(&mut self, entry: &Entry, command: &[u8]) -> Bytes {
        let Some(reply) = self.run(entry, command) else { return Bytes::new() };
        codec::encode(&reply).unwrap_or_else(|error| {
            self.error = Some(format!(
                "cannot reply to the command at index {}: {error}; upgrade this node to a release of the \
                 application that can encode the reply, then restart it",
                entry.id.index
            ));
            Bytes::new()
        })
    }
}

impl<A: App> StateMachine for Machine<A> {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        let Some(commands) = batch::split(&entry.payload) else { return self.reply(entry, &entry.payload) };
        let replies: Vec<Bytes> = commands.into_iter().map(|command| self.reply(entry, command)).collect();
        // The proposers get an error for a reply that is too large to send.
        batch::join(replies.iter()).unwrap_or_default()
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
        if self.error.is_some() { None } else { Some(Box::new(FrozenApp(self.app.clone()))) }
    }

    fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        let mut stream = Stream { inner: state, error: None };
        let app = codec::read(BufReader::with_capacity(BUFFER_BYTES, &mut stream));
        stream.finish()?;
        self.app = app.map_err(|error| {
            format!(
                "cannot decode the snapshot: {error}; run a release of the application that understands it \
                 (new fields need `#[serde(default)]`)"
            )
        })?;
        Ok(())
    }
}

struct FrozenApp<A>(A);

impl<A: App> Frozen for FrozenApp<A> {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        let mut stream = Stream { inner: out, error: None };
        let mut buffered = BufWriter::with_capacity(BUFFER_BYTES, &mut stream);
        let written = codec::write(&self.0, &mut buffered);
        let flushed = buffered.flush();
        drop(buffered);
        stream.finish()?;
        written?;
        Ok(flushed?)
    }
}

/// Adapts a [`Sink`] or [`Source`] to `std::io`. It keeps the first error, so that a storage failure is not
/// reported as a problem with the application's types.
struct Stream<T> {
    inner: T,
    error: Option<StateError>,
}

impl<T> Stream<T> {
    fn call(&mut self, call: impl FnOnce(&mut T) -> Result<usize, StateError>) -> io::Result<usize> {
        if self.error.is_none() {
            match call(&mut self.inner) {
                Ok(len) => return Ok(len),
                Err(error) => self.error = Some(error),
            }
        }
        Err(io::ErrorKind::Other.into())
    }

    fn finish(self) -> Result<(), StateError> {
        self.error.map_or(Ok(()), Err)
    }
}

impl<S: Source + ?Sized> Read for Stream<&mut S> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.call(|source| Source::read(&mut **source, out))
    }
}

impl<S: Sink + ?Sized> Write for Stream<&mut S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.call(|sink| sink.put(bytes).map(|()| bytes.len()))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
