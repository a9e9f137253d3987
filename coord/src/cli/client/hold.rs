//! `lock` and `elect`: something is done by one at a time.

use std::{ffi::OsString, os::unix::ffi::OsStringExt as _, time::Duration};

use quorate_coord::client::{Claim, Client, Error, Lock};
use rustix::process::Signal;
use serde_json::json;
use tokio::{process::Command, time::timeout};

use super::{
    Common,
    child::{self, Signals, Target},
    guard::Guard,
    output::{self, kv_json},
    seconds,
};
use crate::cli::{Failure, Result, escape::escape, failure::Context as _};

const LOCK: &str = "\
Waits for the lock, runs the command while it is held, and ends with the command's
exit code. Without a command it prints the key and the fencing token, and holds the
lock until it is ended (Ctrl-C, SIGTERM).

The command has QUORATE_FENCING_TOKEN in its environment, a number that is larger
for whoever holds the lock later, and QUORATE_FENCING_KEY, the key that exists as long
as it is held. When the cluster can't be reached in time the command gets SIGTERM,
and SIGKILL before anybody else can have the lock; then the exit code is 4. Both go to
all processes that it started, unless with --foreground. If the cluster id changes, as
after a restore, the lock is lost at once.

Examples:
  quorate lock backup -- pg_dump -f db.sql app
  quorate lock backup --wait 0 -- ./backup       not at all if somebody else does it
  quorate lock deploy --ttl 60 --grace 20 -- ./deploy
  quorate lock setup --foreground -- bash        a command that needs the terminal";

const ELECT: &str = "\
Waits until it is elected, and then is as `quorate lock`: an election is a lock whose
holder says something, VALUE, to those who ask.

Examples:
  quorate elect primary $(hostname) -- ./serve --primary
  quorate elect primary --listen                 who leads, now and whenever it changes
  quorate elect primary --listen --once --json | jq -r .value";

/// `quorate lock`.
#[derive(Debug, clap::Args)]
#[command(after_help = LOCK)]
pub(crate) struct LockCommand {
    /// The lock's name
    name: OsString,
    #[command(flatten)]
    hold: Hold,
    #[command(flatten)]
    common: Common,
    /// What to run while it is held
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// `quorate elect`.
#[derive(Debug, clap::Args)]
#[command(after_help = ELECT)]
pub(crate) struct ElectCommand {
    /// The election's name
    name: OsString,
    /// What to say as leader
    #[arg(default_value = "", hide_default_value = true)]
    value: OsString,
    /// Don't stand for it: show who leads, now and whenever that changes
    #[arg(short, long, conflicts_with_all = ["value", "command", "ttl", "wait", "grace", "foreground"])]
    listen: bool,
    /// With --listen: end when somebody leads, and was shown
    #[arg(long, requires = "listen")]
    once: bool,
    #[command(flatten)]
    hold: Hold,
    #[command(flatten)]
    common: Common,
    /// What to run while leading
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// How something is held.
#[derive(Debug, Clone, Copy, clap::Args)]
struct Hold {
    /// Others wait so long after the holder was last heard of
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = seconds)]
    ttl: Duration,
    /// Give up waiting for it after so long; 0: don't wait [default: wait for as long as it takes]
    #[arg(long, value_name = "SECONDS", value_parser = seconds_or_none)]
    wait: Option<Duration>,
    /// How long the command has to stop in an orderly way when it may be lost [default: a quarter of --ttl]
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    grace: Option<Duration>,
    /// Let the command use the terminal; processes that it starts are not stopped with it
    #[arg(long)]
    foreground: bool,
}

fn seconds_or_none(text: &str) -> Result<Duration, String> {
    if matches!(crate::input::trim(text), "0" | "0s") { Ok(Duration::ZERO) } else { seconds(text) }
}

impl LockCommand {
    /// Waits, holds, releases.
    pub(crate) async fn run(self) -> Result {
        let Self { name, hold, common, command } = self;
        hold.run(&common, Claim::new(name.into_vec()), &command).await
    }
}

impl ElectCommand {
    /// The same; or shows who leads.
    pub(crate) async fn run(self) -> Result {
        let Self { name, value, listen, once, hold, common, command } = self;
        if !listen {
            return hold.run(&common, Claim::new(name.into_vec()).value(value.into_vec()), &command).await;
        }
        let mut observer = common.client()?.observe(name.into_vec());
        loop {
            let leader = observer.next().await?;
            let mut text = Vec::new();
            if common.json {
                text.extend_from_slice(format!("{}\n", kv_json(&leader)).as_bytes());
            } else {
                output::write_kvs(&mut text, &[leader], output::Show::Both);
            }
            if !output::is_read(&text)? || once {
                return Ok(());
            }
        }
    }
}

