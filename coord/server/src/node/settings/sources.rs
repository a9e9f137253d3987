//! Collects the values of flags, variables and the file. A flag overrides a variable, which overrides the file.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    path::{Path, PathBuf},
};

use quorate_coord_api::support::input;

use super::{DEFAULT_PEER, Kind, Member, Setting, Settings, declare::Form, file};
use crate::{
    node::{
        Context as _, Error, Result,
        values::{is_pem, refuse_comment, unquote},
    },
    text_file,
};

/// Settings of which a stronger source's hides a weaker source's.
const ALTERNATIVES: [&str; 2] = ["listen_client", "listen_client_urls"];

/// The unparsed values of a node's settings. Add the sources from the weakest to the strongest.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    values: BTreeMap<&'static str, Value>,
    file: Option<PathBuf>,
    /// The file's `[[members]]`.
    members: Option<Vec<Member>>,
}

#[derive(Debug, Clone)]
pub(super) struct Value {
    pub(super) text: OsString,
    pub(super) source: Source,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Source {
    /// `place` names the file and the line.
    File {
        place: String,
    },
    Variable,
    Flag,
}

impl Source {
    /// Returns the name that `setting` has in this source.
    fn name(&self, setting: &Setting) -> String {
        match self {
            Self::File { .. } => format!("`{}`", setting.key()),
            Self::Variable => setting.variable(),
            Self::Flag => format!("--{}", setting.flag()),
        }
    }

    fn error(&self, message: String) -> Error {
        match self {
            Self::File { place } => Error::new(format_args!("{place}: {message}")),
            Self::Variable | Self::Flag => Error::usage(message),
        }
    }
}

impl Sources {
    /// Reads a configuration file.
    ///
    /// # Errors
    /// If the file is unreadable, or has an unknown key or an invalid value. The error names the line.
    pub fn from_file(path: &Path) -> Result<Self> {
        Self::from_text(path, &text_file::read(path).context(format_args!("can't read {}", path.display()))?)
    }

    fn from_text(path: &Path, text: &str) -> Result<Self> {
        let (values, members) = file::parse(path, text)?;
        let sources = Self { values, file: Some(path.to_owned()), members };
        // A value must be valid even while another source overrides it.
        Settings::parse(&sources)?;
        sources.extras()?;
        Ok(sources)
    }

    /// Parses arbitrary text as a file, and as the value of each flag.
    #[cfg(feature = "fuzz")]
    pub fn fuzz(text: &str) {
        drop(Self::from_text(Path::new("missing/node.toml"), text).and_then(|sources| sources.settings()));
        for setting in Setting::ALL {
            let mut sources = Self::default();
            sources.add_flag(setting.field, text);
            drop(Settings::parse(&sources));
            drop(sources.extras());
        }
    }

    /// Adds the environment variables that `lookup` finds.
    pub fn add_variables(&mut self, lookup: impl Fn(&str) -> Option<OsString>) {
        for setting in Setting::ALL {
            let Some(text) = lookup(&setting.variable()) else { continue };
            let text = text.to_str().map(input::trim).map_or_else(|| text.clone(), OsString::from);
            self.add(setting.field, Value { text, source: Source::Variable });
        }
    }

    /// Adds the flag of the setting `field`.
    pub fn add_flag(&mut self, field: &'static str, text: impl Into<OsString>) {
        self.add(field, Value { text: text.into(), source: Source::Flag });
    }

    fn add(&mut self, field: &'static str, value: Value) {
        if ALTERNATIVES.contains(&field) {
            self.values.retain(|other, it| !ALTERNATIVES.contains(other) || it.source == value.source);
        }
        self.values.insert(field, value);
    }

    /// Returns whether any source has the setting `field`.
    #[must_use]
    pub fn has(&self, field: &str) -> bool {
        self.values.contains_key(field)
    }

    /// Returns whether the file has `[[members]]`.
    #[must_use]
    pub const fn has_members(&self) -> bool {
        self.members.is_some()
    }

    /// Forgets the setting `field`.
    pub fn remove(&mut self, field: &str) {
        self.values.remove(field);
    }

    /// Parses the values. Call [`Settings::validate`] once the settings are complete.
    ///
    /// # Errors
    /// If a value is invalid, or a setting lacks one that it needs.
    pub fn settings(&self) -> Result<Settings> {
        let mut settings = Settings::parse(self)?;
        self.check_combinations()?;
        if !self.has("data") {
            return Err(
                self.in_file("a data directory is required: set --data <DIR>, QUORATE_DATA or `data`", 2)
            );
        }
        settings.launch.members = self.members(&settings)?;
        Ok(settings)
    }

