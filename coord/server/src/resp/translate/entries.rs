//! Commands on a stream's entries and settings.

use bytes::Bytes;
use quorate_coord_api::pb::messaging::{
    Append, DeleteEntries, DiscardEntries, Empty, Field, IdempotencySettings, InspectStream, ReadRange,
    SetLastId, Trim, discard_entries::References, stream_operation::Action, trim::Keep,
};
use ring::digest::{Context, SHA256};

use super::{bad_option, call};
use crate::resp::{
    arguments::{
        Arguments, NOT_AN_INTEGER, Parsed, ensure, first_id, id, id_part, last_id, syntax_error, wrong_arity,
    },
    command::Command,
    render::Shape,
    reply::Reply,
};

/// The length of the keys that `IDMPAUTO` derives.
const DIGEST_BYTES: usize = 16;

/// The options that XADD and XTRIM share.
#[derive(Default)]
struct TrimOptions {
    keep: Option<Keep>,
    limit: Option<u64>,
    /// Trimming is always exact, but only `~` allows a limit.
    is_approximate: bool,
    keeps_references: bool,
}

impl TrimOptions {
    /// Reads the next option, if it is one of these.
    fn read(&mut self, arguments: &mut Arguments<'_>) -> Parsed<bool> {
        let by_length = arguments.option("MAXLEN", 1);
        if by_length || arguments.option("MINID", 1) {
            let twice = "syntax error, MAXLEN and MINID options at the same time are not compatible";
            ensure(self.keep.is_none(), twice)?;
            self.is_approximate = !arguments.option("=", 1) && arguments.option("~", 1);
            self.keep = Some(if by_length {
                Keep::MaxLength(arguments.unsigned("The MAXLEN argument must be >= 0.")?)
            } else {
                Keep::MinId(arguments.id()?)
            });
        } else if arguments.option("LIMIT", 1) {
            self.limit = Some(arguments.unsigned("The LIMIT argument must be >= 0.")?);
        } else if !self.keeps_references && arguments.option("KEEPREF", 0) {
            self.keeps_references = true;
        } else if arguments.option("DELREF", 0) || arguments.option("ACKED", 0) {
            return Err(Reply::error("DELREF and ACKED are not supported: trimming always uses KEEPREF"));
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    fn finish(self, is_required: bool) -> Parsed<Option<Trim>> {
        let (limit, is_set) = (self.limit.unwrap_or(0), self.keep.is_some());
        let alone = "syntax error, LIMIT cannot be used without specifying a trimming strategy";
        ensure(is_set || limit == 0, alone)?;
        ensure(is_set || !is_required, "syntax error, XTRIM must be called with a trimming strategy")?;
        let exact = "syntax error, LIMIT cannot be used without the special ~ option";
        ensure(self.is_approximate || self.limit.is_none(), exact)?;
        Ok(is_set.then_some(Trim { keep: self.keep, limit }))
    }
}

pub(in crate::resp) fn add(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    let (stream, mut append, mut trim) = (arguments.bytes()?, Append::default(), TrimOptions::default());
    while !arguments.is_empty() && !arguments.option("*", 0) {
        if arguments.option("NOMKSTREAM", 0) {
            append.only_if_exists = true;
        } else if !trim.read(arguments)? && !read_producer(arguments, &mut append)? {
            let text = arguments.next()?;
            (append.ms, append.sequence) = match text.strip_suffix(b"-*") {
                Some(ms) => (Some(id_part(ms)?), None),
                None => id(text, 0).map(|id| (Some(id.ms), Some(id.sequence)))?,
            };
            let explicit = "syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs";
            ensure(append.producer.is_empty(), explicit)?;
            break;
        }
    }
    append.trim = trim.finish(false)?;
    let (pairs @ [_, ..], []) = arguments.0.as_chunks::<2>() else { return Err(wrong_arity("xadd")) };
    let is_zero = (append.ms, append.sequence) == (Some(0), Some(0));
    ensure(!is_zero, "The ID specified in XADD must be greater than 0-0")?;
    append.fields = pairs.iter().cloned().map(|[name, value]| Field { name, value }).collect();
    if !append.producer.is_empty() && append.idempotency_key.is_empty() {
        append.idempotency_key = digest(pairs);
    }
    call(stream, Action::Append(append), Shape::Added)
}

/// Reads `IDMP` or `IDMPAUTO`, if it is next.
fn read_producer(arguments: &mut Arguments<'_>, append: &mut Append) -> Parsed<bool> {
    let has_key = arguments.option("IDMP", 2);
    if !has_key && !arguments.option("IDMPAUTO", 1) {
        return Ok(false);
    }
    ensure(append.producer.is_empty(), "syntax error, IDMP/IDMPAUTO specified multiple times")?;
    append.producer = arguments.bytes()?;
    if has_key {
        append.idempotency_key = arguments.bytes()?;
        ensure(!append.producer.is_empty(), "syntax error, IDMP requires a non-empty producer ID")?;
        ensure(!append.idempotency_key.is_empty(), "syntax error, IDMP requires a non-empty idempotent ID")?;
    }
    ensure(!append.producer.is_empty(), "syntax error, IDMPAUTO requires a non-empty producer ID")?;
    Ok(true)
}

/// Derives an idempotency key from the fields, whatever their order. Stored keys depend on this function.
fn digest(pairs: &[[Bytes; 2]]) -> Bytes {
    let (mut sorted, mut hash) = (Vec::from_iter(pairs), Context::new(&SHA256));
    sorted.sort_unstable();
    for text in sorted.into_iter().flatten() {
        hash.update(&(text.len() as u64).to_le_bytes());
        hash.update(text);
    }
    Bytes::copy_from_slice(&hash.finish().as_ref()[..DIGEST_BYTES])
}

pub(in crate::resp) fn trim(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    let (stream, mut options) = (arguments.bytes()?, TrimOptions::default());
    while options.read(arguments)? {}
    arguments.end()?;
    call(stream, Action::Trim(options.finish(true)?.unwrap_or_default()), Shape::Count)
}

pub(in crate::resp) fn range(arguments: &mut Arguments<'_>, reverse: bool) -> Parsed<Command> {
    let (stream, from, to) = (arguments.bytes()?, arguments.next()?, arguments.next()?);
    let (first, last) = if reverse { (to, from) } else { (from, to) };
    let (first, last, mut count) = (Some(first_id(first)?), Some(last_id(last)?), None);
    while arguments.option("COUNT", 1) {
        count = Some(arguments.clamped(NOT_AN_INTEGER)?);
    }
    arguments.end()?;
    if count == Some(0) {
        return call(stream, Action::Length(Empty {}), Shape::NoEntries);
    }
    call(stream, Action::Range(ReadRange { first, last, limit: count.unwrap_or(0), reverse }), Shape::Entries)
}

pub(in crate::resp) fn length(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    call(arguments.bytes()?, Action::Length(Empty {}), Shape::Count)
}

pub(in crate::resp) fn delete(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    call(arguments.bytes()?, Action::Delete(DeleteEntries { ids: arguments.ids()? }), Shape::Count)
}

/// XDELEX, or XACKDEL.
pub(in crate::resp) fn discard(arguments: &mut Arguments<'_>, acknowledges: bool) -> Parsed<Command> {
    const BAD_COUNT: &str = "Number of IDs must be a positive integer";
    const MODES: [(&str, References); 3] =
        [("KEEPREF", References::Keep), ("DELREF", References::Delete), ("ACKED", References::Respect)];
    let (stream, group) = (arguments.bytes()?, acknowledges.then(|| arguments.bytes()).transpose()?);
    let (mut references, mut ids) = (None, None);
    while !arguments.is_empty() {
        if references.is_none()
            && let Some((_, mode)) = MODES.into_iter().find(|(name, _)| arguments.option(name, 0))
        {
            references = Some(mode);
        } else if arguments.option("IDS", 1) {
            let count = arguments.clamped(BAD_COUNT)?.try_into().unwrap_or(usize::MAX);
            ensure(count > 0, BAD_COUNT)?;
            ids = arguments.0.split_off(..count);
            ensure(ids.is_some(), "The `numids` parameter must match the number of arguments")?;
        } else {
            return Err(syntax_error());
        }
    }
    let ids = Arguments(ids.ok_or_else(|| Reply::error("IDS option is required"))?).ids()?;
    let references = references.unwrap_or_default().into();
    call(stream, Action::Discard(DiscardEntries { ids, references, group }), Shape::Discarded)
}

pub(in crate::resp) fn set_id(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    let (stream, id) = (arguments.bytes()?, arguments.id()?);
    let mut set = SetLastId { id: Some(id), ..SetLastId::default() };
    while !arguments.is_empty() {
        if arguments.option("ENTRIESADDED", 1) {
            set.entries_added = Some(arguments.unsigned("entries_added must be positive")?);
        } else if arguments.option("MAXDELETEDID", 1) {
            let deleted = arguments.id()?;
            let above = "The ID specified in XSETID is smaller than the provided max_deleted_entry_id";
            ensure((deleted.ms, deleted.sequence) <= (id.ms, id.sequence), above)?;
            set.max_deleted_id = Some(deleted);
        } else {
            return Err(syntax_error());
        }
    }
    call(stream, Action::SetLastId(set), Shape::Done)
}

pub(in crate::resp) fn configure(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    let (stream, mut settings) = (arguments.bytes()?, IdempotencySettings::default());
    ensure(!arguments.is_empty(), "At least one parameter must be specified")?;
    while !arguments.is_empty() {
        let (name, setting, most, unit) = if arguments.option("IDMP-DURATION", 1) {
            ("IDMP-DURATION", &mut settings.seconds, 86_400, "seconds")
        } else if arguments.option("IDMP-MAXSIZE", 1) {
            ("IDMP-MAXSIZE", &mut settings.keys, 10_000, "entries")
        } else {
            return Err(syntax_error());
        };
        ensure(*setting == 0, &format!("{name} specified multiple times"))?;
        *setting = arguments.integer()?.try_into().unwrap_or(0);
        ensure((1..=most).contains(setting), &format!("{name} must be between 1 and {most} {unit}"))?;
    }
    call(stream, Action::Configure(settings), Shape::Done)
}

pub(in crate::resp) fn info(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    const DEFAULT_COUNT: u64 = 10;
    let (stream, full, mut limit) = (arguments.bytes()?, arguments.option("FULL", 0), DEFAULT_COUNT);
    if full && arguments.len() == 2 && arguments.option("COUNT", 1) {
        limit = arguments.integer()?.try_into().unwrap_or(DEFAULT_COUNT);
    }
    arguments.end().map_err(|_| bad_option("XINFO", "STREAM"))?;
    call(stream, Action::Inspect(InspectStream { full, limit }), Shape::StreamInfo { full })
}
