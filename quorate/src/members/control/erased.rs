//! Reaches a [`Registry`](members::Registry) without naming its type, so that the controllers are compiled once.

use bytes::Bytes;
use quorate_runtime_tokio::{AnyMachine, AnyReply};

use crate::members::{self, MemberList, MembershipError, Receipt, Record, Update};

/// The methods of a [`Registry`](members::Registry) that read its state, object-safe.
pub(crate) trait AnyRegistry {
    fn supported_protocol(&self) -> u32;
    fn check_joiner(&self, record: &Record) -> Result<(), String>;
    fn may_vote(&self, id: u64) -> bool;
    fn member_list(&self) -> &MemberList;
}

impl<M: members::Registry> AnyRegistry for M {
    fn supported_protocol(&self) -> u32 {
        members::Registry::supported_protocol(self)
    }

    fn check_joiner(&self, record: &Record) -> Result<(), String> {
        members::Registry::check_joiner(self, record)
    }

    fn may_vote(&self, id: u64) -> bool {
        members::Registry::may_vote(self, id)
    }

    fn member_list(&self) -> &MemberList {
        members::Registry::member_list(self)
    }
}

/// The items of a [`Registry`](members::Registry) that belong to its type.
#[derive(Clone, Copy)]
pub(crate) struct RegistryType {
    pub(crate) protocol: u32,
    pub(super) oldest_protocol: u32,
    pub(super) command: fn(&Update) -> Bytes,
    pub(super) result: fn(AnyReply) -> Result<Receipt, MembershipError>,
    pub(super) downcast: fn(&AnyMachine) -> &dyn AnyRegistry,
}

impl RegistryType {
    pub(crate) fn of<M: members::Registry>() -> Self {
        Self {
            protocol: M::PROTOCOL,
            oldest_protocol: M::OLDEST_PROTOCOL,
            command: M::command,
            result: |reply| M::result(reply.downcast()),
            downcast: |machine| machine.downcast_ref::<M>(),
        }
    }
}

/// Returns the members that the registry does not allow to be promoted.
pub(super) fn unproven(registry: &dyn AnyRegistry) -> Vec<u64> {
    let ids = registry.member_list().members.iter().map(|member| member.id);
    ids.filter(|id| !registry.may_vote(*id)).collect()
}
