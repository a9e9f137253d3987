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

/// Joins the spans to those of a system that takes traces down, OpenTelemetry for one.
pub trait Propagator: Send + Sync + 'static {
    /// The context of what happens within `span`; nothing if it is in no trace.
    fn context(&self, span: &Span) -> Option<TraceContext>;

    /// Makes `span`, which is new, a child of what happened elsewhere.
    fn adopt(&self, span: &Span, parent: TraceContext);
}

/// There is a propagator already.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("there is a propagator already")]
pub struct AlreadySet;

static PROPAGATOR: OnceLock<Box<dyn Propagator>> = OnceLock::new();

/// Sets the propagator of the whole process, once.
///
/// # Errors
/// If there is one.
pub fn set_propagator(propagator: impl Propagator) -> Result<(), AlreadySet> {
    PROPAGATOR.set(Box::new(propagator)).map_err(|_| AlreadySet)
}

/// The context of what happens within `span`, as far as the propagator knows it.
#[must_use]
pub fn context_of(span: &Span) -> Option<TraceContext> {
    if span.is_disabled() { None } else { PROPAGATOR.get()?.context(span) }
}

/// Makes `span`, which is new, a child of what happened elsewhere; does nothing without a propagator.
pub fn adopt(span: &Span, parent: TraceContext) {
    if let Some(propagator) = PROPAGATOR.get().filter(|_| !span.is_disabled()) {
        propagator.adopt(span, parent);
    }
}
