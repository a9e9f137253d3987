//! The general commands on keys. Every key is a stream.

use bytes::Bytes;
use quorate_coord_api::pb::messaging::{Empty, Expire, ScanStreams, stream_operation::Action};

use super::{batch, call, operation};
use crate::messaging::own_ms;
use crate::resp::{
    arguments::{Arguments, NOT_AN_INTEGER, Parsed, ensure, id_part, syntax_error},
    command::Command,
    render::Shape,
    reply::{Reply, quoted},
};

const DEFAULT_SCAN_COUNT: u64 = 10;
const MAX_SCAN_COUNT: u64 = 1000;

/// The limit on a pattern's length times the names that it is matched against, which bounds the time.
const MAX_MATCH_BYTES: usize = 16 << 10;

pub(in crate::resp) fn delete(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    let parts = arguments.0.iter().map(|name| operation(name.clone(), Action::Remove(Empty {})));
    call(Bytes::new(), batch(parts.collect()), Shape::Deleted)
}

pub(in crate::resp) fn exists(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    let parts = arguments.0.iter().map(|name| operation(name.clone(), Action::Length(Empty {})));
    call(Bytes::new(), batch(parts.collect()), Shape::Existing)
}

pub(in crate::resp) fn kind(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    call(arguments.bytes()?, Action::Length(Empty {}), Shape::Type)
}

/// EXPIRE or PEXPIRE, whose time is in units of `unit_ms`.
pub(in crate::resp) fn expire(arguments: &mut Arguments<'_>, name: &str, unit_ms: i64) -> Parsed<Command> {
    let (stream, mut time) = (arguments.bytes()?, Arguments(arguments.0.split_off(..1).unwrap_or_default()));
    let mut given = [false; 4];
    while !arguments.is_empty() {
        let Some(option) = ["NX", "XX", "GT", "LT"].iter().position(|option| arguments.option(option, 0))
        else {
            let option = arguments.next()?;
            return Err(Reply::error(format!("Unsupported option {}", quoted(option).trim_matches('\''))));
        };
        given[option] = true;
    }
    let [nx, xx, gt, lt] = given;
    ensure(!(nx && (xx || gt || lt)), "NX and XX, GT or LT options at the same time are not compatible")?;
    ensure(!(gt && lt), "GT and LT options at the same time are not compatible")?;
    let after_ms =
        time.integer()?.checked_mul(unit_ms).filter(|ms| ms.checked_add_unsigned(own_ms()).is_some());
    let after_ms =
        after_ms.ok_or_else(|| Reply::error(format!("invalid expire time in '{name}' command")))?;
    let (if_expiring, if_later) = ((nx || xx).then_some(xx), (gt || lt).then_some(gt));
    let after_ms = Some(after_ms.try_into().unwrap_or(0));
    call(stream, Action::Expire(Expire { after_ms, if_expiring, if_later }), Shape::Count)
}

pub(in crate::resp) fn persist(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    call(
        arguments.bytes()?,
        Action::Expire(Expire { if_expiring: Some(true), ..Expire::default() }),
        Shape::Count,
    )
}

pub(in crate::resp) fn time_to_live(arguments: &mut Arguments<'_>, unit_ms: u64) -> Parsed<Command> {
    call(arguments.bytes()?, Action::Length(Empty {}), Shape::TimeToLive(unit_ms))
}

pub(in crate::resp) fn scan(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    let cursor = id_part(arguments.next()?).map_err(|_| Reply::error("invalid cursor"))?;
    let (mut count, mut pattern, mut wants_streams) = (DEFAULT_SCAN_COUNT, Bytes::from_static(b"*"), true);
    while !arguments.is_empty() {
        if arguments.option("COUNT", 1) {
            count = arguments.clamped(NOT_AN_INTEGER)?;
            ensure(count > 0, "syntax error")?;
        } else if arguments.option("MATCH", 1) {
            pattern = arguments.bytes()?;
            ensure(pattern.len() <= MAX_MATCH_BYTES, &format!("a pattern can have {MAX_MATCH_BYTES} bytes"))?;
        } else if arguments.option("TYPE", 1) {
            wants_streams = arguments.next()?.eq_ignore_ascii_case(b"stream");
        } else {
            return Err(syntax_error());
        }
    }
    if !wants_streams {
        return Ok(Command::Constant(Reply::array([Reply::text("0"), Reply::array([])])));
    }
    let affordable = (MAX_MATCH_BYTES / pattern.len().max(1)) as u64;
    let scan = ScanStreams { cursor, limit: count.min(MAX_SCAN_COUNT).min(affordable) as u32 };
    call(Bytes::new(), Action::Scan(scan), Shape::Scan { pattern })
}
