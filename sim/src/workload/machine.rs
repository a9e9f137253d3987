//! The interface between the simulator and a state machine.

use std::{any::Any, any::type_name, fmt, hash::Hash, sync::Arc};

use bytes::Bytes;
use quorate_core::{Entry, LogId, Membership, StateMachine};

use crate::report::digest::Digest;

/// A state machine that the simulator can snapshot, restore, compare and query.
///
/// A state machine that implements `Clone` and `Hash` needs no serialization:
///
/// ```
/// use bytes::Bytes;
/// use quorate_core::{Entry, StateMachine};
/// use quorate_sim::workload::{Replicated, State};
///
/// #[derive(Clone, Hash, Default)]
/// struct Count(u64);
///
/// impl StateMachine for Count {
///     type Command = Bytes;
///     type Reply = Bytes;
///     fn apply(&mut self, _: &Entry) -> Bytes {
///         self.0 += 1;
///         Bytes::copy_from_slice(&self.0.to_le_bytes())
///     }
/// }
///
/// impl Replicated for Count {
///     fn snapshot(&self) -> State {
///         State::clone_of(self)
///     }
///     fn restored(state: &State) -> Result<Self, String> {
///         state.to_value()
///     }
/// }
///
/// let count = Count(3);
/// assert_eq!(Count::restored(&count.snapshot())?.digest(), count.digest());
/// # Ok::<(), String>(())
/// ```
pub trait Replicated: StateMachine + Sized {
    /// Returns a snapshot of everything that later commands and reads depend on.
    fn snapshot(&self) -> State;

    /// Restores a state machine from a snapshot.
    ///
    /// # Errors
    /// Returns a message if `state` is not a valid snapshot of this type.
    fn restored(state: &State) -> Result<Self, String>;

    /// Returns a hash of the state, which must be equal on replicas that have applied the same entries.
    ///
    /// The default hashes a snapshot. It is called after every entry, so a large state machine should
    /// maintain its digest incrementally.
    fn digest(&self) -> u64 {
        self.snapshot().digest()
    }

    /// Answers a query from the current state. The default returns no bytes.
    fn read(&self, _query: &[u8]) -> Bytes {
        Bytes::new()
    }
}

/// The contents of a snapshot: bytes, and optionally a value for state machines without a serialized form.
///
/// The bytes must always represent the whole state, because replicas are compared by them and faults corrupt
/// them.
#[derive(Clone)]
pub struct State {
    bytes: Bytes,
    value: Option<Arc<dyn Any + Send + Sync>>,
}

impl State {
    /// Creates a snapshot from serialized state.
    #[must_use]
    pub fn new(bytes: impl Into<Bytes>) -> Self {
        Self { bytes: bytes.into(), value: None }
    }

    /// Creates a snapshot that holds a clone of `value`, with its hash as the bytes. Differences between
    /// replicas in anything that its [`Hash`] omits go undetected.
    #[must_use]
    pub fn clone_of<T: Clone + Hash + Send + Sync + 'static>(value: &T) -> Self {
        let bytes = Bytes::copy_from_slice(&fingerprint(value).to_le_bytes());
        Self { bytes, value: Some(Arc::new(value.clone())) }
    }

    /// Returns a clone of the value passed to [`State::clone_of`].
    ///
    /// # Errors
    /// Fails if there is no value of type `T`, or if the bytes no longer match its hash.
    pub fn to_value<T: Clone + Hash + Send + Sync + 'static>(&self) -> Result<T, String> {
        let value = self.value.as_deref().and_then(|value| value.downcast_ref::<T>());
        let value = value.ok_or_else(|| format!("the snapshot holds no {}", type_name::<T>()))?;
        if self.bytes[..] != fingerprint(value).to_le_bytes() {
            return Err("the snapshot's bytes do not match the hash of its value".to_owned());
        }
        Ok(value.clone())
    }

    /// Returns the snapshot's bytes.
    #[must_use]
    pub const fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns a snapshot with other bytes and the same value, for wrapper state machines and fault
    /// injection.
    #[must_use]
    pub fn with_bytes(&self, bytes: impl Into<Bytes>) -> Self {
        Self { bytes: bytes.into(), value: self.value.clone() }
    }

    /// Returns a hash of the snapshot's bytes.
    #[must_use]
    pub fn digest(&self) -> u64 {
        Digest::of(&self.bytes)
    }
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { bytes, value } = self;
        write!(f, "State({} bytes, {:016x}", bytes.len(), self.digest())?;
        f.write_str(if value.is_some() { ", and a value)" } else { ")" })
    }
}

/// A type-erased [`Replicated`] state machine.
pub trait Replica: Send {
    /// Applies a command and returns its encoded reply.
    fn apply(&mut self, entry: &Entry) -> Bytes;
    /// Applies a committed membership.
    fn membership(&mut self, id: LogId, membership: &Membership);
    /// See [`Replicated::snapshot`].
    fn snapshot(&self) -> State;
    /// Replaces the state with a snapshot.
    ///
    /// # Errors
    /// Fails like [`Replicated::restored`], leaving the state unchanged.
    fn restore(&mut self, state: &State) -> Result<(), String>;
    /// See [`Replicated::digest`].
    fn digest(&self) -> u64;
    /// See [`Replicated::read`].
    fn read(&self, query: &[u8]) -> Bytes;
    /// Returns the underlying state machine, for downcasting.
    fn machine(&self) -> &dyn Any;
}

