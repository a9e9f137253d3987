//! `queue work`: runs a command for each message of a queue.

use std::{
    ffi::OsString,
    process::{ExitStatus, Stdio},
    time::Duration,
};

use quorate_coord_client::{
    Client, Error,
    messaging::{Delivery, Queue, Receive},
};
use rustix::process::Signal;
use tokio::{
    io::AsyncWriteExt as _,
    process::Command,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};
use tokio_util::task::AbortOnDropHandle;

use super::{PAUSE, POLL, duration, is_outage, persist};
use crate::{
    Failure, Result,
    client::child::{self, Signals, Supervised},
    escape::escape,
};

const EXAMPLES: &str = "\
Runs the command for one message at a time, with the body on stdin and
QUORATE_MESSAGE_ID and QUORATE_MESSAGE_RECEIVE_COUNT in its environment. The message
stays hidden while the command runs. It is acknowledged if the command succeeds, and
delivered again otherwise. A message can be delivered more than once, so the command
should be idempotent.

If the message is deleted or can't be kept hidden, the command's process group gets
SIGTERM and, a quarter of the visibility timeout later, SIGKILL. The worker waits
out outages. After Ctrl-C or SIGTERM, it finishes the current message and exits.
A second signal stops the command and releases the message.

Examples:
  quorate queue work jobs -- ./handle
  quorate queue work jobs --retry-delay 60 -- sh -c 'jq -r .url | xargs curl -f'
  quorate queue work jobs --once -- cat     wait for one message and print it";

/// The shortest default visibility timeout. It leaves time for an election between two extensions.
const MIN_DEFAULT_VISIBILITY: Duration = Duration::from_secs(15);

const MAX_BACKOFF: Duration = Duration::from_secs(300);

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Work {
    /// Queue name
    name: String,
    /// How long a message stays hidden after this worker dies [default: the queue's timeout, at least 15]
    #[arg(long, value_name = "SECONDS", value_parser = visibility)]
    visibility: Option<Duration>,
    /// How long a message stays hidden after the command fails [default: 1, doubled at each failure up to 5m]
    #[arg(long, value_name = "SECONDS", value_parser = hidden_for)]
    retry_delay: Option<Duration>,
    /// Exit after one message, with the command's exit code, or 4 if the message was lost
    #[arg(long)]
    once: bool,
    /// Command to run for each message
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

fn hidden_for(text: &str) -> Result<Duration, String> {
    let time = duration(text)?;
    if time > Duration::from_secs(43_200) { Err("must be at most 12 hours".to_owned()) } else { Ok(time) }
}

fn visibility(text: &str) -> Result<Duration, String> {
    let time = hidden_for(text)?;
    if time < Duration::from_secs(1) { Err("must be at least 1 second".to_owned()) } else { Ok(time) }
}

/// Returns how long a message stays hidden after its delivery number `count` has failed.
fn backoff(count: u32) -> Duration {
    Duration::from_secs(2_u64.saturating_pow(count.saturating_sub(1))).min(MAX_BACKOFF)
}

/// How the command for one message ended.
enum End {
    Exited(ExitStatus),
    /// The message is no longer held, for this reason.
    Lost(Error),
}

impl Work {
    pub(super) async fn run(self, client: &Client) -> Result {
        let queue = client.queue(&self.name);
        let default = queue.info().await?.visibility.max(MIN_DEFAULT_VISIBILITY);
        let visibility = self.visibility.unwrap_or(default);
        let mut shutdown = Shutdown { signals: Signals::take()?, requested: false };
        while !shutdown.requested {
            let mut held = tokio::select! {
                biased;
                _ = shutdown.signals.next() => break,
                held = Held::next(&queue, visibility) => held?,
            };
            let result = match self.handle(&mut held, &mut shutdown).await {
                Ok(End::Exited(status)) => {
                    let delay = self.retry_delay.unwrap_or_else(|| backoff(held.delivery.receive_count));
                    let delay = (!status.success()).then_some(delay);
                    if let Some(delay) = delay {
                        let (attempt, delay) =
                            (held.delivery.receive_count, humantime::format_duration(delay));
                        held.warn(&format!("the command failed ({status}) at attempt {attempt}; the message returns in {delay}"));
                    }
                    tokio::select! {
                        () = held.settle(delay) => child::ended(status),
                        signal = shutdown.aborted() => return Err(child::by(signal)),
                    }
                }
                Ok(End::Lost(why)) => {
                    held.warn(&format!("the command was stopped because the message was lost: {why}"));
                    Err(Failure::not_held("the message was lost"))
                }
                Err(failure) => {
                    // If this fails, the message returns when its timeout ends.
                    let _unreleased = queue.extend(&held.delivery.receipt, Duration::ZERO).await;
                    return Err(failure);
                }
            };
            if self.once {
                return result;
            }
        }
        Ok(())
    }

    /// Runs the command for as long as the message is held. Fails if the worker must exit.
    async fn handle(&self, held: &mut Held<'_>, shutdown: &mut Shutdown) -> Result<End> {
        let grace = held.visibility / 4;
        let mut child = self.spawn(&held.delivery, grace)?;
        let (stdin, body) = (child.process.stdin.take(), held.delivery.body.clone());
        // The command need not read its stdin.
        let _input = AbortOnDropHandle::new(tokio::spawn(async move { stdin?.write_all(&body).await.ok() }));
        let end = tokio::select! {
            biased;
            status = child.wait() => return status.map(End::Exited),
            why = held.keep() => Ok(End::Lost(why)),
            signal = shutdown.aborted() => Err(child::by(signal)),
        };
        child.terminate();
        let _status = timeout(grace, child.wait()).await;
        // Its children may still be running.
        child.send(Signal::KILL);
        let _status = child.wait().await;
        end
    }

    fn spawn(&self, delivery: &Delivery, grace: Duration) -> Result<Supervised> {
        let (program, args) = self.command.split_first().ok_or_else(|| Failure::usage("no command given"))?;
        let mut command = Command::new(program);
        command
            .args(args)
            .env("QUORATE_MESSAGE_ID", &delivery.id)
            .env("QUORATE_MESSAGE_RECEIVE_COUNT", delivery.receive_count.to_string())
            .stdin(Stdio::piped());
        Supervised::spawn(&mut command, true, grace)
    }
}

/// A message that this worker has received.
struct Held<'a> {
    queue: &'a Queue,
    delivery: Delivery,
    visibility: Duration,
    /// When the request that last hid the message was sent. Its timeout started later.
    since: Instant,
}

