//! Measures what the checks of results cost: on a sole voter, and while the members run different builds.

use std::{
    fs::{self, OpenOptions},
    io::Write as _,
    path::{Path, PathBuf},
};

use anyhow::Result;
use quorate::App;
use serde::{Deserialize, Serialize};

use super::{
    Api, Args, Members, Step, one,
    overhead::{Contender, race},
    panics::{Command, Rows},
};

/// Has no hash, and therefore no second execution and no record.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct UnhashedRows(Rows);

impl App for UnhashedRows {
    type Command = Command;
    type Reply = ();

    fn apply(&mut self, command: Command) {
        self.0.apply(command);
    }

    fn state_hash(&self) -> Option<u64> {
        None
    }
}

pub(super) fn run(args: &Args, dir: &Path) -> Result<()> {
    let pairs = [
        [("sole voter, no hash", Api::UnhashedRows, Members::One), ("sole voter", Api::Rows, Members::One)],
        [("one build", Api::Rows, Members::Three), ("two builds", Api::Rows, Members::ThreeWithTwoBuilds)],
        [
            ("tables, one build", Api::Tables, Members::Three),
            ("tables, two builds", Api::Tables, Members::ThreeWithTwoBuilds),
        ],
    ];

    for pair in pairs {
        let mut contenders = Vec::new();
        for (name, api, members) in pair {
            let mut contender = Contender::start_with(name, api, members, dir)?;
            one::<()>(&mut contender.parts, contender.leader, Step::Fill { items: 1000 })?;
            contenders.push(contender);
        }
        race(args, contenders)?;
    }
    Ok(())
}

/// Writes a copy of this program into `dir` that has another checksum.
pub(super) fn another_build(dir: &Path) -> Result<PathBuf> {
    let copy = dir.join("embedded");
    fs::copy(std::env::current_exe()?, &copy)?;
    OpenOptions::new().append(true).open(&copy)?.write_all(&[0])?;
    Ok(copy)
}
