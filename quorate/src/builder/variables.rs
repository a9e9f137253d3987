//! [`Builder::from_env`]: the settings in `QUORATE_*` variables.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    env,
    ffi::OsString,
    num::NonZeroU64,
    path::PathBuf,
    time::Duration,
};

use tracing::warn;

use super::{Builder, builder};
use crate::{
    archive,
    error::{Error, Result},
    formation::address::Address,
    once::KeyLimits,
    settings::{self, SECRET_VARIABLE, Trust, escape::escape, redact::redact},
};

const PREFIX: &str = "QUORATE_";

/// The server's variables for an identity or a file. A node that ignored them could form a cluster of its own.
const REFUSED: [&str; 4] = ["ID", "CLUSTER", "PEER", "CONFIG"];

/// In each pair, it is an error to set the first variable without the second.
const NEEDS: [(&str, &str); 15] = [
    ("PEERS", "ADVERTISE"),
    ("LISTEN_PEER", "ADVERTISE"),
    ("SECRET", "ADVERTISE"),
    ("SECRET_FILE", "ADVERTISE"),
    ("VOTERS", "ADVERTISE"),
    ("FORGET_AFTER", "ADVERTISE"),
    ("PEER_CA", "PEER_CERT"),
    ("PEER_CERT", "PEER_KEY"),
    ("PEER_KEY", "PEER_CA"),
    ("BACKUP_INTERVAL", "BACKUP_DIR"),
    ("BACKUP_KEEP", "BACKUP_DIR"),
    ("ARCHIVE_KEY", "ARCHIVE"),
    ("ARCHIVE_KEY_FILE", "ARCHIVE"),
    ("ARCHIVE_INTERVAL", "ARCHIVE"),
    ("ARCHIVE_RETENTION", "ARCHIVE"),
];

impl Builder {
    /// Returns a builder with the settings in the environment. The variables and their values are those of `quorate serve`.
    /// Methods that you call on the result override them.
    ///
    /// | `QUORATE_` and | Sets |
    /// | --- | --- |
    /// | `DATA` | The [directory](crate::builder()). It is required |
    /// | `ADVERTISE`, `PEERS`, `LISTEN_PEER` | [`advertise`](Builder::advertise), [`peers`](Builder::peers), [`listen`](Builder::listen) |
    /// | `SECRET` or `SECRET_FILE` | [`secret`](Builder::secret) |
    /// | `PEER_CA`, `PEER_CERT` and `PEER_KEY` | [`credentials`](Builder::credentials), from PEM files |
    /// | `NAME`, `PRIORITY`, `MAX_LEARNERS`, `VOTERS`, `FORGET_AFTER`, `ELECTION_TIMEOUT`, `JOIN_ONLY`, `RESTORE`, `RESUME` | The settings with these names |
    /// | `BACKUP_DIR`, `BACKUP_INTERVAL`, `BACKUP_KEEP` | [`backups`](Builder::backups); by default every hour, and 24 |
    /// | `ARCHIVE`, `ARCHIVE_KEY` or `ARCHIVE_KEY_FILE`, `ARCHIVE_INTERVAL`, `ARCHIVE_RETENTION` | [`archive`](Builder::archive), with the feature `archive` |
    /// | `HEARTBEAT_INTERVAL`, `SNAPSHOT_ENTRIES`, `SNAPSHOT_BYTES`, `SNAPSHOT_KEEP`, `SNAPSHOT_RATE` | The runtime's [`config`](Builder::config) |
    ///
    /// The server does not have these:
    ///
    /// | `QUORATE_` and | Sets |
    /// | --- | --- |
    /// | `SWITCH_MANUALLY`, `PROPOSE_TIMEOUT` | The settings with these names |
    /// | `IDEMPOTENCY_LIFETIME`, `IDEMPOTENCY_KEYS` | [`remember_keys`](Builder::remember_keys) |
    ///
    /// A time looks like `500ms` or `1h30m`, a size like `64MiB`, and a switch is `true` or `false`. The running node
    /// reads the files of the secret or the certificates again when they change. It logs other `QUORATE_*` variables, so
    /// install your `tracing` subscriber first.
    ///
    /// # Errors
    /// [`Error::Config`], which names the variable, if a value is invalid or empty, if a variable lacks one that it needs,
    /// or if a name is nearly one of these or begins with the same word.
    pub fn from_env() -> Result<Self> {
        let variables = Variables::of(env::vars_os());
        variables.builder().map_err(|why| Error::Config(escape(redact(&why))))
    }
}

