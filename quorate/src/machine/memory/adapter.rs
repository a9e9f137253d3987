//! The [`Adapter`] of a [`Service`].

use bytes::Bytes;
use quorate_core::Entry;
use quorate_core::LogId;

use super::{Machine, snapshot};
use crate::{
    app::Service,
    apply::{
        Adapter, Context, Executor, Failure, Parts, Reading, Recoder, Replicate, Sealed, Settings, SinksRef,
        Switch, Trial, Typed,
    },
    codec::{
        self, CodecError,
        envelope::Envelope,
        names::{self, Application},
    },
    env::Kind,
    error::{Error, Result},
    problem::catch,
    upgrade::dry_run,
};

impl<A: Service> Sealed for A {}

impl<A: Service> Typed for A {}

impl<A: Service> Replicate for A {
    type Command = <A as Service>::Command;
    type Reply = <A as Service>::Reply;
    type State = A;
    type Event = <A as Service>::Event;
    type Machine = Machine<A>;
    type PrivateAdapter = MemoryAdapter;
}

#[derive(Debug)]
pub struct MemoryAdapter;

impl<A: Service> Adapter<A> for MemoryAdapter {
    const KIND: Kind = Kind::Memory { uses_context: A::USES_CONTEXT };
    const VERSION: u32 = A::VERSION;

    fn required_version(command: &A::Command) -> u32 {
        A::required_version(command)
    }

    fn frees_space(command: &A::Command) -> bool {
        A::frees_space(command)
    }

    fn encode_for_trial(command: &A::Command) -> Option<Bytes> {
        codec::encode_command(command).ok()
    }

    fn begin_trial(machine: &Machine<A>, entry: Entry) -> Option<Trial> {
        // A clone of the executor tells no node of its steps.
        let (mut app, mut executor) = (machine.app.clone(), machine.executor.clone());

        let compare = move || {
            let before = snapshot::size(&app, &executor.timing)?;
            executor.execute::<A>(&mut app, &entry, false);
            let after = snapshot::size(&app, &executor.timing)?;
            executor.error.is_none().then(|| after.cmp(&before))
        };
        Some(Box::new(|| catch(compare).ok().flatten()))
    }

    fn encode(command: A::Command) -> Result<Bytes> {
        codec::encode_command(&command).map_err(Error::Encode)
    }

    fn decode(reply: Bytes) -> Result<A::Reply> {
        codec::decode(&reply).map_err(|error| Error::Reply(error.to_string()))
    }

    fn names() -> Application {
        Application::of::<A::Command, A>()
    }

    fn variant_of(command: &A::Command) -> Option<String> {
        names::leading_variants(command)
    }

    const RECODER: Option<Recoder> = Some(Recoder::of::<A::Command>());

    fn begin_read<R>(machine: &Machine<A>, read: impl FnOnce(&A) -> R) -> Reading<R> {
        Reading::Done(read(&machine.app))
    }

    type Target = A;

    fn apply(state: &mut A, command: A::Command, cx: &mut Context<A>) -> Result<A::Reply, Failure> {
        Ok(state.apply(command, cx))
    }

    fn migrate(state: &mut A, version: u32, cx: &mut Context<A>) -> Result<(), Failure> {
        state.migrate(version, cx);
        Ok(())
    }

    fn inspect(state: &A, look: impl FnOnce(&A, &dyn Fn() -> Option<u64>)) -> Result<(), String> {
        look(state, &|| state.state_hash());
        Ok(())
    }

    fn switch_version(machine: &mut Machine<A>, switch: Switch) {
        machine.forget_copies();
        machine.executor.migrate::<A>(&mut machine.app, switch, None);
    }

    fn dry_run(machine: &Machine<A>, switch: Switch, twice: bool) -> Result<(), String> {
        let mut copy = machine.app.clone();
        dry_run::migrate::<A>(&machine.executor, &mut copy, switch.clone())?;

        // Unlike a clone, a decoded copy has hash maps with other orders.
        if twice
            && let Ok(bytes) = codec::encode(&machine.app)
            && let Ok(second) = codec::decode(&bytes)
            && let Err(why) = dry_run::repeat::<A>(&machine.executor, second, switch, &copy)
        {
            return Err(why);
        }

        snapshot::read_back(&copy)
            .map_err(|error| format!("the migrated state would not survive a restart: {error}"))?;
        Ok(())
    }

    fn check_timers(machine: &Machine<A>, checks_values: bool) -> Result<(), String> {
        dry_run::check_timers::<A>(&machine.executor.timing, checks_values)
    }

    fn reset_clock(machine: &mut Machine<A>, entry: LogId, envelope: Envelope) {
        machine.forget_copies();
        machine.executor.reset_clock::<A>(entry, envelope);
    }

    fn sinks(machine: &Machine<A>) -> Option<SinksRef<'_, A>> {
        machine.executor.sinks().map(SinksRef)
    }

    fn configure(machine: &mut Machine<A>, settings: Settings) {
        machine.executor.configure(settings);
        machine.repeats = settings.repeats;
    }

    fn export(machine: &Machine<A>) -> Result<Bytes, CodecError> {
        snapshot::read_back(&machine.app).map(|(bytes, _)| bytes)
    }

    fn arbitrary_field(machine: &Machine<A>) -> Option<String> {
        snapshot::arbitrary_field(&machine.app)
    }

    fn is_cheap_to_hash(machine: &Machine<A>) -> bool {
        machine.second.was_fresh
    }

    fn parts(machine: &Machine<A>) -> Option<Parts<&Executor, &A>> {
        Some(Parts { executor: &machine.executor, target: &machine.app })
    }

    fn parts_mut(machine: &mut Machine<A>) -> Option<Parts<&mut Executor, &mut A>> {
        machine.forget_copies();
        Some(Parts { executor: &mut machine.executor, target: &mut machine.app })
    }
}
