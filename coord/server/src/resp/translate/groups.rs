//! Commands on consumer groups and their pending entries.

use quorate_coord_api::pb::messaging::{
    AcknowledgeEntries, ClaimEntries, ClaimIdle, CreateGroup, Empty, GroupConsumer, ListPending, MoveGroup,
    claim_entries::Delivered, stream_operation::Action,
};

use super::{bad_option, call, group_call};
use crate::resp::{
    arguments::{
        Arguments, NOT_AN_INTEGER, Parsed, ensure, first_id, id, id_or_extreme, last_id, syntax_error,
    },
    command::Command,
    render::Shape,
    reply::{Reply, quoted},
};

/// XGROUP CREATE, or XGROUP SETID.
pub(in crate::resp) fn position(arguments: &mut Arguments<'_>, creates: bool) -> Parsed<Command> {
    let (stream, group, after) = (arguments.bytes()?, arguments.bytes()?, arguments.next()?);
    let mut create_stream = false;
    while !arguments.is_empty() {
        if creates && arguments.option("MKSTREAM", 0) {
            create_stream = true;
        } else if arguments.option("ENTRIESREAD", 1) {
            // Redis needs this to estimate the lag. Here the lag is exact.
            ensure(arguments.integer()? >= -1, "value for ENTRIESREAD must be positive or -1")?;
        } else {
            return Err(bad_option("XGROUP", if creates { "CREATE" } else { "SETID" }));
        }
    }
    let parse = if creates { id } else { id_or_extreme };
    let after = (**after != *b"$").then(|| parse(after, 0)).transpose()?;
    let action = if creates {
        Action::CreateGroup(CreateGroup { group: group.clone(), after, create_stream })
    } else {
        Action::MoveGroup(MoveGroup { group: group.clone(), after })
    };
    group_call(stream, group, action, Shape::GroupDone)
}

pub(in crate::resp) fn destroy(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    call(arguments.bytes()?, Action::RemoveGroup(arguments.bytes()?), Shape::GroupDestroyed)
}

pub(in crate::resp) fn create_consumer(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    on_consumer(arguments, Action::CreateConsumer)
}

pub(in crate::resp) fn delete_consumer(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    on_consumer(arguments, Action::RemoveConsumer)
}

fn on_consumer(arguments: &mut Arguments<'_>, action: fn(GroupConsumer) -> Action) -> Parsed<Command> {
    let (stream, group, consumer) = (arguments.bytes()?, arguments.bytes()?, arguments.bytes()?);
    group_call(stream, group.clone(), action(GroupConsumer { group, consumer }), Shape::GroupCount)
}

pub(in crate::resp) fn info(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    call(arguments.bytes()?, Action::Describe(Empty {}), Shape::Groups)
}

pub(in crate::resp) fn consumers(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    let (stream, group) = (arguments.bytes()?, arguments.bytes()?);
    group_call(stream, group.clone(), Action::DescribeGroup(group), Shape::Consumers)
}

pub(in crate::resp) fn acknowledge(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    let (stream, group, ids) = (arguments.bytes()?, arguments.bytes()?, arguments.ids()?);
    call(stream, Action::Acknowledge(AcknowledgeEntries { group, ids, consumer: None }), Shape::Acknowledged)
}

pub(in crate::resp) fn pending(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    let (stream, group) = (arguments.bytes()?, arguments.bytes()?);
    if arguments.is_empty() {
        return group_call(stream, group.clone(), Action::DescribeGroup(group), Shape::PendingSummary);
    }
    if !(3..=6).contains(&arguments.len()) {
        return Err(syntax_error());
    }
    let min_idle_ms = if arguments.option("IDLE", 1) { arguments.clamped(NOT_AN_INTEGER)? } else { 0 };
    let (first, last, limit) = (arguments.next()?, arguments.next()?, arguments.clamped(NOT_AN_INTEGER)?);
    let (mut first, mut last, consumer) = (first_id(first)?, last_id(last)?, arguments.bytes().ok());
    if limit == 0 {
        // A limit of 0 would mean none, so ask for an empty interval.
        (first.ms, last.ms) = (1, 0);
    }
    let (first, last) = (Some(first), Some(last));
    let list = ListPending { group: group.clone(), consumer, first, last, min_idle_ms, limit };
    group_call(stream, group, Action::ListPending(list), Shape::Pending)
}

pub(in crate::resp) fn claim(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    let (stream, group, consumer) = (arguments.bytes()?, arguments.bytes()?, arguments.bytes()?);
    let min_idle_ms = arguments.clamped("Invalid min-idle-time argument for XCLAIM")?;
    let ids: Vec<_> = arguments.0.iter().map_while(|text| id(text, 0).ok()).collect();
    arguments.0 = &arguments.0[ids.len()..];
    let mut claim =
        ClaimEntries { group: group.clone(), consumer, min_idle_ms, ids, ..ClaimEntries::default() };
    // A negative value selects the default.
    let value = |arguments: &mut Arguments<'_>, option: &str| {
        let value = arguments.integer_or(&format!("Invalid {option} option argument for XCLAIM"));
        value.map(|value| u64::try_from(value).ok())
    };
    while !arguments.is_empty() {
        if arguments.option("FORCE", 0) {
            claim.force = true;
        } else if arguments.option("JUSTID", 0) {
            claim.ids_only = true;
        } else if arguments.option("IDLE", 1) {
            claim.delivered = value(arguments, "IDLE")?.map(Delivered::IdleMs);
        } else if arguments.option("TIME", 1) {
            claim.delivered = value(arguments, "TIME")?.map(Delivered::DeliveredMs);
        } else if arguments.option("RETRYCOUNT", 1) {
            claim.deliveries = value(arguments, "RETRYCOUNT")?;
        } else if arguments.option("LASTID", 1) {
            claim.last_delivered_id = Some(arguments.id()?);
        } else {
            return Err(Reply::error(format!("Unrecognized XCLAIM option {}", quoted(arguments.next()?))));
        }
    }
    let shape = Shape::Claimed { ids_only: claim.ids_only };
    group_call(stream, group, Action::Claim(claim), shape)
}

pub(in crate::resp) fn auto_claim(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    const BAD_COUNT: &str = "COUNT must be > 0";
    let (stream, group, consumer) = (arguments.bytes()?, arguments.bytes()?, arguments.bytes()?);
    let min_idle_ms = arguments.clamped("Invalid min-idle-time argument for XAUTOCLAIM")?;
    let first = Some(first_id(arguments.next()?)?);
    let mut claim = ClaimIdle { group: group.clone(), consumer, min_idle_ms, first, ..ClaimIdle::default() };
    while !arguments.is_empty() {
        if arguments.option("COUNT", 1) {
            claim.limit = arguments.clamped(BAD_COUNT)?;
            ensure(claim.limit > 0, BAD_COUNT)?;
        } else if arguments.option("JUSTID", 0) {
            claim.ids_only = true;
        } else {
            return Err(syntax_error());
        }
    }
    let shape = Shape::AutoClaimed { ids_only: claim.ids_only };
    group_call(stream, group, Action::ClaimIdle(claim), shape)
}
