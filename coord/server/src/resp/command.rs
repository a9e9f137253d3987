//! The table of commands.

use bytes::Bytes;
use quorate_coord_api::pb::messaging::StreamOperation;

use super::{
    arguments::{Arguments, Parsed, ensure, wrong_arity},
    client::{self, Control},
    render::Render,
    reply::{Reply, quoted},
    sentinel,
    translate::{entries, groups, keys, read},
};

/// A parsed request.
#[allow(clippy::large_enum_variant, reason = "most commands are calls, and a box would cost an allocation")]
pub(super) enum Command {
    Call(Call),
    /// The reply depends on no state.
    Constant(Reply),
    Control(Control),
    Multi,
    Exec,
    Discard,
    Quit,
}

/// A command that is one operation on streams.
pub(super) struct Call {
    pub(super) operation: StreamOperation,
    pub(super) render: Render,
    /// For a blocking read, its timeout. 0 means none.
    pub(super) block_ms: Option<u64>,
}

type Parse = fn(&mut Arguments<'_>) -> Parsed<Command>;

const ANY: usize = usize::MAX;

/// The name, the least and most arguments after it, and the parser. `|` separates a subcommand.
const COMMANDS: &[(&str, usize, usize, Parse)] = &[
    ("xadd", 4, ANY, entries::add),
    ("xack", 3, ANY, groups::acknowledge),
    ("xreadgroup", 6, ANY, |arguments| read::read(arguments, true)),
    ("xread", 3, ANY, |arguments| read::read(arguments, false)),
    ("xrange", 3, ANY, |arguments| entries::range(arguments, false)),
    ("xrevrange", 3, ANY, |arguments| entries::range(arguments, true)),
    ("xlen", 1, 1, entries::length),
    ("xtrim", 3, ANY, entries::trim),
    ("xdel", 2, ANY, entries::delete),
    ("xdelex", 4, ANY, |arguments| entries::discard(arguments, false)),
    ("xackdel", 5, ANY, |arguments| entries::discard(arguments, true)),
    ("xsetid", 2, ANY, entries::set_id),
    ("xcfgset", 1, ANY, entries::configure),
    ("xpending", 2, ANY, groups::pending),
    ("xclaim", 5, ANY, groups::claim),
    ("xautoclaim", 5, ANY, groups::auto_claim),
    ("xgroup|create", 3, ANY, |arguments| groups::position(arguments, true)),
    ("xgroup|setid", 3, ANY, |arguments| groups::position(arguments, false)),
    ("xgroup|destroy", 2, 2, groups::destroy),
    ("xgroup|createconsumer", 3, 3, groups::create_consumer),
    ("xgroup|delconsumer", 3, 3, groups::delete_consumer),
    ("xinfo|stream", 1, ANY, entries::info),
    ("xinfo|groups", 1, 1, groups::info),
    ("xinfo|consumers", 2, 2, groups::consumers),
    ("del", 1, ANY, keys::delete),
    ("unlink", 1, ANY, keys::delete),
    ("exists", 1, ANY, keys::exists),
    ("type", 1, 1, keys::kind),
    ("scan", 1, ANY, keys::scan),
    ("expire", 2, ANY, |arguments| keys::expire(arguments, "expire", 1000)),
    ("pexpire", 2, ANY, |arguments| keys::expire(arguments, "pexpire", 1)),
    ("persist", 1, 1, keys::persist),
    ("ttl", 1, 1, |arguments| keys::time_to_live(arguments, 1000)),
    ("pttl", 1, 1, |arguments| keys::time_to_live(arguments, 1)),
    ("multi", 0, 0, |_| Ok(Command::Multi)),
    ("exec", 0, 0, |_| Ok(Command::Exec)),
    ("discard", 0, 0, |_| Ok(Command::Discard)),
    ("quit", 0, ANY, |_| Ok(Command::Quit)),
    ("ping", 0, ANY, ping),
    ("echo", 1, 1, |arguments| Ok(Command::Constant(Reply::Bulk(arguments.bytes()?)))),
    ("select", 1, 1, select),
    ("hello", 0, ANY, client::hello),
    ("auth", 1, ANY, client::auth),
    ("info", 0, ANY, client::info),
    ("role", 0, 0, sentinel::role),
    ("sentinel|get-master-addr-by-name", 1, 1, sentinel::address),
    ("sentinel|master", 1, 1, sentinel::master),
    ("sentinel|masters", 0, 0, sentinel::masters),
    ("sentinel|replicas", 1, 1, sentinel::others),
    ("sentinel|sentinels", 1, 1, sentinel::others),
    ("sentinel|slaves", 1, 1, sentinel::others),
    ("client|id", 0, 0, |_| Ok(Command::Control(Control::Id))),
    ("client|info", 0, 0, |_| Ok(Command::Control(Control::Describe))),
    ("client|getname", 0, 0, |_| Ok(Command::Control(Control::GetName))),
    ("client|setname", 1, 1, client::set_name),
    ("client|setinfo", 2, 2, client::set_info),
];

/// Parses a request that is not empty. As in Redis, only an unknown command or a wrong number of arguments
/// is an error, which aborts a transaction. Other mistakes are the command's reply.
pub(super) fn parse(request: &[Bytes]) -> Parsed<Command> {
    let mut arguments = Arguments(request);
    let name = arguments.next()?;
    let mut family = COMMANDS.iter().filter_map(|command| {
        let (prefix, rest) = command.0.split_at_checked(name.len())?;
        let subcommand = if rest.is_empty() { rest } else { rest.strip_prefix('|')? };
        let is_named = name.eq_ignore_ascii_case(prefix.as_bytes()) && !prefix.contains('|');
        is_named.then_some((prefix, subcommand, command))
    });
    let Some((parent, subcommand, mut command)) = family.clone().next() else {
        let name = quoted(name);
        return Err(Reply::error(format!(
            "unknown command {name}: quorate serves only streams on this port"
        )));
    };
    if !subcommand.is_empty() {
        let wanted = arguments.next().map_err(|_| wrong_arity(parent))?;
        if wanted.eq_ignore_ascii_case(b"help") {
            return Ok(Command::Constant(Reply::array(family.map(|(_, name, _)| Reply::Status(name)))));
        }
        let unknown =
            || format!("unknown subcommand {}. Try {} HELP.", quoted(wanted), parent.to_uppercase());
        let found = family.find(|(_, name, _)| wanted.eq_ignore_ascii_case(name.as_bytes()));
        command = found.ok_or_else(|| Reply::error(unknown()))?.2;
    }
    let &(name, least, most, parse) = command;
    if !(least..=most).contains(&arguments.len()) {
        return Err(wrong_arity(name));
    }
    Ok(parse(&mut arguments).unwrap_or_else(Command::Constant))
}

fn ping(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    match arguments.0 {
        [] => Ok(Command::Constant(Reply::Status("PONG"))),
        [message] => Ok(Command::Constant(Reply::Bulk(message.clone()))),
        _ => Err(wrong_arity("ping")),
    }
}

fn select(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    ensure(arguments.integer()? == 0, "DB index is out of range")?;
    Ok(Command::Constant(Reply::OK))
}