/// The variables whose names start with [`PREFIX`], keyed by the rest of the name.
struct Variables {
    values: BTreeMap<String, OsString>,
    /// The names that have been looked up.
    known: RefCell<BTreeSet<&'static str>>,
}

impl Variables {
    fn of(all: impl Iterator<Item = (OsString, OsString)>) -> Self {
        let values =
            all.filter_map(|(name, value)| Some((name.to_str()?.strip_prefix(PREFIX)?.to_owned(), value)));
        Self { values: values.collect(), known: RefCell::new(BTreeSet::from(["SKIP"])) }
    }

    fn builder(&self) -> Result<Builder, String> {
        let dir = self.path("DATA")?;
        let mut builder = builder(dir.clone().unwrap_or_default());

        self.read_peers(&mut builder)?;
        self.read_timing(&mut builder)?;
        self.read_snapshots(&mut builder)?;
        self.read_operations(&mut builder)?;
        let trust = self.trust()?;
        let archive = self.archive()?;

        // A misspelled name explains a missing one, so it is reported first.
        self.check_unknown()?;
        for (name, needed) in NEEDS {
            if self.has(name) && !self.has(needed) {
                return Err(format!(
                    "{PREFIX}{name} needs {PREFIX}{needed}: set that too, or remove {PREFIX}{name}"
                ));
            }
        }
        if dir.is_none() {
            return Err(format!("a data directory is required: set {PREFIX}DATA"));
        }

        if let Some(settings) = archive {
            builder.archive = Some(settings.open().map_err(|error| error.to_string())?);
        }
        if let Some(trust) = trust {
            builder = builder.credentials(trust.load()?);

            // The running node reads files again when they change. A variable cannot change.
            let is_from_files = !matches!(trust, Trust::SecretVariable);
            builder.trust = is_from_files.then_some(trust);
        }
        Ok(builder)
    }

    fn read_peers(&self, builder: &mut Builder) -> Result<(), String> {
        let address = |text: &str| Address::parse(text).map(|_| text.to_owned());
        let addresses = |text: &str| {
            let list = vec![text.to_owned()];
            if Address::parse_list(&list)?.is_empty() {
                return Err("the list is empty: give at least one HOST:PORT".to_owned());
            }
            Ok(list)
        };

        builder.name = self.value("NAME", |name| Ok(name.to_owned()))?;
        builder.advertise = self.value("ADVERTISE", address)?;
        builder.listen = self.value("LISTEN_PEER", settings::listen_address)?;
        builder.voters = self.value("VOTERS", settings::voters)?;
        builder.forget_after = self.value("FORGET_AFTER", settings::silence)?;

        self.update(&mut builder.peers, "PEERS", addresses)?;
        self.update(&mut builder.join_only, "JOIN_ONLY", settings::boolean)?;
        self.update(&mut builder.priority, "PRIORITY", settings::number)?;
        self.update(&mut builder.max_learners, "MAX_LEARNERS", settings::number)
    }

    fn read_timing(&self, builder: &mut Builder) -> Result<(), String> {
        builder.config.heartbeat_interval = self.value("HEARTBEAT_INTERVAL", settings::milliseconds)?;
        self.update(&mut builder.config.election_timeout, "ELECTION_TIMEOUT", settings::milliseconds)?;
        self.update(&mut builder.propose_timeout, "PROPOSE_TIMEOUT", settings::duration)?;

        let KeyLimits { lifetime, count } = &mut builder.keys;
        self.update(lifetime, "IDEMPOTENCY_LIFETIME", settings::duration)?;
        self.update(count, "IDEMPOTENCY_KEYS", settings::number)
    }

