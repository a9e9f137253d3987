//! Layers and resource budgets that apply to every service.
//!
//! A gRPC request passes through [`observe`], [`intake`], [`require_leader`] and [`encoding`], in that order.

pub(super) mod deadline;
pub(super) mod encoding;
pub(super) mod intake;
mod memory_budget;
pub(super) mod observe;
pub(super) mod on_demand;
pub(super) mod require_leader;
pub(super) mod response_budget;
pub(super) mod sending;
