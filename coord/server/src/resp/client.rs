//! A connection's identity and settings, and the commands that change them.

use std::{net::SocketAddr, sync::Arc};

use bytes::Bytes;
use http::HeaderMap;
use quorate_coord_machine::Machine;

use super::{
    arguments::{Arguments, Parsed, ensure},
    command::Command,
    execute::refusal,
    reply::{Protocol, Reply, quoted},
    sentinel::{self, Sentinel},
};
use crate::{
    auth::caller::{Caller, PROTECTED_MODE},
    context::Context,
    net::connection::Peer,
};

/// The Redis release whose stream commands are served. Clients use it to decide which options to send.
const REDIS_VERSION: &str = "8.6.0";

/// The user of a login that names none.
const DEFAULT_USER: &str = "default";

const MAX_LABEL_BYTES: usize = 1024;

/// A command that reads or changes the [`Client`].
pub(super) enum Control {
    Hello { protocol: Option<Protocol>, login: Option<Login>, name: Option<String> },
    Auth(Login),
    Id,
    Describe,
    GetName,
    SetName(String),
    SetLibrary(String),
    SetLibraryVersion(String),
    Sentinel(sentinel::Query),
}

pub(super) struct Login {
    user: Bytes,
    password: Bytes,
}

pub(super) struct Client {
    pub(super) caller: Caller,
    pub(super) protocol: Protocol,
    id: u64,
    address: Option<SocketAddr>,
    /// Where the client can reach this node.
    server: Arc<str>,
    pub(super) sentinel: Arc<Sentinel>,
    user: Option<Arc<str>>,
    name: String,
    library: String,
    library_version: String,
}

impl Client {
    pub(super) fn new(id: u64, peer: &Peer, sentinel: Arc<Sentinel>) -> Self {
        let (name, library, library_version) = Default::default();
        let (caller, user) =
            (Caller::new(&HeaderMap::new(), peer.identity.clone()), peer.identity.name.clone());
        let (protocol, address) = (Protocol::Resp2, peer.address.remote_addr);
        let local =
            peer.address.local_addr.map(|local| SocketAddr::new(local.ip().to_canonical(), local.port()));
        let server =
            sentinel.advertised.clone().or_else(|| Some(local?.to_string().into())).unwrap_or_default();
        Self { caller, protocol, id, address, server, sentinel, user, name, library, library_version }
    }

    pub(super) async fn control(&mut self, context: &Context, control: Control) -> Parsed<Reply> {
        match control {
            Control::Hello { protocol, login, name } => {
                if let Some(login) = login {
                    self.log_in(context, login).await?;
                }
                self.protocol = protocol.unwrap_or(self.protocol);
                if let Some(name) = name {
                    self.name = name;
                }
                return Ok(self.greeting());
            }
            Control::Auth(login) => self.log_in(context, login).await?,
            Control::Sentinel(query) => {
                return sentinel::answer(context, &self.sentinel, query, &self.server).await;
            }
            Control::Id => return Ok(Reply::Integer(self.id)),
            Control::Describe => return Ok(self.describe()),
            Control::GetName if self.name.is_empty() => return Ok(Reply::Nil),
            Control::GetName => return Ok(Reply::text(self.name.clone())),
            Control::SetName(name) => self.name = name,
            Control::SetLibrary(name) => self.library = name,
            Control::SetLibraryVersion(version) => self.library_version = version,
        }
        Ok(Reply::OK)
    }

    /// The login lasts until the user is deleted or changes its password. A failure keeps the previous one.
    async fn log_in(&mut self, context: &Context, login: Login) -> Parsed<()> {
        let wrong = || Reply::Error("WRONGPASS invalid username-password pair or user is disabled.".into());
        let text = |bytes: Bytes| String::from_utf8(bytes.into()).map_err(|_| wrong());
        let (user, password) = (text(login.user)?, text(login.password)?);
        let name = user.clone();
        let read = move |machine: &Machine| {
            Ok((machine.auth_enabled(), machine.auth_revision(), machine.password_of(&name).cloned()))
        };
        let (enabled, revision, hash) = context.read(false, read).await.map_err(|status| refusal(&status))?;
        ensure(enabled || context.authenticator.admits(&self.caller), PROTECTED_MODE)?;
        ensure(enabled, "authentication is not enabled: connect without a password")?;
        if !context.authenticator.passwords.verify(password, hash).await.map_err(|status| refusal(&status))? {
            return Err(wrong());
        }
        self.user = Some(user.as_str().into());
        self.caller = self.caller.logged_in(user, revision);
        Ok(())
    }

