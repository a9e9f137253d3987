//! Tracing spans that follow a proposal across nodes, from the call to the reply.
//!
//! | span | node | from, to | fields |
//! | --- | --- | --- | --- |
//! | `propose` | the caller's | call, reply | `node`, `group`, `bytes`, `trace_id`, `outcome` |
//! | `forward` | the caller's, if it is not the leader | request, response | `node`, `group`, `leader` |
//! | `serve` | leader | request, response | `node`, `group`, `from`, `bytes`, `trace_id` |
//! | `append` | leader | queued, appended | `node`, `group`, `term`, `index` |
//! | `commit` | leader | appended, committed | `node`, `group`, `term`, `index` |
//! | `apply` | leader | committed, applied | `node`, `group`, `term`, `index` |
//!
//! `forward` is a child of `propose`. `append`, `commit` and `apply` are consecutive children of `propose` or
//! `serve`. Whatever a state machine logs while applying a command is inside `apply`. A forwarded request
//! carries its [`TraceContext`], so `trace_id` is the same on all nodes.
//!
//! All spans have the target [`TARGET`] and the level DEBUG. With `tracing-subscriber`'s `EnvFilter`,
//! `info,quorate::trace=debug` enables them without other debug output. Disabled spans cost one or two checks
//! per proposal.
//!
//! # Where the trace comes from
//!
//! The first of these that applies: the [`Propagator`], if one is set and the span is enabled; the caller's
//! [scope](TraceContext::scope); a new trace, if the span is enabled.

mod context;
mod proposal;

use std::sync::OnceLock;

pub use context::{TraceContext, TraceId, TraceparentError};
pub(crate) use proposal::{Request, Stages};
use tracing::Span;

/// The target of all spans.
pub const TARGET: &str = "quorate::trace";

/// Connects the spans to a distributed tracing system, such as OpenTelemetry.
pub trait Propagator: Send + Sync + 'static {
    /// Returns the context of `span`, or `None` if it is not part of a trace.
    fn context(&self, span: &Span) -> Option<TraceContext>;

    /// Makes the new `span` a child of the remote span `parent`.
    fn adopt(&self, span: &Span, parent: TraceContext);
}

/// A propagator is already installed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a propagator is already installed")]
pub struct AlreadySet;

static PROPAGATOR: OnceLock<Box<dyn Propagator>> = OnceLock::new();

/// Installs the process-wide propagator.
///
/// # Errors
/// If one is already installed.
pub fn set_propagator(propagator: impl Propagator) -> Result<(), AlreadySet> {
    PROPAGATOR.set(Box::new(propagator)).map_err(|_| AlreadySet)
}

/// Returns the context of `span`, if the propagator knows it.
#[must_use]
pub fn context_of(span: &Span) -> Option<TraceContext> {
    if span.is_disabled() { None } else { PROPAGATOR.get()?.context(span) }
}

/// Makes the new `span` a child of the remote span `parent`. Does nothing without a propagator.
pub fn adopt(span: &Span, parent: TraceContext) {
    if let Some(propagator) = PROPAGATOR.get()
        && !span.is_disabled()
    {
        propagator.adopt(span, parent);
    }
}
