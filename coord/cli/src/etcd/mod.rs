//! `quorate etcd`: runs a node from etcd's flags, variables or configuration file.
//!
//! [`settings`] collects the values of the [`flags`]. The other modules translate them into the same
//! [`node::Settings`] that `quorate serve` runs.

mod access;
mod clients;
mod file;
mod flags;
mod help;
mod peers;
mod settings;
#[cfg(test)]
mod tests;

use std::{
    env,
    ffi::OsString,
    path::{Path, PathBuf},
};

use quorate::archive::KEY_VARIABLE;
use quorate_coord_server::node::{self, Extras, settings::SECRET_VARIABLE, values};

use self::{flags::Flag, settings::Settings};
use super::{
    Failure, Result,
    client::print,
    serve::Plan,
    variables::{Known, Variables, environment},
};

/// `quorate etcd`. clap only collects the words, because Go's flag syntax differs from its own.
#[derive(Debug, clap::Args)]
#[command(after_help = help::help(), disable_help_flag = true)]
pub(crate) struct Args {
    /// etcd's flags
    #[arg(value_name = "FLAG", trailing_var_arg = true, allow_hyphen_values = true)]
    words: Vec<OsString>,
}

impl Args {
    /// Returns the arguments if the program was started under the name `etcd`.
    pub(crate) fn if_invoked() -> Option<Self> {
        let mut words = env::args_os();
        (Path::new(&words.next()?).file_name()? == "etcd").then(|| Self { words: words.collect() })
    }

    /// Returns the node's settings, or `None` after printing the help or the version.
    ///
    /// # Errors
    /// If a setting is invalid or refused.
    pub(crate) fn settings(self) -> Result<Option<Plan>> {
        let words: Result<Vec<String>, _> = self.words.into_iter().map(OsString::into_string).collect();
        let words = words.map_err(|word| Failure::usage(format!("{} is not UTF-8", word.display())))?;
        match Settings::from_words(&words)? {
            None => print(format!("Usage: etcd [FLAG]...\n\n{}", help::help()).as_bytes()).map(|()| None),
            Some(settings) if settings.is_true("version") => print(help::version().as_bytes()).map(|()| None),
            Some(settings) => translate(settings, &variables()?).map(Some),
        }
    }
}

fn variables() -> Result<Variables> {
    for (name, value) in env::vars_os() {
        if name.to_string_lossy().starts_with("ETCD_") && value.to_str().is_none() {
            return Err(Failure::new(format!("{} is not UTF-8", name.display())));
        }
    }
    Ok(environment())
}

fn known_variables() -> Known {
    Known {
        prefixes: &["ETCD_", "QUORATE_"],
        read: Flag::all()
            .map(Flag::variable)
            .chain(access::variables())
            .chain([SECRET_VARIABLE, KEY_VARIABLE].map(String::from))
            .collect(),
        security: Flag::all()
            .filter(|flag| flag.row.security)
            .map(Flag::variable)
            .chain(access::variables())
            .collect(),
    }
}

fn translate(command_line: Settings, variables: &Variables) -> Result<Plan> {
    let mut settings = command_line.complete(variables)?;
    let name = settings.text("name").filter(|name| !name.is_empty()).unwrap_or("default").to_owned();
    let data = settings.path("data-dir")?.unwrap_or_else(|| default_data_dir(&settings, &name));
    // An existing member keeps its name, from which that of its directory may follow.
    if !values::is_in_use(&data) {
        settings.parse("name", values::refuse_comment)?;
    }

    let mut node = node::Settings { data, name: Some(name.clone()), ..node::Settings::default() };
    peers::apply(&mut settings, &name, variables, &mut node)?;
    node.election_timeout =
        settings.parse("election-timeout", values::milliseconds)?.unwrap_or(node.election_timeout);
    node.heartbeat_interval = settings.parse("heartbeat-interval", values::milliseconds)?;
    for flag in ["experimental-max-learners", "max-learners"] {
        node.max_learners = settings.number(flag)?.unwrap_or(node.max_learners);
    }
    let mut extras = Extras::default();
    extras.http_urls = clients::apply(&mut settings, &mut node)?;
    access::apply(variables, &mut node)?;
    storage(&settings, &mut node)?;
    backups(&settings, &mut node)?;
    archive(&settings, &mut extras)?;
    logging(&settings, &mut node)?;
    node.validate()?;

    let known = known_variables();
    known.check(variables, &node)?;
    node.launch.notices = settings.notices;
    node.launch.notices.extend(known.notice(variables.keys()));
    Ok(Plan { settings: node, extras })
}