    fn read_snapshots(&self, builder: &mut Builder) -> Result<(), String> {
        let policy = &mut builder.config.snapshots;
        match self.value("SNAPSHOT_ENTRIES", settings::number)? {
            Some(0) => policy.automatic = false,
            Some(entries) => policy.entries = entries,
            None => {}
        }
        self.update(&mut policy.bytes, "SNAPSHOT_BYTES", settings::size)?;
        self.update(&mut policy.keep_entries, "SNAPSHOT_KEEP", settings::number)?;

        if let Some(rate) = self.value("SNAPSHOT_RATE", settings::size)?.map(NonZeroU64::new) {
            let limits = &mut builder.config.snapshot_limits;
            limits.take_rate = rate;
            limits.send_rate = rate;
            limits.receive_rate = rate;
        }
        Ok(())
    }

    fn read_operations(&self, builder: &mut Builder) -> Result<(), String> {
        let interval = self.value("BACKUP_INTERVAL", settings::backup_interval)?;
        let keep = self.value("BACKUP_KEEP", settings::positive)?;
        if let Some(dir) = self.path("BACKUP_DIR")? {
            let interval = interval.unwrap_or(Duration::from_secs(3600));
            *builder = builder.clone().backups(dir, interval, keep.unwrap_or(24));
        }

        builder.restore = self.path("RESTORE")?;
        builder.resume = self.value("RESUME", |id| settings::cluster_id(id).map(|_| id.to_owned()))?;
        self.update(&mut builder.switch_manually, "SWITCH_MANUALLY", settings::boolean)
    }

    fn archive(&self) -> Result<Option<archive::Settings>, String> {
        // The value is not used here. The lookup marks the name as known and refuses an empty value.
        self.raw("ARCHIVE_KEY")?;
        let key_file = self.path("ARCHIVE_KEY_FILE")?;
        let interval = self.value("ARCHIVE_INTERVAL", settings::duration)?;
        let retention = self.value("ARCHIVE_RETENTION", settings::duration)?;

        let location = self.value("ARCHIVE", |location| Ok(location.to_owned()))?;
        Ok(location.map(|location| archive::Settings { location, key_file, interval, retention }))
    }

    fn trust(&self) -> Result<Option<Trust>, String> {
        let files = [self.path("PEER_CA")?, self.path("PEER_CERT")?, self.path("PEER_KEY")?];
        let certificates = match files {
            [Some(ca), Some(cert), Some(key)] => Some(Trust::Certificates { ca, cert, key }),
            _ => None,
        };
        let file = self.path("SECRET_FILE")?.map(Trust::SecretFile);
        let variable = self.raw("SECRET")?.map(|_| Trust::SecretVariable);

        let mut given = [certificates, file, variable].into_iter().flatten();
        let trust = given.next();
        let has_another = given.next().is_some();
        if has_another {
            return Err(format!(
                "set only one of {SECRET_VARIABLE}, {PREFIX}SECRET_FILE and the certificates in {PREFIX}PEER_CA, \
                 {PREFIX}PEER_CERT and {PREFIX}PEER_KEY"
            ));
        }
        Ok(trust)
    }

