//! Runs the user's checker on a schedule drawn from bytes, which has requests but no simulated clients.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_core::ReadKind;

use crate::{
    check::violation::{Broken, Verdict},
    cluster::{
        Cluster, Envelope, Setup,
        op::{Op, What},
    },
    workload::{Checker, Completed, custom::Custom},
};

/// Pairs replies with their requests, which all belong to client 0.
pub(super) struct Replies {
    checker: Option<Box<dyn Checker>>,
    /// Unanswered requests, by token.
    pending: BTreeMap<u64, Completed>,
}

impl Replies {
    /// In a seeded run the clients call the checker, so its replay does not.
    pub(super) fn new(setup: &Setup, custom: &Custom) -> Self {
        let checker = custom.checker.as_ref().filter(|_| setup.drawn).map(|new| new());
        Self { checker, pending: BTreeMap::new() }
    }

    pub(super) const fn are_checked(&self) -> bool {
        self.checker.is_some()
    }

    /// Performs an operation, and checks the replies that it causes.
    pub(super) fn perform(
        &mut self,
        cluster: &mut Cluster,
        at: u64,
        op: Op,
        envelope: Option<Envelope>,
    ) -> Verdict {
        let Some(checker) = &mut self.checker else { return cluster.perform_with(at, op, envelope) };
        let (requests, write): (Vec<Bytes>, bool) = match &op {
            Op::Input { what: What::Propose { commands, .. }, .. } => (commands.clone(), true),
            Op::Input { what: What::Read { kind: ReadKind::Linearizable, query }, .. } => {
                (query.iter().cloned().collect(), false)
            }
            _ => (Vec::new(), false),
        };
        cluster.perform_with(at, op, envelope)?;
        if let Some((first, _)) = cluster.outcome.asked {
            let invoked = |op| Completed {
                client: 0,
                op,
                write,
                invoked: at,
                returned: None,
                index: None,
                reply: None,
            };
            self.pending.extend((first..).zip(requests.into_iter().map(invoked)));
        }
        for answer in &cluster.outcome.answered {
            let Some(request) = self.pending.remove(&answer.token) else { continue };
            let (index, reply) = (Some(answer.index), Some(answer.reply.clone()));
            let completed = Completed { returned: Some(at), index, reply, ..request };
            checker.answered(&completed).map_err(|why| Broken("user", why))?;
        }
        Ok(())
    }
}
