//! [`Plan`]: how a damaged directory becomes a sound one, with as much of its data as is intact.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use quorate_core::{EntryKind, Index, LogId, Membership, NodeId, Run, Snapshot, StateError};
use quorate_storage_redb::{Beginning, Identity, Remains};

use super::copy::Copy;
use crate::{
    env::{
        StateDir,
        backup_file::is_application,
        state_dir::{Contents, DAMAGED, STATE, Subdirectory, TABLES, UNFINISHED, has_state, kept_paths},
    },
    machine::checkpoint_position,
    replica::{Control, is_own_entry},
    tables::{Salvage, verify_file},
};

/// The choice of a snapshot or of the tables, and of the entries after that.
#[derive(Debug)]
pub(super) struct Plan {
    /// The damage that was found first.
    damage: String,
    pub(super) identity: Identity,
    pub(super) is_application: bool,
    choice: Choice,
    /// The last entry that the directory is known to have had.
    known: Index,
    /// Whether it may have had later ones.
    is_end_lost: bool,
}

#[derive(Debug)]
struct Choice {
    beginning: Beginning,
    state: State,
    last: LogId,
    /// Whether there is a command, and whether it is an application's.
    is_application: Option<bool>,
}

/// What becomes of the state on disk.
#[derive(Debug)]
enum State {
    Kept,
    /// It follows from the snapshot and the log.
    Removed,
    /// The intact rows of the tables in this directory are copied. These are lost.
    Copied(PathBuf, Vec<String>),
}

impl Plan {
    /// Fails if `dir` has nothing to go on from.
    pub(super) fn of(dir: &Path, damage: String) -> Result<Self, StateError> {
        let remains = Remains::of(dir)?;
        let tables = find_tables(dir);
        let node = remains.identity.or(tables.as_ref().map(|it| it.identity)).map_or(NodeId(1), |it| it.node);
        let alone = Membership::of_voters([node]);

        // Of those that reach equally far, the last one is chosen.
        let mut choices = Vec::new();
        let mut add =
            |beginning, state| Choice::new(&remains, beginning, state).map(|choice| choices.push(choice));
        if let Some(Tables { path, at, losses: Some(losses), .. }) = &tables {
            add(
                Beginning::Marker(Snapshot { last: *at, membership: alone.clone() }),
                State::Copied(path.clone(), losses.clone()),
            )?;
        }
        add(
            Beginning::Nothing(remains.first_membership.clone().unwrap_or_else(|| alone.clone())),
            State::Removed,
        )?;

        // Only its own code can read the database of an engine.
        let has_engine = !dir.join(STATE).join(TABLES).exists() && has_state(dir, Contents::Database);
        for (snapshot, is_marker) in &remains.snapshots {
            if !is_marker {
                add(Beginning::Snapshot(snapshot.clone()), State::Removed)?;
            } else if has_engine {
                add(Beginning::Marker(snapshot.clone()), State::Kept)?;
            }
        }
        if let Some(Tables { at, losses: None, .. }) = &tables {
            add(Beginning::Marker(Snapshot { last: *at, membership: alone }), State::Kept)?;
        }

        let usable = choices.into_iter().filter(|choice| choice.is_application.is_some());
        let choice =
            usable.max_by_key(|choice| choice.last.index).ok_or("nothing intact is left to go on from")?;

        // The tables accept only a store of the cluster that has written them.
        let of_tables =
            tables.as_ref().filter(|_| !matches!(choice.state, State::Removed)).map(|it| it.identity);
        let identity = of_tables.or(remains.identity).unwrap_or(Identity { cluster: 1, node });
        let known = tables.map_or(remains.last, |it| it.at.index.max(remains.last));
        Ok(Self {
            damage,
            identity,
            is_application: choice.is_application == Some(true),
            choice,
            known,
            is_end_lost: !remains.has_watermark,
        })
    }

    pub(super) const fn last_entry(&self) -> LogId {
        self.choice.last
    }