    /// Refuses the variables that are probably mistakes, and logs the others that nothing has read.
    fn check_unknown(&self) -> Result<(), String> {
        let known = self.known.borrow();
        for name in self.values.keys().filter(|name| !known.contains(name.as_str())) {
            // Kubernetes sets such variables for each Service whose name starts with `quorate`.
            let is_from_kubernetes =
                name.split('_').any(|word| word == "PORT") || name.ends_with("SERVICE_HOST");
            if is_from_kubernetes {
                continue;
            }

            if let Some(meant) = closest(&name.to_uppercase(), &known) {
                return Err(format!(
                    "{PREFIX}{name} is not a setting: correct or unset it (the closest name is {PREFIX}{meant})"
                ));
            }
            if REFUSED.contains(&name.as_str()) {
                return Err(format!("{PREFIX}{name} is a setting of `quorate serve` alone: unset it"));
            }

            // If it was meant to list the peers, each node would form a cluster of its own.
            if self.has("ADVERTISE") && !self.has("PEERS") {
                return Err(format!(
                    "{PREFIX}{name} is not a setting, and {PREFIX}PEERS is missing: unset the first, or set the second"
                ));
            }

            // It may belong to a client, or to a later release that has been rolled back.
            warn!("the variable {PREFIX}{} is not a setting of this node", escape(name));
        }
        Ok(())
    }

    // ---- one variable ----

