//! `quorate etcd`: runs a node from etcd's flags, variables or configuration file.
//!
//! [`settings`] collects the values of the [`flags`]. The other modules translate them into the same
//! [`Plan`] that `quorate serve` runs.

mod clients;
mod file;
mod flags;
mod help;
mod peers;
mod settings;
#[cfg(test)]
mod tests;

use std::{env, ffi::OsString, path::Path};

use clap::{Args as _, FromArgMatches as _};

use self::settings::{Settings, Variables};
use super::{
    Failure, Result,
    admin::schedule::BackupArgs,
    client::print,
    node::{
        config::{self, Compaction},
        logs::LogFormat,
        plan::{Mode, Plan},
    },
    values,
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

    /// Returns the plan, or `None` after printing the help or the version.
    ///
    /// # Errors
    /// If a setting is invalid or refused.
    pub(crate) fn plan(self) -> Result<Option<Plan>> {
        let words: Result<Vec<String>, _> = self.words.into_iter().map(OsString::into_string).collect();
        let words = words.map_err(|word| Failure::usage(format!("{} is not UTF-8", word.display())))?;
        match Settings::from_words(&words)? {
            None => print(format!("Usage: etcd [FLAG]...\n\n{}", help::help()).as_bytes()).map(|()| None),
            Some(settings) if settings.is_true("version") => print(help::version().as_bytes()).map(|()| None),
            Some(settings) => plan(settings, &variables()?).map(Some),
        }
    }
}

fn variables() -> Result<Variables> {
    let mut variables = Variables::new();
    for (name, value) in env::vars_os() {
        let name = name.to_string_lossy().into_owned();
        if name.starts_with("ETCD_") && value.to_str().is_none() {
            return Err(Failure::new(format!("{name} is not UTF-8")));
        }
        variables.insert(name, value.to_string_lossy().into_owned());
    }
    Ok(variables)
}

fn plan(command_line: Settings, variables: &Variables) -> Result<Plan> {
    let mut settings = command_line.complete(variables)?;
    let name = settings.text("name").unwrap_or("default").to_owned();
    let data = settings.text("data-dir").map_or_else(|| format!("{name}.etcd"), str::to_owned);
    let peering = peers::peering(&mut settings, &name, Path::new(&data), variables)?;
    let mut plan = Plan::new(data.into(), Mode::Automatic(peering));
    plan.name = Some(name);
    plan.metrics.enabled = true;
    plan.timing.election_timeout = settings.milliseconds("election-timeout")?;
    plan.timing.heartbeat_interval = settings.milliseconds("heartbeat-interval")?;
    for flag in ["experimental-max-learners", "max-learners"] {
        plan.max_learners = settings.number(flag)?.unwrap_or(plan.max_learners);
    }
    clients::apply(&mut settings, &mut plan)?;
    storage(&settings, &mut plan)?;
    plan.backups = backups(&settings)?;
    logging(&settings, &mut plan)?;
    plan.notices = settings.notices;
    plan.validate()?;
    Ok(plan)
}

fn storage(settings: &Settings, plan: &mut Plan) -> Result {
    // In etcd, a count of 0 selects the default.
    let count = |name| settings.number::<u64>(name).map(|count| count.filter(|count| *count > 0));
    plan.snapshots.entries = count("snapshot-count")?.unwrap_or(plan.snapshots.entries);
    for name in ["experimental-snapshot-catchup-entries", "snapshot-catchup-entries"] {
        plan.snapshots.keep_entries = count(name)?.unwrap_or(plan.snapshots.keep_entries);
    }
    plan.quota_backend_bytes = settings.number("quota-backend-bytes")?.unwrap_or(0);
    let retention = settings.text("auto-compaction-retention");
    let retention = retention.filter(|text| !values::duration(text).is_ok_and(|time| time.is_zero()));
    plan.auto_compaction = Some(Compaction {
        mode: settings.text("auto-compaction-mode").map_or_else(config::periodic, str::to_owned),
        retention: retention.unwrap_or("0").to_owned(),
    });
    Ok(())
}

/// Parses the backup flags as `quorate serve` does.
fn backups(settings: &Settings) -> Result<Option<BackupArgs>> {
    let names = ["backup-dir", "backup-interval", "backup-keep"];
    let Some(given) = names.into_iter().find(|name| settings.is_set(name)) else { return Ok(None) };
    if given != "backup-dir" {
        return Err(settings.error(given, "it needs --backup-dir"));
    }
    let words = names.into_iter().filter_map(|name| Some(format!("--{name}={}", settings.text(name)?)));
    let matches =
        BackupArgs::augment_args(clap::Command::new("etcd").no_binary_name(true)).try_get_matches_from(words);
    matches.and_then(|matches| BackupArgs::from_arg_matches(&matches)).map(Some).map_err(|error| {
        Failure::new(error.to_string().trim_start_matches("error: ").lines().next().unwrap_or_default())
    })
}

fn logging(settings: &Settings, plan: &mut Plan) -> Result {
    let level = settings.parse("log-level", |level| match level.to_ascii_lowercase().as_str() {
        "debug" => Ok("info,quorate=debug"),
        "info" => Ok("info"),
        "warn" => Ok("warn"),
        // Notices about ignored settings and open ports are always logged.
        "error" | "dpanic" | "panic" | "fatal" => Ok("error,quorate_coord_cli::node=warn"),
        _ => Err(format!("expected debug, info, warn, error, panic or fatal, not {level:?}")),
    })?;
    let format = settings.parse("log-format", |format| match format {
        "console" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        _ => Err(format!("expected console or json, not {format:?}")),
    })?;
    plan.logs.filter = level.unwrap_or(plan.logs.filter);
    plan.logs.format = format.unwrap_or_default();
    Ok(())
}