    fn greeting(&self) -> Reply {
        Reply::Map(vec![
            ("server", Reply::text("quorate")),
            ("version", Reply::text(REDIS_VERSION)),
            ("proto", Reply::Integer(self.protocol as u64)),
            ("id", Reply::Integer(self.id)),
            ("mode", Reply::text("standalone")),
            ("role", Reply::text("master")),
            ("modules", Reply::array([])),
        ])
    }

    fn describe(&self) -> Reply {
        let Self { id, name, library, library_version, .. } = self;
        let address = self.address.map(|address| address.to_string()).unwrap_or_default();
        let user = self.user.as_deref().unwrap_or(DEFAULT_USER).replace(|c: char| !c.is_ascii_graphic(), "?");
        Reply::Verbatim(format!(
            "id={id} addr={address} name={name} db=0 user={user} resp={} lib-name={library} \
             lib-ver={library_version}\n",
            self.protocol as u8
        ))
    }
}

pub(super) fn hello(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    let (mut protocol, mut login, mut name) = (None, None, None);
    if !arguments.is_empty() {
        protocol = match arguments.integer_or("Protocol version is not an integer or out of range")? {
            2 => Some(Protocol::Resp2),
            3 => Some(Protocol::Resp3),
            _ => return Err(Reply::Error("NOPROTO unsupported protocol version".into())),
        };
    }
    while !arguments.is_empty() {
        if arguments.option("AUTH", 2) {
            login = Some(Login { user: arguments.bytes()?, password: arguments.bytes()? });
        } else if arguments.option("SETNAME", 1) {
            name = Some(label(arguments, "Client names")?);
        } else {
            return Err(Reply::error(format!("Syntax error in HELLO option {}", quoted(arguments.next()?))));
        }
    }
    Ok(Command::Control(Control::Hello { protocol, login, name }))
}

pub(super) fn auth(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    let user = if arguments.len() > 1 { arguments.bytes()? } else { DEFAULT_USER.into() };
    let password = arguments.bytes()?;
    arguments.end()?;
    Ok(Command::Control(Control::Auth(Login { user, password })))
}

pub(super) fn set_name(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    Ok(Command::Control(Control::SetName(label(arguments, "Client names")?)))
}

pub(super) fn set_info(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    Ok(Command::Control(if arguments.option("LIB-NAME", 1) {
        Control::SetLibrary(label(arguments, "lib-name")?)
    } else if arguments.option("LIB-VER", 1) {
        Control::SetLibraryVersion(label(arguments, "lib-ver")?)
    } else {
        return Err(Reply::error(format!("Unrecognized option {}", quoted(arguments.next()?))));
    }))
}

fn label(arguments: &mut Arguments<'_>, what: &str) -> Parsed<String> {
    let text = arguments.next()?;
    let is_plain = text.iter().all(u8::is_ascii_graphic);
    ensure(is_plain, &format!("{what} cannot contain spaces, newlines or special characters."))?;
    ensure(text.len() <= MAX_LABEL_BYTES, &format!("{what} can have {MAX_LABEL_BYTES} bytes"))?;
    Ok(String::from_utf8_lossy(text).into_owned())
}

/// Reports what clients check before they use a server. Every node accepts writes, so each is a "master".
pub(super) fn info(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    let server = format!(
        "redis_version:{REDIS_VERSION}\r\nredis_mode:standalone\r\nquorate_version:{}",
        env!("CARGO_PKG_VERSION")
    );
    let sections = [
        ("Server", &*server),
        ("Persistence", "loading:0"),
        ("Replication", "role:master"),
        ("Cluster", "cluster_enabled:0"),
    ];
    let is_named = |name: &str| arguments.0.iter().any(|it| it.eq_ignore_ascii_case(name.as_bytes()));
    let all = arguments.is_empty() || ["all", "default", "everything"].into_iter().any(is_named);
    let sections = sections.into_iter().filter(|(name, _)| all || is_named(name));
    let sections: Vec<_> = sections.map(|(name, lines)| format!("# {name}\r\n{lines}\r\n")).collect();
    Ok(Command::Constant(Reply::Verbatim(sections.join("\r\n"))))
}