    /// Builds a sound store and state in `dir`, from its `copy`.
    pub(super) fn carry_out(&self, dir: &Path, copy: &Copy) -> Result<(), StateError> {
        let Choice { beginning, state, last, .. } = &self.choice;
        copy.remove_store()?;

        let mut instead = None;
        match state {
            // The tables have passed every check, whatever the node has found before.
            State::Kept => _ = std::fs::remove_file(dir.join(STATE).join(DAMAGED)),
            // The subdirectory of a state in memory is the application's own.
            State::Removed
                if !copy.path.join(STATE).join(TABLES).exists()
                    && !dir.join(STATE).join(DAMAGED).exists() => {}
            State::Removed => copy.remove_state()?,
            State::Copied(path, _) => {
                let source = if *path == dir.join(STATE) { copy.path.join(STATE) } else { path.clone() };
                copy.remove_state()?;

                let target: Arc<dyn StateDir> = Arc::new(Subdirectory::offline(dir, Contents::Tables));
                let _lock = target.lock()?;
                Salvage::open(&source)?.write_to(&target)?;
                instead =
                    Run::commands(last.term, last.index.next(), &[Bytes::from(Control::RebuildIndexes(()))]);
            }
        }
        Ok(Remains::of(&copy.path)?.rebuild(dir, self.identity, beginning, instead)?)
    }
}

impl Choice {
    fn new(remains: &Remains, beginning: Beginning, state: State) -> Result<Self, StateError> {
        let mut is_application = match &beginning {
            Beginning::Nothing(_) => None,
            Beginning::Snapshot(snapshot) => Some(is_application(&mut remains.snapshot(snapshot.last)?)),
            Beginning::Marker(_) => Some(true),
        };

        // Later commands would have other results on tables that lack rows.
        let last = if matches!(state, State::Copied(..)) {
            beginning.last()
        } else {
            remains.log_after(beginning.last(), &mut |run| {
                let first = run.entries().find(|entry| entry.kind == EntryKind::Command);
                is_application = is_application.or(first.map(|entry| is_own_entry(&entry.payload)));
                Ok(())
            })?
        };
        Ok(Self { beginning, state, last, is_application })
    }
}

/// Tables whose checkpoint can be read.
struct Tables {
    path: PathBuf,
    identity: Identity,
    at: LogId,
    /// `None` if they are intact, and where they belong.
    losses: Option<Vec<String>>,
}

/// A start moves damaged tables aside, before it finds that no peer has others.
fn find_tables(dir: &Path) -> Option<Tables> {
    let state = dir.join(STATE);
    let is_finished = |path: &PathBuf| path.join(TABLES).exists() && !path.join(UNFINISHED).exists();
    let path = [state.clone()].into_iter().chain(kept_paths(dir)).find(is_finished)?;

    let is_intact = path == state && verify_file(&path).is_ok();
    let salvage = Salvage::open(&path).ok()?;
    let (identity, at) = checkpoint_position(&salvage.checkpoint).ok()?;
    let losses = if is_intact { None } else { Some(salvage.losses().ok()?) };
    Some(Tables { path, identity, at, losses })
}

/// Says what is kept and what is lost, in several lines.
impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Choice { beginning, state, last, .. } = &self.choice;
        writeln!(f, "The directory is damaged: {}.", self.damage)?;

        let base = beginning.last().index;
        let source = match beginning {
            Beginning::Nothing(_) => "the log".to_owned(),
            Beginning::Snapshot(_) => format!("the snapshot at index {base}"),
            Beginning::Marker(_) => format!("the state on disk at index {base}"),
        };
        writeln!(f, "The recovery goes on from {source}, and keeps the entries up to index {}.", last.index)?;

        if let State::Copied(_, losses) = state {
            losses.iter().try_for_each(|rows| writeln!(f, "WARNING: {rows} are lost."))?;
            writeln!(f, "The indexes of the tables in `TABLES` are built again at the next start.")?;
        }
        if self.known > last.index {
            writeln!(
                f,
                "WARNING: the entries from index {} to at least {} are lost.",
                last.index.next(),
                self.known
            )?;
        } else if self.is_end_lost {
            writeln!(
                f,
                "WARNING: the end of the log is gone, so this node's writes after index {} are lost.",
                last.index
            )?;
        }
        Ok(())
    }
}