    fn has(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    fn raw(&self, name: &'static str) -> Result<Option<&OsString>, String> {
        self.known.borrow_mut().insert(name);
        let Some(value) = self.values.get(name) else { return Ok(None) };

        let is_empty = settings::trim(settings::unquote(&value.to_string_lossy())).is_empty();
        if is_empty {
            return Err(format!("{PREFIX}{name} is empty: give it a value, or unset it"));
        }
        Ok(Some(value))
    }

    fn path(&self, name: &'static str) -> Result<Option<PathBuf>, String> {
        let parse = |value| settings::path(value).map_err(|why| invalid(name, value, &why));
        self.raw(name)?.map(parse).transpose()
    }

    fn value<T>(
        &self,
        name: &'static str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, String> {
        let Some(value) = self.raw(name)? else { return Ok(None) };

        let parsed = value.to_str().ok_or_else(|| "it is not UTF-8".to_owned()).and_then(|text| {
            settings::refuse_comment(text)?;
            parse(settings::trim(settings::unquote(text)))
        });
        parsed.map(Some).map_err(|why| invalid(name, value, &why))
    }

    /// Replaces the default in `setting`, if the variable is set.
    fn update<T>(
        &self,
        setting: &mut T,
        name: &'static str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<(), String> {
        if let Some(value) = self.value(name, parse)? {
            *setting = value;
        }
        Ok(())
    }
}

/// Returns the setting that `name` misspells, or with which it shares its first word.
fn closest(name: &str, settings: &BTreeSet<&'static str>) -> Option<&'static str> {
    let distance = |setting: &&str| strsim::osa_distance(setting, name);
    let is_near = |setting: &&str| {
        // Allow one typo, and another for every ten characters.
        let is_misspelled = distance(setting) <= 1 + setting.len() / 10;
        let shares_first_word = setting.split('_').next() == name.split('_').next();
        is_misspelled || shares_first_word
    };
    settings.iter().copied().filter(is_near).min_by_key(distance)
}

fn invalid(name: &str, value: &OsString, why: &str) -> String {
    // PEM text may be a private key, so the error does not repeat it.
    if settings::is_pem(value) {
        format!("invalid value for {PREFIX}{name}: {why}")
    } else {
        format!("invalid value '{}' for {PREFIX}{name}: {why}", value.display())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads `NAME=VALUE` pairs that are separated by semicolons.
    fn read(pairs: &str) -> Result<Builder, String> {
        let pairs = pairs.split(';').map(|pair| pair.split_once('=').unwrap());
        Variables::of(pairs.map(|(name, value)| (format!("{PREFIX}{name}").into(), value.into()))).builder()
    }

    #[test]
    fn each_variable_sets_its_setting() {
        let found = read(
            "DATA=\"d\";NAME= ada ;ADVERTISE='a:1';PEERS=a:1, b:2;LISTEN_PEER=:7;VOTERS=3;FORGET_AFTER=1h;JOIN_ONLY=yes;\
             PRIORITY=4;MAX_LEARNERS=5;HEARTBEAT_INTERVAL=60;ELECTION_TIMEOUT=2s;PROPOSE_TIMEOUT=4s;\
             IDEMPOTENCY_LIFETIME=1d;IDEMPOTENCY_KEYS=9;SNAPSHOT_ENTRIES=10;SNAPSHOT_BYTES=1MiB;SNAPSHOT_KEEP=11;\
             SNAPSHOT_RATE=0;BACKUP_DIR=b;BACKUP_INTERVAL=10m;BACKUP_KEEP=12;RESTORE=r;SWITCH_MANUALLY=on;\
             BACKUP_SERVICE_HOST=10.0.0.1;ENDPOINTS=c:3",
        );

        let seconds = Duration::from_secs;
        let expected = builder("d")
            .name("ada")
            .advertise("a:1")
            .peers(["a:1, b:2"])
            .listen(([0, 0, 0, 0], 7).into())
            .voters(3)
            .forget_after(seconds(3600))
            .join_only(true)
            .priority(4)
            .max_learners(5)
            .election_timeout(seconds(2))
            .propose_timeout(seconds(4))
            .remember_keys(seconds(86_400), 9)
            .backups("b", seconds(600), 12)
            .restore("r")
            .switch_manually(true)
            .config(|config| {
                config.heartbeat_interval = Some(Duration::from_millis(60));
                config.snapshots.entries = 10;
                config.snapshots.bytes = 1 << 20;
                config.snapshots.keep_entries = 11;
                config.snapshot_limits.take_rate = None;
                config.snapshot_limits.send_rate = None;
                config.snapshot_limits.receive_rate = None;
            });
        assert_eq!(format!("{:?}", found.unwrap()), format!("{expected:?}"));
        assert_eq!(format!("{:?}", read("DATA=d").unwrap()), format!("{:?}", builder("d")));
    }

    #[test]
    fn an_error_names_its_variable() {
        for (pairs, expected) in [
            ("NAME=a", "set QUORATE_DATA"),
            ("DAT=d", "closest name is QUORATE_DATA"),
            ("DATA=d;ADVERTISE=a:1;PEER=b:2", "closest name is QUORATE_PEERS"),
            ("DATA=d;advertize=a:1", "closest name is QUORATE_ADVERTISE"),
            ("DATA=d;RESTORE_FILE=f", "closest name is QUORATE_RESTORE"),
            ("DATA=d;BACKUP_PATH=b", "closest name is QUORATE_BACKUP_"),
            ("DATA=d;JOIN=a:1", "closest name is QUORATE_JOIN_ONLY"),
            (
                "DATA=d;ADVERTISE=a:1;NODES=b:2",
                "QUORATE_NODES is not a setting, and QUORATE_PEERS is missing",
            ),
            ("DATA=d;SECRET=s", "QUORATE_SECRET needs QUORATE_ADVERTISE"),
            ("DATA=d;CONFIG=node.toml", "QUORATE_CONFIG is a setting of `quorate serve`"),
            ("DATA=\"\"", "QUORATE_DATA is empty"),
            ("DATA=d;PEERS=a:1", "QUORATE_PEERS needs QUORATE_ADVERTISE"),
            ("DATA=d;ADVERTISE=a:1;PEERS=,", "for QUORATE_PEERS: the list is empty"),
            ("DATA=d;ADVERTISE=a", "'a' for QUORATE_ADVERTISE"),
            ("DATA=d;BACKUP_KEEP=3", "QUORATE_BACKUP_KEEP needs QUORATE_BACKUP_DIR"),
            ("DATA=d;BACKUP_DIR=b;BACKUP_INTERVAL=5M", "M is ambiguous"),
            ("DATA=d;PRIORITY=1 # high", "ends in a comment"),
            ("DATA=d;PEER_CA=ca.pem", "QUORATE_PEER_CA needs QUORATE_PEER_CERT"),
            ("DATA=d;ADVERTISE=a:1;SECRET=s;SECRET_FILE=f", "set only one of"),
            ("DATA=d;ADVERTISE=a:1;SECRET_FILE=absent", "can't read absent"),
        ] {
            let error = read(pairs).unwrap_err();
            assert!(error.contains(expected), "{pairs}: {error}");
        }
    }
}
