//! The schedule file format: JSON Lines with a header, then one operation per line. Lines may be deleted by
//! hand.

use std::io::{self, BufRead, Write};

use serde::{Deserialize, Serialize};

use super::Schedule;
use crate::{
    Options, Violation,
    cluster::{Setup, op::Timed},
    workload::custom::Custom,
};

pub(super) const FORMAT: &str = "quorate-sim schedule";
pub(super) const VERSION: u32 = 1;

/// The first line.
#[derive(Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) format: String,
    pub(super) version: u32,
    pub(super) options: Options,
    pub(super) violation: Option<Broke>,
    pub(super) digest: String,
    pub(super) setup: Setup,
    pub(super) operations: usize,
}

/// Parsed before the header, to distinguish an unknown version from corruption.
#[derive(Deserialize)]
struct Version {
    format: String,
    version: u32,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Broke {
    invariant: String,
    at: u64,
    what: String,
}

impl Broke {
    pub(super) fn of(violation: &Violation) -> Self {
        let Violation { invariant, at, what, .. } = violation;
        Self { invariant: (*invariant).to_owned(), at: *at, what: what.clone() }
    }

    fn violation(self, seed: u64) -> Violation {
        let Self { invariant, at, what } = self;
        Violation { invariant: crate::check::violation::name_of(&invariant), seed, at, what }
    }
}

/// An error from reading a schedule file.
#[derive(Debug, thiserror::Error)]
pub enum ScheduleError {
    /// An I/O error.
    #[error("cannot read the schedule: {0}")]
    Io(#[from] io::Error),
    /// The file is not a schedule.
    #[error("not a quorate-sim schedule: the first line is not a schedule header")]
    NoSchedule,
    /// The file has an unsupported format version.
    #[error(
        "unsupported schedule format version {found} (expected {VERSION}): use the release that wrote it"
    )]
    Version {
        /// The version in the file.
        found: u32,
    },
    /// A line cannot be parsed.
    #[error("cannot parse line {line} of the schedule: {why}")]
    Line {
        /// The line number, starting at 1.
        line: usize,
        /// The parse error.
        why: serde_json::Error,
    },
    /// The header is inconsistent.
    #[error("invalid schedule header: {0}")]
    Setup(String),
}

impl Schedule {
    /// Writes the schedule as JSON Lines.
    ///
    /// # Errors
    /// Fails if writing to `to` fails.
    pub fn write(&self, mut to: impl Write) -> io::Result<()> {
        serde_json::to_writer(&mut to, &self.header())?;
        to.write_all(b"\n")?;
        for op in &self.ops {
            serde_json::to_writer(&mut to, op)?;
            to.write_all(b"\n")?;
        }
        to.flush()
    }

    /// Reads a schedule, ignoring empty lines and lines that start with `#`.
    ///
    /// # Errors
    /// Fails if the input cannot be read, is not a schedule, has another format version, or is malformed.
    pub fn read(from: impl BufRead) -> Result<Self, ScheduleError> {
        let mut lines = from.lines().enumerate();
        let mut next = || -> Result<Option<(usize, String)>, ScheduleError> {
            for (at, line) in lines.by_ref() {
                let line = line?;
                if !line.trim().is_empty() && !line.starts_with('#') {
                    return Ok(Some((at + 1, line)));
                }
            }
            Ok(None)
        };
        let (line, text) = next()?.ok_or(ScheduleError::NoSchedule)?;
        let version: Version = serde_json::from_str(&text).map_err(|_| ScheduleError::NoSchedule)?;
        if version.format != FORMAT {
            return Err(ScheduleError::NoSchedule);
        }
        if version.version != VERSION {
            return Err(ScheduleError::Version { found: version.version });
        }
        let header: Header = serde_json::from_str(&text).map_err(|why| ScheduleError::Line { line, why })?;
        check(&header.setup)?;
        let mut ops = Vec::new();
        while let Some((line, text)) = next()? {
            let op: Timed = serde_json::from_str(&text).map_err(|why| ScheduleError::Line { line, why })?;
            ops.push(op);
        }
        let digest = u64::from_str_radix(&header.digest, 16).map_err(|_| {
            ScheduleError::Setup(format!("digest {:?} is not a hexadecimal number", header.digest))
        })?;
        let violation = header.violation.map(|broke| broke.violation(header.options.seed));
        // Rerunning the seed must not add an origin, races or a driver to a run that was recorded without them.
        let undriven = !header.setup.driven;
        let basic = header.setup.origin.is_none() && !header.setup.races && undriven;
        let custom = Custom { basic, undriven, ..Custom::default() };
        Ok(Self { options: header.options, setup: header.setup, violation, digest, ops, custom })
    }
}

fn check(setup: &Setup) -> Result<(), ScheduleError> {
    let fail = |what: String| Err(ScheduleError::Setup(what));
    if setup.nodes == 0 || setup.slots < setup.nodes || setup.slots > 1000 {
        return fail(format!("{} nodes in {} slots", setup.nodes, setup.slots));
    }
    if let Some(id) = setup.membership.members().iter().find(|id| id.0 as usize > setup.slots) {
        return fail(format!("node {id} is a member, but there are only {} slots", setup.slots));
    }
    let in_range = |number: u64| (1..1 << 48).contains(&number);
    if let Some(origin) = setup.origin.filter(|id| !in_range(id.term.0) || !in_range(id.index.0)) {
        return fail(format!(
            "the origin is {origin}, but its term and index must be positive and below 2^48"
        ));
    }
    setup.config.validate().or_else(|why| fail(why.to_string()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::engine::plan::Plan;

    /// Reads a schedule without operations for a seed that draws an origin and races, after editing its setup.
    fn read(edit: impl Fn(&mut Value)) -> Result<Schedule, ScheduleError> {
        let (options, custom) = (Options::new(12), Custom::default());
        let setup = Plan::draw(&options, &custom).0.setup;
        assert!(setup.origin.is_some() && setup.races);
        let schedule = Schedule { options, setup, violation: None, digest: 0, ops: Vec::new(), custom };
        let mut header = serde_json::to_value(schedule.header()).unwrap();
        edit(&mut header["setup"]);
        Schedule::read(header.to_string().as_bytes())
    }

    #[test]
    fn a_seed_is_rerun_with_an_origin_and_races_only_if_the_file_has_them() {
        for keep in [true, false] {
            let schedule = read(|setup| {
                setup
                    .as_object_mut()
                    .unwrap()
                    .retain(|key, _| keep || !["origin", "races", "driven"].contains(&key.as_str()));
            });
            let schedule = schedule.unwrap().with_custom(&Custom::default());
            assert_eq!(schedule.setup.origin.is_some(), keep);
            assert_eq!(Plan::draw(&schedule.options, &schedule.custom).0.setup, schedule.setup);
        }
    }

    #[test]
    fn an_origin_out_of_range_is_refused() {
        for (term, index) in [(0, 1), (1, 0), (u64::MAX, 1), (1, u64::MAX)] {
            let schedule = read(|setup| setup["origin"] = json!({ "term": term, "index": index }));
            assert!(matches!(schedule, Err(ScheduleError::Setup(_))), "{term} {index}: {schedule:?}");
        }
    }
}
