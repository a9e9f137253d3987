//! Keeps the last commands with the rows that they replaced, so that a start can apply them again (decision 57).
//!
//! A state in memory finds a release that has changed `apply` without a new version when it replays its log. Tables
//! replay hardly any log, so without this, such a release would spread through a quiet cluster.

use std::{collections::VecDeque, mem};

use prost::Message as _;
use quorate_core::{Index, StateError};

use super::{
    TableService, Tables, Tx, View,
    index::readable_name,
    layer::{Change, Raw},
    row::{self, hash_of},
    store::{MAX_RECENT_BYTES, MAX_RECENT_STEPS},
    tx::Rules,
    view::misfit,
};
use crate::{
    app::Damaged,
    apply::{Context, StepContext},
    codec::{
        self, printable,
        values::{altered_value, moved_value},
    },
    error::Stopped,
    machine::Rejected,
    problem::catch,
};

/// The rows that a command has replaced, in order, unless there are too many to keep.
#[derive(Default)]
pub(super) struct Replaced {
    rows: Vec<Change>,
    bytes: usize,
}

impl Replaced {
    pub(super) fn push(&mut self, change: impl FnOnce() -> Change) {
        if self.bytes <= MAX_RECENT_BYTES {
            let (key, row) = change();
            self.bytes += key.len() + row.as_ref().map_or(0, |row| row.len());
            self.rows.push((key, row));
        }
    }
}

/// A command or a timer that has run.
pub(super) struct Step {
    pub(super) command: Vec<u8>,
    pub(super) context: StepContext,
    pub(super) is_legacy: bool,
    pub(super) replaced: Replaced,
}

impl Step {
    const fn bytes(&self) -> usize {
        self.command.len() + self.replaced.bytes
    }

    fn encode(self) -> Vec<u8> {
        let Self { command, context, is_legacy, replaced } = self;

        let to_stored =
            |(key, row): Change| StoredChange { key: key.to_vec(), row: row.map(|row| row.to_vec()) };
        let replaced = replaced.rows.into_iter().map(to_stored).collect();
        StoredStep { command, context, ignores_defaults: !is_legacy, replaced }.encode_to_vec()
    }
}

#[derive(prost::Message)]
struct StoredStep {
    #[prost(bytes = "vec", tag = "1")]
    command: Vec<u8>,
    #[prost(message, required, tag = "2")]
    context: StepContext,
    #[prost(bool, tag = "3")]
    ignores_defaults: bool,
    #[prost(message, repeated, tag = "4")]
    replaced: Vec<StoredChange>,
}

#[derive(prost::Message)]
struct StoredChange {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", optional, tag = "2")]
    row: Option<Vec<u8>>,
}

/// The last steps since a checkpoint began.
#[derive(Default)]
pub(super) struct Recent {
    steps: VecDeque<Step>,
    bytes: usize,
    /// Something that is not among the steps has changed the rows since that checkpoint.
    pub(super) has_gap: bool,
}

impl Recent {
    pub(super) fn push(&mut self, step: Step) {
        self.bytes += step.bytes();
        self.steps.push_back(step);

        while self.steps.len() > MAX_RECENT_STEPS || self.bytes > MAX_RECENT_BYTES {
            let oldest = self.steps.pop_front();
            self.bytes -= oldest.map_or(0, |step| step.bytes());
            self.has_gap = true;
        }
    }

    /// Forgets all steps so far, including those in the file.
    pub(super) fn forget(&mut self) {
        *self = Self { has_gap: true, ..Self::default() };
    }

    pub(super) fn take(&mut self) -> Self {
        mem::take(self)
    }

    pub(super) fn into_encoded(self) -> impl Iterator<Item = Vec<u8>> {
        self.steps.into_iter().map(Step::encode)
    }
}

