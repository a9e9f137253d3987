//! The applications in the archives of clusters, behind one interface.

#[path = "../../fixtures/cluster/journal.rs"]
pub(super) mod journal;
#[path = "../../fixtures/cluster/v0_1_1.rs"]
pub(super) mod v0_1_1;
#[path = "../../fixtures/cluster/v0_1_2.rs"]
pub(super) mod v0_1_2;
#[path = "../../fixtures/cluster/v0_1_3.rs"]
pub(super) mod v0_1_3;

use quorate::{
    Builder, Node, Result, Typed,
    history::{History, Replay},
    tables::Tables,
};

use journal::{Command, Contents};

/// The version with which the nodes were killed.
pub(super) const VERSION: u32 = 3;

pub(super) trait Kind: Typed<Command = Command, Reply: Send> {
    /// Its directory in an archive.
    const NAME: &str;
    /// Whether it has timers and versions.
    const HAS_CONTEXT: bool;
    /// Whether it has idempotency keys, failed steps, calendar timers and an outbox.
    const HAS_EXTRAS: bool;

    fn start(builder: Builder) -> impl Future<Output = Result<Node<Self>>> + Send + 'static;
    fn replay(history: History) -> Result<Replay<Self>>;
    fn contents(state: &Self::State) -> Contents;
    /// Returns the number of notes that a reply states.
    fn count(reply: Self::Reply) -> u64;
}

macro_rules! in_memory {
    ($state:ty, $name:literal, $contents:path, context: $context:literal, extras: $extras:literal) => {
        impl Kind for $state {
            const NAME: &str = $name;
            const HAS_CONTEXT: bool = $context;
            const HAS_EXTRAS: bool = $extras;

            fn start(builder: Builder) -> impl Future<Output = Result<Node<Self>>> + Send + 'static {
                builder.start(Self::default())
            }

            fn replay(history: History) -> Result<Replay<Self>> {
                history.replay(Self::default())
            }

            fn contents(state: &Self) -> Contents {
                $contents(state)
            }

            fn count(reply: u64) -> u64 {
                reply
            }
        }
    };
}

macro_rules! in_tables {
    ($service:ty, $contents:path, extras: $extras:literal) => {
        impl Kind for Tables<$service> {
            const NAME: &str = "tables";
            const HAS_CONTEXT: bool = true;
            const HAS_EXTRAS: bool = $extras;

            fn start(builder: Builder) -> impl Future<Output = Result<Node<Self>>> + Send + 'static {
                builder.start_tables::<$service>()
            }

            fn replay(history: History) -> Result<Replay<Self>> {
                history.replay_tables::<$service>()
            }

            fn contents(view: &Self::State) -> Contents {
                $contents(view)
            }

            fn count(reply: Self::Reply) -> u64 {
                reply.unwrap()
            }
        }
    };
}

in_memory!(v0_1_1::Plain, "app", v0_1_1::in_app, context: false, extras: false);
in_memory!(v0_1_2::InMemory<VERSION>, "service", v0_1_2::in_memory, context: true, extras: false);
in_memory!(v0_1_3::InMemory<VERSION>, "service", v0_1_3::in_memory, context: true, extras: true);
in_tables!(v0_1_2::InTables<VERSION>, v0_1_2::in_tables, extras: false);
in_tables!(v0_1_3::InTables<VERSION>, v0_1_3::in_tables, extras: true);