    /// Returns the value of the setting `field`, or else its default.
    pub(super) fn parse<T>(&self, field: &str, form: &Form<T>) -> Result<Option<T>> {
        let setting = Setting::of(field);
        let working_dir = Path::new("");
        let Some(Value { text, source }) = self.values.get(field) else {
            return setting
                .default
                .map(|default| form.parse(working_dir, default.as_ref()).map_err(Error::new))
                .transpose();
        };
        let parsed = match source {
            Source::Variable if text.to_str().map(unquote) == Some("") => {
                Err("it is empty: give it a value, or unset it".to_owned())
            }
            // The parser of paths decides for itself, because a store may have such a name.
            Source::Variable if !matches!(form.kind, Kind::Path(_)) => {
                refuse_comment(&text.to_string_lossy()).and_then(|()| form.parse(working_dir, text))
            }
            Source::Variable | Source::Flag => form.parse(working_dir, text),
            Source::File { .. } => {
                form.parse(self.file.as_deref().and_then(Path::parent).unwrap_or(working_dir), text)
            }
        };
        parsed.map(Some).map_err(|why| {
            let error = source.error(match source {
                _ if is_pem(text) => format!("invalid value for {}: {why}", source.name(setting)),
                Source::File { .. } => format!("{why} (at {})", source.name(setting)),
                _ => format!("invalid value '{}' for {}: {why}", text.display(), source.name(setting)),
            });
            Error { exit_code: error.exit_code.min(setting.exit_code), ..error }
        })
    }

    fn check_combinations(&self) -> Result {
        for (field, Value { source, .. }) in &self.values {
            let setting = Setting::of(field);
            let name = source.name(setting);
            if let Some(missing) = setting.needs.iter().find(|needed| !self.has(needed)) {
                let missing = source.name(Setting::of(missing));
                return Err(source.error(format!("{name} needs {missing}: set that too, or remove {name}")));
            }
            if let Some((other, value)) = setting.excludes.iter().find_map(|it| self.values.get_key_value(it))
            {
                let other = value.source.name(Setting::of(other));
                return Err(source.error(format!("{name} cannot be used with {other}")));
            }
        }
        Ok(())
    }

    /// Returns the initial members of a node with an id.
    fn members(&self, settings: &Settings) -> Result<Vec<Member>> {
        let Some(id) = settings.id else {
            let why = "[[members]] needs `id`; without one, use `advertise` and `peers`";
            return self.members.as_ref().map_or(Ok(Vec::new()), |_| Err(self.in_file(why, 1)));
        };
        let mut members = match &self.members {
            Some(members) if settings.peer.is_empty() => members.clone(),
            None if settings.peer.is_empty() && matches!(self.values["id"].source, Source::File { .. }) => {
                let why = "missing field `members`: list each initial member, including this node, under [[members]]";
                return Err(self.in_file(why, 1));
            }
            _ => self.members_from_flags(id, settings),
        };
        for (id, url) in &settings.client_url {
            let member = members.iter_mut().find(|member| member.id == *id);
            let member =
                member.ok_or_else(|| Error::new(format!("--client-url {id}=…: no --peer has this id")))?;
            member.client = Some(url.clone());
        }
        Ok(members)
    }

    /// Returns the members of `--peer`, and this node as the file or its listener describes it.
    fn members_from_flags(&self, id: u64, settings: &Settings) -> Vec<Member> {
        let member = |(id, peer)| Member { id, peer, client: None };
        let mut all: Vec<Member> = settings.peer.iter().cloned().map(member).collect();
        if all.iter().all(|other| other.id != id) {
            let listed = self.members.iter().flatten().find(|own| own.id == id).cloned();
            all.push(
                listed.unwrap_or_else(|| {
                    member((id, settings.listen_peer.unwrap_or(DEFAULT_PEER).to_string()))
                }),
            );
        }
        all.sort_by_key(|member| member.id);
        all
    }

    /// Returns an error that names the file. Without one, it has `exit_code`.
    fn in_file(&self, why: &str, exit_code: u8) -> Error {
        match &self.file {
            Some(file) => Error::new(format_args!("{}: {why}", file.display())),
            None => Error { exit_code, ..Error::new(why) },
        }
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self::parse(&Sources::default()).expect("the defaults are valid")
    }
}
