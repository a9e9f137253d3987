//! The spans of one proposal.

use quorate_core::{GroupId, Index, NodeId, Term};
use tracing::{Level, Span, field::Empty, span};

use super::{TARGET, TraceContext, adopt, context_of};

/// One node's span for a proposal, from its arrival to its reply.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    node: NodeId,
    group: GroupId,
    pub(crate) span: Span,
    /// The context to propagate. Boxed, because most requests have none but all reserve space for it.
    context: Option<Box<TraceContext>>,
}

impl Request {
    /// Starts the span of a proposal made on this node.
    pub(crate) fn propose(node: NodeId, group: GroupId, bytes: usize) -> Self {
        let span = span!(
            target: TARGET, Level::DEBUG, "propose",
            %node, %group, bytes, trace_id = Empty, outcome = Empty
        );

        let mut context = context_of(&span).or_else(TraceContext::current);
        if context.is_none() && !span.is_disabled() {
            context = Some(TraceContext::random());
        }

        Self { node, group, span, context: context.map(Box::new) }.with_trace_id()
    }

    /// Starts the span of a proposal forwarded to this node.
    pub(crate) fn serve(
        node: NodeId,
        group: GroupId,
        from: NodeId,
        bytes: usize,
        context: Option<TraceContext>,
    ) -> Self {
        let span = span!(
            target: TARGET, parent: None, Level::DEBUG, "serve",
            %node, %group, %from, bytes, trace_id = Empty
        );
        if let Some(context) = context {
            adopt(&span, context);
        }

        let context = context.or_else(|| context_of(&span));
        Self { node, group, span, context: context.map(Box::new) }.with_trace_id()
    }

    /// Starts the span for forwarding to `leader`.
    pub(crate) fn forward(&self, leader: NodeId) -> (Span, Option<TraceContext>) {
        if self.span.is_disabled() {
            return (Span::none(), self.context());
        }

        let node = self.node;
        let group = self.group;
        let span = span!(target: TARGET, parent: &self.span, Level::DEBUG, "forward", %node, %group, %leader);
        let context = context_of(&span).or(self.context());
        (span, context)
    }

    /// Starts the spans for replicating on this node.
    pub(crate) fn replicate(&self) -> Stages {
        if self.span.is_disabled() {
            return Stages(None);
        }

        let node = self.node;
        let group = self.group;
        let stage = span!(
            target: TARGET, parent: &self.span, Level::DEBUG, "append",
            %node, %group, term = Empty, index = Empty
        );
        Stages(Some(Box::new(Stage { node, group, request: self.span.clone(), stage, at: None })))
    }

    /// Records the outcome.
    pub(crate) fn ended(&self, outcome: &'static str) {
        self.span.record("outcome", outcome);
    }

    fn context(&self) -> Option<TraceContext> {
        self.context.as_deref().copied()
    }

    /// Records the trace id in the span.
    fn with_trace_id(self) -> Self {
        if let Some(context) = self.context()
            && !self.span.is_disabled()
        {
            self.span.record("trace_id", tracing::field::display(context.trace_id()));
        }
        self
    }
}

/// The leader's per-stage spans for a proposal. Empty if tracing is disabled.
#[derive(Debug)]
pub(crate) struct Stages(Option<Box<Stage>>);

#[derive(Debug)]
struct Stage {
    node: NodeId,
    group: GroupId,
    request: Span,
    /// The current stage.
    stage: Span,
    at: Option<(Term, Index)>,
}

impl Stages {
    pub(crate) const fn none() -> Self {
        Self(None)
    }

    /// Notes that the proposal was appended to the log.
    pub(crate) fn appended(&mut self, term: Term, index: Index) {
        let Some(stage) = &mut self.0 else { return };
        stage.stage.record("term", term.0).record("index", index.0);

        stage.at = Some((term, index));
        stage.stage = stage.next(|request, node, group, term, index| {
            span!(target: TARGET, parent: request, Level::DEBUG, "commit", %node, %group, term, index)
        });
    }

    /// Notes that the proposal was committed and passed to the state machine.
    pub(crate) fn committed(&mut self) {
        let Some(stage) = &mut self.0 else { return };
        stage.stage = stage.next(|request, node, group, term, index| {
            span!(target: TARGET, parent: request, Level::DEBUG, "apply", %node, %group, term, index)
        });
    }

    /// Runs `work` inside the current stage's span.
    pub(crate) fn within<T>(&self, work: impl FnOnce() -> T) -> T {
        match &self.0 {
            Some(stage) => stage.stage.in_scope(work),
            None => work(),
        }
    }
}

impl Stage {
    fn next(&self, make: impl FnOnce(&Span, NodeId, GroupId, u64, u64) -> Span) -> Span {
        let (term, index) = self.at.map_or((0, 0), |(term, index)| (term.0, index.0));
        make(&self.request, self.node, self.group, term, index)
    }
}
