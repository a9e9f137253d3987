//! The [`Adapter`] of an [`Engine`].

use bytes::Bytes;
use quorate_core::{LogId, StateError};
use quorate_runtime_tokio::BoxFuture;

use super::{
    DiskMachine,
    dir::{EngineDir, Opened, Rejected},
};
use crate::{
    app::{Engine, OnDisk},
    apply::{
        Adapter, Check, Context, Executor, Failure, Parts, Reading, Recoder, Replicate, Sealed, Settings,
        SinksRef, Switch, Typed, Verdict,
    },
    codec::{
        self, Declined,
        envelope::Envelope,
        names::{self, Application},
    },
    env::Kind,
    error::{Error, Result},
    once::{KeyStore, Keys},
    upgrade::dry_run,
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

    fn frees_space(command: &E::Command) -> bool {
        E::frees_space(command)
    }

    fn encode(command: E::Command) -> Result<Bytes> {
        codec::encode_command(&command).map_err(Error::Encode)
    }

    fn decode(reply: Bytes) -> Result<E::Reply> {
        if let Some(refusal) = codec::refusal_in(&reply) {
            return Err(Error::Encode(refusal));
        }

        match Declined::in_reply(&reply) {
            Some(Declined::Conflict(what)) => Err(Error::Conflict(what)),
            Some(Declined::NoSpace) => Err(Error::NoSpace),
            None => codec::decode(&reply).map_err(|error| Error::Reply(error.to_string())),
        }
    }

    fn names() -> Application {
        Application::of::<E::Command, ()>()
    }

    fn variant_of(command: &E::Command) -> Option<String> {
        names::leading_variants(command)
    }

    const RECODER: Option<Recoder> = Some(Recoder::of::<E::Command>());

    fn begin_read<R: Send + 'static>(
        machine: &DiskMachine<E>,
        read: impl FnOnce(&E::View) -> R + Send + 'static,
    ) -> Reading<R> {
        let engine = &machine.opened.engine;
        match engine.detach() {
            Some(view) => Reading::Running(machine.read_detached(view, read)),
            None => Reading::Done(read(engine.view())),
        }
    }

    type Target = Opened<E>;

    fn begin_step(opened: &mut Opened<E>, command: &[u8], is_timer: bool) {
        if let Some(managed) = opened.engine.managed_mut() {
            managed.begin_step(command, is_timer);
        }
    }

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

    fn with_keys<T>(
        opened: &mut Opened<E>,
        in_memory: &mut Keys,
        work: impl FnOnce(&mut dyn KeyStore) -> Result<T, StateError>,
    ) -> Result<T, String> {
        let keys: &mut dyn KeyStore = match opened.engine.managed_mut() {
            Some(managed) => managed.keys(),
            None => in_memory,
        };
        work(keys).map_err(|error| opened.dir.fail(&error).to_string())
    }

    fn inspect(
        opened: &Opened<E>,
        look: impl FnOnce(&E::View, &dyn Fn() -> Option<u64>),
    ) -> Result<(), String> {
        let Opened { engine, dir, .. } = opened;
        let result = E::run_read(engine.view(), |view| look(view, &|| Some(engine.state_hash())));

        match result {
            Ok(()) => Ok(()),
            Err(error) if error.is::<Rejected>() => Err(error.to_string()),
            Err(error) => Err(dir.fail(&error).to_string()),
        }
    }

    fn switch_version(machine: &mut DiskMachine<E>, switch: Switch) {
        machine.is_dirty = true;
        machine.executor.migrate::<OnDisk<E>>(&mut machine.opened, switch, None);
    }

    fn dry_run(machine: &DiskMachine<E>, switch: Switch, twice: bool) -> Result<(), String> {
        // Without a copy to migrate, only the timers can be checked.
        let Some(mut copy) = machine.opened.scratch() else {
            return dry_run::check_timers::<OnDisk<E>>(&machine.executor.timing, true);
        };
        dry_run::migrate::<OnDisk<E>>(&machine.executor, &mut copy, switch.clone())?;

        if twice && let Some(second) = machine.opened.scratch() {
            dry_run::repeat::<OnDisk<E>>(&machine.executor, second, switch, &copy)?;
        }
        Ok(())
    }

    fn is_cheap_to_hash(_: &DiskMachine<E>) -> bool {
        true
    }

    fn check_timers(machine: &DiskMachine<E>, checks_values: bool) -> Result<(), String> {
        dry_run::check_timers::<OnDisk<E>>(&machine.executor.timing, checks_values)
    }

    fn check_release(
        machine: &DiskMachine<E>,
        check: Check,
        switch: Option<Switch>,
    ) -> Option<BoxFuture<Verdict>> {
        machine.check_release(check, switch)
    }

    fn maintenance(machine: &DiskMachine<E>, is_space_low: bool) -> Option<BoxFuture<()>> {
        machine.maintenance(is_space_low)
    }

    fn reset_clock(machine: &mut DiskMachine<E>, entry: LogId, envelope: Envelope) {
        machine.is_dirty = true;
        machine.executor.reset_clock::<OnDisk<E>>(entry, envelope);
    }

    fn sinks(machine: &DiskMachine<E>) -> Option<SinksRef<'_, OnDisk<E>>> {
        machine.executor.sinks().map(SinksRef)
    }

    fn rebuild_indexes(machine: &mut DiskMachine<E>) -> Result<(), StateError> {
        machine.opened.engine.managed_mut().map_or(Ok(()), super::Managed::rebuild_indexes)
    }

    fn configure(machine: &mut DiskMachine<E>, settings: Settings) {
        machine.executor.configure(settings);
        if let Some(managed) = machine.opened.engine.managed_mut() {
            managed.configure(settings);
        }
    }

    fn parts(machine: &DiskMachine<E>) -> Option<Parts<&Executor, &Opened<E>>> {
        Some(Parts { executor: &machine.executor, target: &machine.opened })
    }

    fn parts_mut(machine: &mut DiskMachine<E>) -> Option<Parts<&mut Executor, &mut Opened<E>>> {
        machine.is_dirty = true;
        Some(Parts { executor: &mut machine.executor, target: &mut machine.opened })
    }
}

fn step_failure(dir: &EngineDir, error: &StateError) -> Failure {
    match error.downcast_ref() {
        Some(Rejected::Encode(why)) => Failure::Refused(why.clone()),
        Some(Rejected::Declined(declined)) => Failure::Declined(declined.clone()),
        // That is a bug in the release, and another one may succeed.
        Some(Rejected::Misfit(why)) => Failure::Failed(format!("has failed, because {why}")),
        _ => Failure::Fatal(dir.fail(error).to_string()),
    }
}
