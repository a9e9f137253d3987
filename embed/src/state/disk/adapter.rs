//! The [`Adapter`] of an [`Engine`].

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use quorate_core::{LogId, StateError};
use tokio::sync::oneshot;

use super::{
    DiskMachine,
    dir::{EngineDir, Opened, Rejected},
};
use crate::{
    error::{Error, Result},
    format::{
        self, Formats,
        envelope::Envelope,
        names::{self, Names, Variant},
    },
    state::{
        Context, Engine, OnDisk, Replicate, Typed,
        adapter::{Adapter, Failure, Kind, Reading, SinksRef, Switch},
        rehearsal,
        replicate::Sealed,
    },
};

impl<E> Sealed for OnDisk<E> {}

impl<E: Engine> Typed for OnDisk<E> {}

impl<E: Engine> Replicate for OnDisk<E> {
    type Command = E::Command;
    type Reply = E::Reply;
    type State = E::View;
    type Event = E::Event;
    type Machine = DiskMachine<E>;
    type PrivateAdapter = DiskAdapter;
}

/// It exports no initial state, because every replica begins with an empty database.
#[derive(Debug)]
pub struct DiskAdapter;

impl<E: Engine> Adapter<OnDisk<E>> for DiskAdapter {
    const KIND: Kind = Kind::Disk { uses_context: E::USES_CONTEXT };
    const VERSION: u32 = E::VERSION;

    fn required_version(command: &E::Command) -> u32 {
        E::required_version(command)
    }

    fn encode(command: E::Command, formats: Formats) -> Result<Bytes> {
        format::encode_command(&command, formats).map_err(Error::Encode)
    }

    fn decode(reply: Bytes) -> Result<E::Reply> {
        if let Some(refusal) = format::refusal_in(&reply) {
            return Err(Error::Encode(refusal));
        }
        format::decode(&reply).map_err(|error| Error::Reply(error.to_string()))
    }

    fn names() -> Names {
        Names::of::<E::Command, ()>()
    }

    fn variant_of(command: &E::Command) -> Option<String> {
        names::leading_variants(command)
    }

    fn has_variant(command: &E::Command, variant: &Variant) -> bool {
        variant.is_in(command)
    }

    fn begin_read<R: Send + 'static>(
        machine: &DiskMachine<E>,
        read: impl FnOnce(&E::View) -> R + Send + 'static,
    ) -> Reading<R> {
        let Opened { engine, dir, .. } = &machine.opened;
        let Some(view) = engine.detach() else { return Reading::Done(read(engine.view())) };

        let dir = dir.clone();
        Reading::Running(Box::pin(async move {
            let permit = dir.readers.clone().acquire_owned().await;
            let (sender, result) = oneshot::channel();
            dir.files.clone().spawn(Box::new(move || {
                let result = run_read::<E, R>(&dir, &view, read);
                let _cancelled = sender.send(result);
                drop(permit);
            }));
            result
                .await
                .unwrap_or_else(|_| Err(Error::Unavailable("the node's runtime was shut down".into())))
        }))
    }

    type Target = Opened<E>;

    fn apply(
        opened: &mut Opened<E>,
        command: E::Command,
        cx: &mut Context<OnDisk<E>>,
    ) -> Result<E::Reply, Failure> {
        opened.engine.apply(command, cx).map_err(|error| step_failure(&opened.dir, &error))
    }

    fn migrate(opened: &mut Opened<E>, version: u32, cx: &mut Context<OnDisk<E>>) -> Result<(), Failure> {
        opened.engine.migrate(version, cx).map_err(|error| step_failure(&opened.dir, &error))
    }

    fn roll_back(opened: &mut Opened<E>) -> Result<bool, Failure> {
        opened.engine.roll_back().map_err(|error| step_failure(&opened.dir, &error))
    }

    fn inspect(opened: &Opened<E>, look: impl FnOnce(&E::View, Option<u64>)) -> Result<(), String> {
        let Opened { engine, dir, .. } = opened;
        let looked = E::run_read(engine.view(), |view| look(view, Some(engine.state_hash())));
        looked.map_err(|error| dir.fail(&error).to_string())
    }

    fn switch_version(machine: &mut DiskMachine<E>, switch: Switch) {
        machine.is_dirty = true;
        machine.executor.migrate::<OnDisk<E>>(&mut machine.opened, switch);
    }

    fn rehearse(machine: &DiskMachine<E>, switch: Switch, twice: bool) -> Result<(), String> {
        let Some(mut copy) = machine.opened.scratch() else {
            return rehearsal::check_timers::<OnDisk<E>>(&machine.executor.timeline, true);
        };
        rehearsal::migrate::<OnDisk<E>>(&machine.executor, &mut copy, switch.clone())?;

        let second = twice.then(|| machine.opened.scratch()).flatten();
        second
            .map_or(Ok(()), |second| rehearsal::repeat::<OnDisk<E>>(&machine.executor, second, switch, &copy))
    }

    fn check_timers(machine: &DiskMachine<E>) -> Result<(), String> {
        rehearsal::check_timers::<OnDisk<E>>(&machine.executor.timeline, false)
    }

    fn reset_clock(machine: &mut DiskMachine<E>, entry: LogId, envelope: Envelope) {
        machine.is_dirty = true;
        machine.executor.reset_clock::<OnDisk<E>>(entry, envelope);
    }

    fn sinks(machine: &DiskMachine<E>) -> Option<SinksRef<'_, OnDisk<E>>> {
        machine.executor.sinks().map(SinksRef)
    }

    fn configure(machine: &mut DiskMachine<E>, _: Formats, version: u32, _: bool) {
        machine.executor.version = version;
    }
}

fn run_read<E: Engine, R>(
    dir: &EngineDir,
    view: &E::View,
    read: impl FnOnce(&E::View) -> R,
) -> Result<R, Error> {
    let result = catch_unwind(AssertUnwindSafe(|| E::run_read(view, read))).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied());
        Error::Refused(format!("the read panicked: {}", text.unwrap_or("no message")))
    });
    result?.map_err(|error| match error.downcast_ref() {
        Some(Rejected::Closed) => Error::Unavailable(error.to_string()),
        Some(_) => Error::Refused(error.to_string()),
        None => dir.fail(&error).into(),
    })
}

fn step_failure(dir: &EngineDir, error: &StateError) -> Failure {
    match error.downcast_ref() {
        Some(Rejected::Encode(why)) => Failure::Refused(why.clone()),
        _ => Failure::Fatal(dir.fail(error).to_string()),
    }
}