impl fmt::Debug for dyn Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Replica({:016x})", self.digest())
    }
}

/// A factory for state machines in their initial state.
pub(crate) type Machines = Arc<dyn Fn() -> Box<dyn Replica> + Send + Sync>;

/// Wraps a constructor into a type-erased factory.
pub(crate) fn machines<M: Replicated>(new: impl Fn() -> M + Send + Sync + 'static) -> Machines {
    Arc::new(move || replica(new()))
}

/// Erases the type of a state machine.
pub(crate) fn replica<M: Replicated>(machine: M) -> Box<dyn Replica> {
    Box::new(Erased { machine, applied: 0 })
}

/// A blanket implementation of [`Replica`] would make method calls on a state machine ambiguous.
struct Erased<M> {
    machine: M,
    /// The number of commands that this instance has applied.
    applied: u64,
}

/// Commands between [cleanup steps](StateMachine::tidy). The count is per instance, so replicas that started
/// from a snapshot clean up at different indexes.
const TIDY_EVERY: u64 = 3;

impl<M: Replicated> Replica for Erased<M> {
    fn apply(&mut self, entry: &Entry) -> Bytes {
        let reply = self.machine.apply(entry).into();
        self.applied += 1;
        if self.applied.is_multiple_of(TIDY_EVERY) && !self.machine.is_tidy() {
            self.machine.tidy();
        }
        reply
    }

    fn membership(&mut self, id: LogId, membership: &Membership) {
        self.machine.membership(id, membership);
    }

    fn snapshot(&self) -> State {
        self.machine.snapshot()
    }

    fn restore(&mut self, state: &State) -> Result<(), String> {
        self.machine = M::restored(state)?;
        Ok(())
    }

    fn digest(&self) -> u64 {
        self.machine.digest()
    }

    fn read(&self, query: &[u8]) -> Bytes {
        self.machine.read(query)
    }

    fn machine(&self) -> &dyn Any {
        &self.machine
    }
}

/// Returns a platform-independent hash.
pub(super) fn fingerprint(item: &impl Hash) -> u64 {
    let mut digest = Digest::default();
    digest.add(item);
    digest.value()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::testing::entry;

    #[derive(Clone, Hash, Default, Debug, PartialEq)]
    struct Sum(u64);

    impl StateMachine for Sum {
        type Command = Bytes;
        type Reply = Bytes;

        fn apply(&mut self, entry: &Entry) -> Bytes {
            self.0 += entry.payload.len() as u64;
            Bytes::copy_from_slice(&self.0.to_le_bytes())
        }

        fn is_tidy(&self) -> bool {
            self.0 < 100
        }

        /// As it must not.
        fn tidy(&mut self) {
            self.0 = 0;
        }
    }

    impl Replicated for Sum {
        fn snapshot(&self) -> State {
            State::clone_of(self)
        }

        fn restored(state: &State) -> Result<Self, String> {
            state.to_value()
        }
    }

    #[test]
    fn clone_only_machine_is_restored_from_its_clone() {
        let machines = machines(Sum::default);
        let mut one = machines();
        assert_eq!(one.apply(&entry(1, b"abc")), 3_u64.to_le_bytes()[..]);
        let mut other = machines();
        assert_ne!(one.digest(), other.digest());
        other.restore(&one.snapshot()).unwrap();
        assert_eq!(one.digest(), other.digest());
        assert_eq!(one.apply(&entry(2, b"d")), other.apply(&entry(2, b"d")));
        assert!(one.read(b"anything").is_empty());
    }

    #[test]
    fn replicas_diverge_if_tidying_changes_the_state() {
        let (mut one, mut other) = (replica(Sum(100)), replica(Sum(0)));
        one.apply(&entry(1, b"a"));
        other.restore(&one.snapshot()).unwrap();
        for index in 2..=TIDY_EVERY {
            one.apply(&entry(index, b"a"));
            other.apply(&entry(index, b"a"));
        }
        assert_ne!(one.digest(), other.digest());
    }

    #[test]
    fn invalid_snapshot_is_rejected_and_changes_nothing() {
        let mut one = replica(Sum(7));
        let before = one.digest();
        let error = one.restore(&State::new(&b"\x07"[..])).unwrap_err();
        assert!(error.contains("holds no"), "{error}");
        assert!(one.restore(&State::clone_of(&7_u32)).is_err());
        let damaged = State::clone_of(&Sum(8)).with_bytes(&b"damaged!"[..]);
        let error = one.restore(&damaged).unwrap_err();
        assert!(error.contains("do not match"), "{error}");
        assert_eq!(one.digest(), before);
    }
}