impl<'a> Held<'a> {
    /// Waits for a message that stays hidden for most of the visibility timeout.
    async fn next(queue: &'a Queue, visibility: Duration) -> Result<Self> {
        let options = Receive::new().visibility(visibility).wait(POLL);
        loop {
            let since = Instant::now();
            let Some(delivery) = persist(async || queue.receive(options).await).await?.pop() else {
                continue;
            };
            let mut held = Self { queue, delivery, visibility, since };
            // After a long poll, it is unknown when the timeout started.
            if since.elapsed() < visibility / 3 {
                return Ok(held);
            }
            match held.extend().await {
                Ok(()) => return Ok(held),
                Err(error) => held.warn(&format!("skipped because it was lost: {error}")),
            }
        }
    }

    /// Keeps the message hidden. Returns once that has failed, which is early enough to stop the command before
    /// the timeout ends.
    async fn keep(&mut self) -> Error {
        let late = || Error::Unavailable("the cluster was not reached in time".to_owned());
        loop {
            sleep_until(self.since + self.visibility / 3).await;
            // Leave a quarter of the timeout for SIGTERM, and a tenth for SIGKILL.
            let deadline = self.since + self.visibility * 13 / 20;
            let attempts = async {
                while let Err(error) = self.extend().await {
                    if !is_outage(&error) {
                        return Err(error);
                    }
                    sleep(PAUSE).await;
                }
                Ok(())
            };
            if let Err(error) = timeout_at(deadline, attempts).await.unwrap_or_else(|_| Err(late())) {
                return error;
            }
        }
    }

    async fn extend(&mut self) -> Result<(), Error> {
        let sent = Instant::now();
        self.queue.extend_within(&self.delivery.receipt, self.visibility, self.visibility / 3).await?;
        self.since = sent;
        Ok(())
    }

    /// Acknowledges the message, or releases it after `delay`. Gives up when the visibility timeout ends.
    async fn settle(&self, delay: Option<Duration>) {
        let (receipt, mut maybe_done) = (&self.delivery.receipt, false);
        let error = loop {
            let result = match delay {
                None => self.queue.acknowledge(receipt).await,
                Some(delay) => self.queue.extend(receipt, delay).await,
            };
            match result {
                Ok(()) => return,
                Err(Error::StaleReceipt(_)) if maybe_done => return,
                Err(error) if is_outage(&error) && self.since.elapsed() < self.visibility => {
                    maybe_done |= !error.nothing_done();
                    sleep(PAUSE).await;
                }
                Err(error) => break error,
            }
        };
        self.warn(&format!("not {}: {error}", if delay.is_none() { "acknowledged" } else { "released" }));
    }

    fn warn(&self, what: &str) {
        eprintln!("warning: message {}: {}", escape(&self.delivery.id), escape(what));
    }
}

/// The first termination signal ends the worker after the current message, and the second one at once.
struct Shutdown {
    signals: Signals,
    requested: bool,
}

impl Shutdown {
    /// Waits for the second signal.
    async fn aborted(&mut self) -> Signal {
        if !self.requested {
            self.signals.next().await;
            self.requested = true;
            eprintln!("finishing the current message; signal again to stop now");
        }
        self.signals.next().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_retry_delay_doubles_up_to_five_minutes() {
        assert_eq!(
            [1, 2, 3, 9, 10, u32::MAX].map(|count| backoff(count).as_secs()),
            [1, 2, 4, 256, 300, 300]
        );
    }
}