impl Hold {
    async fn run(self, common: &Common, claim: Claim, command: &[OsString]) -> Result {
        let grace = self.grace.unwrap_or(self.ttl / 4);
        // It is renewed when a third of its time is over, and that must be tried more than once before the command is stopped.
        if grace > self.ttl / 5 * 2 {
            return Err(Failure::new("--grace must be at most two fifths of --ttl"));
        }
        let mut signals = Signals::take()?;
        let client = common.client()?;
        let won = tokio::select! {
            won = self.win(&client, claim.ttl(self.ttl)) => won,
            signal = signals.next() => Err(child::by(signal)),
        };
        let ended = match won {
            Ok(lock) => {
                let ended = match command.split_first() {
                    Some((program, args)) => {
                        let mut command = Command::new(program);
                        command.args(args);
                        self.command(command, &lock, grace, &mut signals).await
                    }
                    None => alone(&lock, common.json, &mut signals).await,
                };
                if let Err(error) = lock.release().await {
                    // What was done is done.
                    let (ttl, error) = (self.ttl.as_secs_f64(), escape(error.to_string()));
                    eprintln!(
                        "warning: it was not given back, and others have to wait {ttl} s for it: {error}"
                    );
                }
                ended
            }
            Err(failure) => Err(failure),
        };
        // A place in the queue that was given up is given back, too.
        client.settled().await;
        ended
    }

    async fn win(self, client: &Client, claim: Claim) -> Result<Lock> {
        let Some(wait) = self.wait else { return Ok(client.lock(claim).await?) };
        if !wait.is_zero()
            && let Ok(won) = timeout(wait, client.lock(claim.clone())).await
        {
            return Ok(won?);
        }
        // Whoever has waited in vain asks once more: perhaps nobody has it, and the cluster can't be reached.
        client.try_lock(claim).await?.ok_or_else(|| Failure::not_held("somebody else has it"))
    }

    /// Runs the command for as long as the lock is held.
    async fn command(
        self,
        mut command: Command,
        lock: &Lock,
        grace: Duration,
        signals: &mut Signals,
    ) -> Result {
        command
            .env("QUORATE_FENCING_TOKEN", lock.token().to_string())
            .env("QUORATE_FENCING_KEY", OsString::from_vec(lock.key().to_vec()))
            .kill_on_drop(true);
        if !self.foreground {
            command.process_group(0);
        }
        let program = command.as_std().get_program().to_owned();
        let mut child = command.spawn().map_err(|error| child::not_run(&program, &error))?;
        let target = Target::of(&child, !self.foreground);
        let send = |signal| {
            if let Some(target) = target {
                target.send(signal);
            }
        };
        let mut guard = target.and_then(|target| {
            let unguarded = |error| eprintln!("warning: if this is killed, the command runs on: {error}");
            Guard::over(target, grace).map_err(unguarded).ok()
        });
        // SIGKILL takes a moment, too, and so does a busy machine.
        let moment = self.ttl / 10;
        let mut stopping = false;
        loop {
            tokio::select! {
                status = child.wait() => {
                    let status = status.context("can't wait for the command")?;
                    if stopping {
                        // What it started may be there yet.
                        send(Signal::KILL);
                        return Err(lost(lock, ", for the cluster was not reached in time", "; the command was stopped"));
                    }
                    return child::ended(status);
                }
                signal = signals.next() => {
                    // With the terminal, the command has got the others from there.
                    if !self.foreground || signal == Signal::TERM {
                        send(signal);
                    }
                }
                () = lock.lost_within(grace + moment), if !stopping => {
                    stopping = true;
                    if let Some(guard) = &mut guard {
                        guard.stopping();
                    }
                    send(Signal::TERM);
                }
                () = lock.lost_within(moment), if stopping => {
                    send(Signal::KILL);
                    let _status = child.wait().await;
                    return Err(lost(lock, "", "; the command was killed"));
                }
            }
        }
    }
}

/// The failure for a lost lock. A cluster change replaces the `assumed` cause.
fn lost(lock: &Lock, assumed: &str, consequence: &str) -> Failure {
    Failure::not_held(match lock.check() {
        Err(error @ Error::ClusterChanged { .. }) => format!("it was lost because {error}{consequence}"),
        _ => format!("it was lost{assumed}{consequence}"),
    })
}

/// Holds it until somebody wants an end.
async fn alone(lock: &Lock, json: bool, signals: &mut Signals) -> Result {
    if json {
        let key = String::from_utf8_lossy(lock.key());
        output::print_json(&json!({ "key": key, "token": lock.token() }))?;
    } else {
        output::print(&[lock.key(), format!("\n{}\n", lock.token()).as_bytes()].concat())?;
    }
    tokio::select! {
        _ = signals.next() => Ok(()),
        () = lock.lost() => Err(lost(lock, ": the cluster was not reached in time, or the key was deleted", "")),
    }
}