fn default_data_dir(settings: &Settings, name: &str) -> PathBuf {
    // If a directory has the name with its quotes, its node must not start empty elsewhere.
    let literal = PathBuf::from(format!("{}.etcd", settings.written("name").unwrap_or(name)));
    if values::is_in_use(&literal) { literal } else { format!("{name}.etcd").into() }
}

fn storage(settings: &Settings, node: &mut node::Settings) -> Result {
    // In etcd, a count of 0 selects the default.
    let count = |name| settings.number::<u64>(name).map(|count| count.filter(|count| *count > 0));
    node.snapshot_entries = count("snapshot-count")?.unwrap_or(node.snapshot_entries);
    for name in ["experimental-snapshot-catchup-entries", "snapshot-catchup-entries"] {
        node.snapshot_keep = count(name)?.unwrap_or(node.snapshot_keep);
    }
    node.quota_backend_bytes = settings.number("quota-backend-bytes")?.unwrap_or(0);
    let retention = settings.text("auto-compaction-retention");
    let retention = retention.filter(|text| !values::duration(text).is_ok_and(|time| time.is_zero()));
    node.auto_compaction_retention = Some(retention.unwrap_or("0").to_owned());
    if let Some(mode) = settings.text("auto-compaction-mode") {
        mode.clone_into(&mut node.auto_compaction_mode);
    }
    Ok(())
}

fn archive(settings: &Settings, extras: &mut Extras) -> Result {
    extras.archive = settings.parse("archive", |location| Ok::<_, String>(location.to_owned()))?;
    let given = ["archive-key-file", "archive-interval", "archive-retention"]
        .into_iter()
        .find(|name| settings.is_set(name));
    if let Some(name) = given.filter(|_| extras.archive.is_none()) {
        return Err(settings.error(name, "it needs --archive"));
    }

    extras.archive_key_file = settings.path("archive-key-file")?;
    extras.archive_interval = settings.parse("archive-interval", values::duration)?;
    extras.archive_retention = settings.parse("archive-retention", values::duration)?;
    Ok(())
}

fn backups(settings: &Settings, node: &mut node::Settings) -> Result {
    node.backup_dir = settings.path("backup-dir")?;
    let given = ["backup-interval", "backup-keep"].into_iter().find(|name| settings.is_set(name));
    if let Some(name) = given.filter(|_| node.backup_dir.is_none()) {
        return Err(settings.error(name, "it needs --backup-dir"));
    }
    node.backup_interval =
        settings.parse("backup-interval", values::backup_interval)?.unwrap_or(node.backup_interval);
    node.backup_keep = settings.parse("backup-keep", values::positive)?.unwrap_or(node.backup_keep);
    Ok(())
}

fn logging(settings: &Settings, node: &mut node::Settings) -> Result {
    let level = settings.parse("log-level", |level| match level.to_ascii_lowercase().as_str() {
        "debug" => Ok("info,quorate=debug"),
        "info" => Ok("info"),
        "warn" => Ok("warn"),
        // Notices about ignored settings and open ports are always logged.
        "error" | "dpanic" | "panic" | "fatal" => {
            Ok("error,quorate_coord_cli::serve=warn,quorate_coord_server::node=warn")
        }
        _ => Err(format!("expected debug, info, warn, error, panic or fatal, not {level:?}")),
    })?;
    let format = settings.parse("log-format", values::log_format)?;
    node.launch.log_filter = level;
    node.log_format = format.unwrap_or(node.log_format);
    Ok(())
}
