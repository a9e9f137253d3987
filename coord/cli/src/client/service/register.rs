//! `service register`: keeps an instance registered while it is healthy and its command runs.

use std::{ffi::OsString, future::pending, process::ExitStatus, time::Duration};

use quorate_coord_client::{
    Client, Error,
    discovery::{Change, Discovery, Instance, Registration},
};
use rustix::process::Signal;
use tokio::{
    process::Command,
    sync::watch,
    time::{sleep, timeout},
};

use super::{check::CheckArgs, line};
use crate::{
    Failure, Result,
    client::{
        child::{self, Signals, Supervised},
        output, seconds,
    },
    escape::escape,
};

const DETAILS: &str = "\
Runs until it is interrupted or the command exits, then deregisters the instance and
exits with the command's exit code. Prints UP and DOWN as `quorate service watch` does.
One failed check deregisters the instance, and one that passes registers it again.
While the cluster is unreachable, the command keeps running and registration is retried.

SIGINT, SIGTERM and SIGHUP deregister the instance first, and then go to the command's
process group. If this process is killed, the command is stopped too.";

/// How long the command has between SIGTERM and SIGKILL if this process must stop it.
const GRACE: Duration = Duration::from_secs(10);

/// How long a signal is held back from the command while the instance is being deregistered.
const SIGNAL_DELAY: Duration = Duration::from_secs(1);

/// The delay between failed attempts to register.
const RETRY: Duration = Duration::from_millis(500);

/// The arguments of `quorate service register`.
#[derive(Debug, clap::Args)]
#[command(after_help = DETAILS)]
pub(super) struct Register {
    /// Service name: lowercase letters, digits, hyphens and underscores
    service: String,
    /// Address at which clients reach the instance
    #[arg(long, value_name = "HOST:PORT")]
    address: String,
    /// Instance id, unique within the service [default: the address]
    #[arg(long)]
    id: Option<String>,
    /// Tag, in the same form as a service name; may be repeated
    #[arg(long = "tag", value_name = "TAG", value_delimiter = ',')]
    tags: Vec<String>,
    /// How long the instance stays registered if this process is killed; at least 2 is used
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = seconds)]
    ttl: Duration,
    #[command(flatten)]
    check: CheckArgs,
    /// Command to run; the instance is registered only while it runs
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl Register {
    pub(super) async fn run(&self, client: &Client, discovery: &Discovery, json: bool) -> Result {
        let instance = self.instance().map_err(|error| Failure::usage(error.to_string()))?;
        let mut signals = Signals::take()?;
        let service = self
            .command
            .split_first()
            .map(|(program, args)| Supervised::spawn(Command::new(program).args(args), true, GRACE));
        let mut service = service.transpose()?;
        let (healthy, health) = watch::channel(false);
        let registrar = Registrar { discovery, instance, ttl: self.ttl, json };
        // Leaving this drops the registration, which deregisters the instance in the background.
        let end = tokio::select! {
            never = self.check.monitor(&healthy) => match never {},
            failure = registrar.run(health) => End::Failed(failure),
            signal = signals.next() => End::Signal(signal),
            status = exit_of(&mut service) => End::Exited(status.and_then(child::ended)),
        };
        let ended = match (end, service) {
            (End::Exited(ended), _) => ended,
            (End::Signal(_), None) => Ok(()),
            (End::Signal(signal), Some(service)) => {
                let _unreachable = timeout(SIGNAL_DELAY, client.settled()).await;
                service.interrupt(signal, &mut signals).await
            }
            (End::Failed(failure), None) => Err(failure),
            (End::Failed(failure), Some(service)) => {
                service.stop().await;
                Err(failure)
            }
        };
        tokio::select! {
            () = client.settled() => {}
            _ = signals.next() => {}
        }
        ended
    }

    fn instance(&self) -> Result<Instance, Error> {
        let mut instance = Instance::new(&self.service, &self.address)?;
        if let Some(id) = &self.id {
            instance = instance.with_id(id)?;
        }
        self.tags.iter().try_fold(instance, |instance, tag| instance.with_tag(tag))
    }
}

enum End {
    Exited(Result),
    Signal(Signal),
    Failed(Failure),
}

/// Registers and deregisters an instance as its health changes.
struct Registrar<'a> {
    discovery: &'a Discovery,
    instance: Instance,
    ttl: Duration,
    json: bool,
}

impl Registrar<'_> {
    /// Returns only if the first registration is rejected. A later rejection must not stop a working service.
    async fn run(&self, mut health: watch::Receiver<bool>) -> Failure {
        let mut is_first = true;
        loop {
            until(&mut health, true).await;
            let mut registration = tokio::select! {
                registered = self.register(is_first) => match registered {
                    Ok(registration) => registration,
                    Err(error) => return error.into(),
                },
                () = until(&mut health, false) => continue,
            };
            is_first = false;
            self.print(Change::Up);
            loop {
                tokio::select! {
                    state = registration.changed() => match state {
                        Ok(()) => self.print(Change::Up),
                        Err(error) => warn_retrying(&error),
                    },
                    () = until(&mut health, false) => break,
                }
            }
            if let Err(error) = registration.deregister().await {
                eprintln!("warning: the instance stays until its TTL expires: {}", escape(error.to_string()));
            }
            self.print(Change::Down);
        }
    }

    async fn register(&self, is_first: bool) -> Result<Registration, Error> {
        let mut reported = None;
        loop {
            let error = match self.discovery.register(&self.instance, self.ttl).await {
                Ok(registration) => return Ok(registration),
                Err(error) => error,
            };
            let is_rejected = matches!(error, Error::Refused { .. } | Error::Configuration(_));
            if is_first && is_rejected && !error.is_lease_not_found() {
                return Err(error);
            }
            if reported.replace(error.clone()).as_ref() != Some(&error) {
                warn_retrying(&error);
            }
            sleep(RETRY).await;
        }
    }

    fn print(&self, change: fn(Instance) -> Change) {
        // A full or closed stdout must not stop the service.
        let _unwritten = output::print(line(&change(self.instance.clone()), self.json).as_bytes());
    }
}

async fn until(health: &mut watch::Receiver<bool>, wanted: bool) {
    // The sender outlives the registrar.
    let _open = health.wait_for(|healthy| *healthy == wanted).await.is_ok();
}

fn warn_retrying(error: &Error) {
    let why = if *error == Error::Lost { "its lease was not renewed".to_owned() } else { error.to_string() };
    eprintln!("warning: the instance may not be registered: {}; retrying", escape(why));
}

impl Supervised {
    /// Forwards this and each later signal until the command exits.
    async fn interrupt(mut self, mut signal: Signal, signals: &mut Signals) -> Result {
        loop {
            self.send(signal);
            signal = tokio::select! {
                status = self.wait() => return child::ended(status?),
                signal = signals.next() => signal,
            };
        }
    }

    async fn stop(mut self) {
        self.send(Signal::TERM);
        let _late = timeout(GRACE, self.wait()).await;
        self.send(Signal::KILL);
    }
}

async fn exit_of(service: &mut Option<Supervised>) -> Result<ExitStatus> {
    match service {
        Some(service) => service.wait().await,
        None => pending().await,
    }
}
