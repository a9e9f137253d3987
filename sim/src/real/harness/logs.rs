//! Copies the nodes' log messages, such as their reasons for waiting, into the trace.

use std::{fmt, sync::Arc};

use tracing::{
    Event, Level, Metadata, Subscriber,
    field::Field,
    span::{Attributes, Id, Record},
    subscriber::DefaultGuard,
};

use crate::real::env::Run;

tokio::task_local! {
    /// The slot whose process the current task is. Tasks that a node spawns have none, and log its id instead.
    pub(crate) static SLOT: usize;
}

/// Captures this thread's messages until the guard is dropped.
pub(crate) fn capture(run: &Arc<Run>) -> DefaultGuard {
    tracing::subscriber::set_default(Logs(run.clone()))
}

struct Logs(Arc<Run>);

impl Subscriber for Logs {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::INFO
    }

    fn event(&self, event: &Event<'_>) {
        let mut line =
            SLOT.try_with(|slot| format!("slot {slot} logs:")).unwrap_or_else(|_| "log:".to_owned());
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            line += &match field.name() {
                "message" => format!(" {value:?}"),
                name => format!(" {name}={value:?}"),
            };
        });
        self.0.note(|| line);
    }

    // Spans are disabled.
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