/// Takes back the steps in the file of `current`, applies them again, and checks that they have the same result.
///
/// # Errors
/// A [`Stopped`] if they do not, or any error of the file.
pub(super) fn replay<S: TableService>(current: &View) -> Result<(), StateError> {
    let Some(stored) = &current.stored else { return Ok(()) };
    let decode = |bytes: Vec<u8>| StoredStep::decode(&bytes[..]).map_err(|error| Damaged(error.to_string()));
    let steps = stored.recent()?.into_iter().map(decode).collect::<Result<Vec<_>, _>>()?;

    let mut expected = View::on(stored.clone());
    expected.declared = current.declared;

    // Take the steps back in memory, the last one first.
    let mut tx = Tx::over(expected.copy(), Rules::default());
    tx.view.is_cancelled.clone_from(&current.is_cancelled);
    for StoredChange { key, row } in steps.iter().flat_map(|step| &step.replaced).rev() {
        tx.write(key[..].into(), row.as_deref().map(Raw::from))?;
    }

    for step in &steps {
        apply_again::<S>(&mut tx, step)?;
    }

    // A table that the steps have created was empty meanwhile, and has taken any types.
    if let Some((name, why)) = expected.summary.first_misfit(&tx.summary) {
        return Err(misfit(format_args!("the table `{}` has other types: {why}", readable_name(name))));
    }

    if let Some(last) = steps.last()
        && tx.summary.hash != expected.summary.hash
    {
        let part = difference(&tx, &expected)?;
        return Err(changed(last, part));
    }
    check_encodings(&tx, &expected)
}

/// Checks that no row with the same hash is encoded as another type, which the previous release could not read.
fn check_encodings(replayed: &View, expected: &View) -> Result<(), StateError> {
    for (key, row) in replayed.layers.iter().flat_map(|layer| &layer.rows) {
        let Some((new, old)) = row.as_ref().zip(expected.row(key)?).filter(|(new, old)| new[..] != old[..])
        else {
            continue;
        };

        if let Some(path) = altered_value(row::encoded_value(&old), row::encoded_value(new)) {
            let why = format!("{} would be stored as another type. Keep its type", codec::subject(&path));
            return Err(expected.misfit_row(key, &why));
        }
    }
    Ok(())
}

fn apply_again<S: TableService>(tx: &mut Tx, step: &StoredStep) -> Result<(), StateError> {
    let incompatible = |why: String| {
        let why = format!("the command at index {} has been applied, but now {why}", step.context.index);
        StateError::from(Stopped::Incompatible { why })
    };

    let mut cx = Context::<Tables<S>>::of_step(&step.context);
    let _in_step = step.context.floor.unwrap_or_default().enter();
    let timers_before = cx.timing.hash();
    tx.view.version = Some(cx.version());
    tx.rules.is_legacy = !step.ignores_defaults;

    let decoded =
        catch(|| codec::decode(&step.command)).map_err(|panic| incompatible(format!("it {panic}")))?;
    let command = decoded.map_err(|error| incompatible(format!("it cannot be decoded ({error})")))?;

    let caught = catch(|| tx.run(|tx| S::apply(tx, command, &mut cx)));
    let result = caught.map_err(|panic| incompatible(format!("it {panic}")))?;
    let is_kept = match result {
        Ok(reply) => reply.is_ok(),
        Err(error) => match error.downcast_ref() {
            // A cancelled check or an error of the file says nothing about the release.
            Some(Rejected::Closed) | None => return Err(error),
            Some(_) => return Err(incompatible(error.to_string())),
        },
    };

    let timers_change = if is_kept { cx.timing.hash().wrapping_sub(timers_before) } else { 0 };
    if timers_change != step.context.timers_change {
        return Err(changed(step, Some("a timer".into())));
    }
    Ok(())
}

fn changed(step: &StoredStep, part: Option<String>) -> StateError {
    Stopped::StateChanged { index: Some(Index(step.context.index)), part }.into()
}

/// Names a row that `replayed` has changed, and that differs from the `expected` one.
fn difference(replayed: &View, expected: &View) -> Result<Option<String>, StateError> {
    for (key, row) in replayed.layers.iter().flat_map(|layer| &layer.rows) {
        let stored = expected.row(key)?;
        if hash_of(row.as_deref()) == hash_of(stored.as_deref()) {
            continue;
        }

        let view_with_row = if stored.is_some() { expected } else { replayed };
        let name = view_with_row.summary.describe_row(key);

        let path = row.as_ref().zip(stored).and_then(|(new, old)| {
            let new = row::encoded_value(new);
            let old = row::encoded_value(&old);
            moved_value(old, new).or_else(|| moved_value(new, old))
        });
        let field = match path {
            Some(path) if !path.is_empty() => format!("`{path}` in "),
            Some(_) | None => String::new(),
        };
        return Ok(Some(printable(format_args!("{field}the row {name}"))));
    }
    Ok(None)
}
