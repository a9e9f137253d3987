//! XREAD and XREADGROUP.

use bytes::Bytes;
use quorate_coord_api::pb::messaging::{Read, ReadGroup, ReadRange, stream_operation::Action};

use super::{batch, operation};
use crate::{
    messaging::MAX_OPERATIONS,
    resp::{
        arguments::{Arguments, NOT_AN_INTEGER, Parsed, ensure, id, syntax_error},
        command::{Call, Command},
        render::{Render, Shape},
        reply::Reply,
    },
};

pub(in crate::resp) fn read(arguments: &mut Arguments<'_>, grouped: bool) -> Parsed<Command> {
    let only_grouped = |option: &str| {
        let message =
            || format!("The {option} option is only supported by XREADGROUP. You called XREAD instead.");
        if grouped { Ok(()) } else { Err(Reply::error(message())) }
    };
    let (mut read, mut has_group, mut block_ms) = (ReadGroup::default(), false, None);
    while !arguments.option("STREAMS", 1) {
        if arguments.option("COUNT", 1) {
            read.limit = arguments.clamped(NOT_AN_INTEGER)?;
        } else if arguments.option("BLOCK", 1) {
            let timeout = arguments.integer_or("timeout is not an integer or out of range")?;
            block_ms = Some(timeout.try_into().map_err(|_| Reply::error("timeout is negative"))?);
        } else if arguments.option("GROUP", 2) {
            only_grouped("GROUP")?;
            (read.group, read.consumer, has_group) = (arguments.bytes()?, arguments.bytes()?, true);
        } else if arguments.option("NOACK", 0) {
            only_grouped("NOACK")?;
            read.no_ack = true;
        } else if arguments.option("CLAIM", 1) {
            only_grouped("CLAIM")?;
            return Err(Reply::error("the CLAIM option is not supported: use XAUTOCLAIM"));
        } else {
            return Err(syntax_error());
        }
    }
    let (names, ids) = arguments.0.split_at(arguments.len() / 2);
    if names.len() != ids.len() {
        let (name, ids) = if grouped { ("xreadgroup", " or '>'") } else { ("xread", ", '+', or '$'") };
        return Err(Reply::error(format!(
            "Unbalanced '{name}' list of streams: for each stream key an ID{ids} must be specified."
        )));
    }
    ensure(has_group == grouped, "Missing GROUP option for XREADGROUP")?;
    if names.len() > MAX_OPERATIONS {
        return Err(Reply::error(format!("a command can read {MAX_OPERATIONS} streams")));
    }
    let part = |(name, id): (&Bytes, &Bytes)| {
        let action = if grouped { from_group(&read, id) } else { from_stream(read.limit, id) };
        action.map(|action| operation(name.clone(), action))
    };
    let parts = names.iter().zip(ids).map(part).collect::<Parsed<_>>()?;
    let is_history = |id: &Bytes| grouped && **id != *b">";
    let shape = Shape::Read(names.iter().cloned().zip(ids.iter().map(is_history)).collect());
    let render = Render { shape, stream: Bytes::new(), group: read.group };
    Ok(Command::Call(Call { operation: operation(Bytes::new(), batch(parts)), render, block_ms }))
}

fn from_stream(limit: u64, after: &[u8]) -> Parsed<Action> {
    match after {
        b"$" => Ok(Action::Read(Read { after: None, limit })),
        b"+" => Ok(Action::Range(ReadRange { limit: 1, reverse: true, ..ReadRange::default() })),
        b">" => Err(Reply::error(
            "The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
        )),
        _ => Ok(Action::Read(Read { after: Some(id(after, 0)?), limit })),
    }
}

fn from_group(read: &ReadGroup, after: &[u8]) -> Parsed<Action> {
    match after {
        b">" => Ok(Action::ReadGroup(read.clone())),
        [symbol @ (b'$' | b'+')] => Err(Reply::error(format!(
            "The {} ID is meaningless in the context of XREADGROUP: use > for new entries, or an ID for this \
             consumer's pending entries",
            char::from(*symbol)
        ))),
        _ => Ok(Action::ReadGroup(ReadGroup { pending_after: Some(id(after, 0)?), ..read.clone() })),
    }
}
