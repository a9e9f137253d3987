//! `queue`: manages task queues, and sends and receives messages.

use std::{ffi::OsString, os::unix::ffi::OsStringExt as _, time::Duration};

use clap::Subcommand;
use quorate_coord_client::{
    Client,
    messaging::{Message, Queue, QueueSettings, Receive},
};
use serde_json::{Value, json};

use super::{duration, show, work::Work};
use crate::{
    Failure, Result,
    client::{Common, kv::stdin, output},
    escape::escape,
};

const EXAMPLES: &str = "\
A received message is hidden from other consumers for the visibility timeout. It is
delivered again unless it is acknowledged, and kept until then. SQS clients use the
same queues.

Examples:
  quorate queue create jobs
  quorate queue send jobs 'resize photo 7'
  quorate queue work jobs -- ./handle      run a command for each message
  quorate queue receive jobs --wait 20     print a receipt and a body
  quorate queue ack jobs RECEIPT
  quorate queue peek jobs                  look at messages without receiving them
  quorate queue create mail --dead-letter-queue failed --max-receives 3
  quorate queue redrive failed             return dead letters to their queues";

/// `quorate queue`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct QueueCommand {
    #[command(subcommand)]
    what: Action,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create a queue, unless it exists and has the settings that you give
    #[command(mut_arg("max_receives", |arg| arg.requires("dead_letter_queue")))]
    Create(SettingsArgs),
    /// Change the given settings of a queue, and keep the others
    #[command(after_help = "The defaults apply only to a new queue.")]
    Update {
        #[command(flatten)]
        args: SettingsArgs,
        /// Stop moving messages to a dead-letter queue
        #[arg(long, conflicts_with = "dead_letter_queue")]
        no_dead_letter_queue: bool,
    },
    /// List queues with their message counts
    List {
        /// List only names with this prefix
        prefix: Option<String>,
    },
    /// Show a queue's message counts and settings
    Info {
        /// Queue name
        name: String,
    },
    /// Send a message and print its id
    Send(SendArgs),
    /// Receive messages, and print each one's receipt and then its body
    Receive(ReceiveArgs),
    /// Show the oldest messages without receiving them
    Peek {
        /// Queue name
        name: String,
        /// Maximum number of messages
        #[arg(long, value_name = "N", default_value = "10", value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
    },
    /// Delete a received message
    Ack {
        /// Queue name
        name: String,
        /// Receipt that `receive` printed
        receipt: String,
    },
    /// Run a command for each message
    Work(Work),
    /// Move the ready messages of a dead-letter queue, and print their number
    Redrive {
        /// Name of the dead-letter queue
        name: String,
        /// Destination [default: the queue that each message came from]
        #[arg(long, value_name = "QUEUE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        to: Option<String>,
    },
    /// Set the size at which a queue refuses messages
    Limit {
        /// Queue name
        name: String,
        /// Size in bytes, or 0 for no limit
        bytes: u64,
    },
    /// Delete all messages of a queue
    Purge {
        /// Queue name
        name: String,
    },
    /// Delete a queue and its messages
    Delete {
        /// Queue name
        name: String,
    },
}

#[derive(Debug, clap::Args)]
struct SettingsArgs {
    /// Up to 80 letters, digits, hyphens and underscores; the suffix .fifo makes a FIFO queue
    name: String,
    /// How long a received message is hidden [default: 30]
    #[arg(long, value_name = "SECONDS", value_parser = duration)]
    visibility: Option<Duration>,
    /// How long a new message is hidden [default: 0]
    #[arg(long, value_name = "SECONDS", value_parser = duration)]
    delay: Option<Duration>,
    /// How long a message may wait before it becomes a dead letter or is discarded: 60s to 14d, or 0 for no limit [default: 0]
    #[arg(long, value_name = "SECONDS", value_parser = duration)]
    retention: Option<Duration>,
    /// Existing queue that takes the messages that fail repeatedly or expire
    #[arg(long, value_name = "QUEUE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    dead_letter_queue: Option<String>,
    /// How often a message is delivered before it becomes a dead letter [default: 10]
    #[arg(long, value_name = "N")]
    max_receives: Option<u32>,
    /// Size at which the queue refuses messages [default: only the quota of all queues and streams]
    #[arg(long, value_name = "BYTES", value_parser = crate::values::size::<u64>)]
    max_bytes: Option<u64>,
    /// In a FIFO queue, deduplicate messages by their body
    #[arg(long)]
    content_deduplication: bool,
}

#[derive(Debug, clap::Args)]
struct SendArgs {
    /// Queue name
    name: String,
    /// Message body, or - to read it from stdin
    #[arg(allow_negative_numbers = true)]
    body: OsString,
    /// Add a text attribute; can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = attribute)]
    attribute: Vec<(String, String)>,
    /// Hide the message for this long [default: the queue's delay]
    #[arg(long, value_name = "SECONDS", value_parser = duration)]
    delay: Option<Duration>,
    /// Message group, which a FIFO queue requires
    #[arg(long)]
    group: Option<String>,
    /// In a FIFO queue, drop the message if this id was used in the last five minutes
    #[arg(long, value_name = "ID")]
    deduplication_id: Option<String>,
}

#[derive(Debug, clap::Args)]
struct ReceiveArgs {
    /// Queue name
    name: String,
    /// Maximum number of messages
    #[arg(long, value_name = "N", default_value = "1", value_parser = clap::value_parser!(u32).range(1..=10))]
    limit: u32,
    /// How long to wait for a message; nothing is printed if none arrives
    #[arg(long, value_name = "SECONDS", default_value = "0", value_parser = duration)]
    wait: Duration,
    /// How long the messages are hidden [default: the queue's timeout]
    #[arg(long, value_name = "SECONDS", value_parser = duration)]
    visibility: Option<Duration>,
    /// Print no receipts, and acknowledge each message after printing it
    #[arg(long)]
    ack: bool,
}

fn attribute(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

impl QueueCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(self) -> Result {
        let (client, json) = (self.common.client()?, self.common.json);
        match self.what {
            Action::Create(args) => client.queue(&args.name).create(args.settings()).await?,
            Action::Update { args, no_dead_letter_queue } => {
                let settings = args.settings();
                let settings = if no_dead_letter_queue { settings.dead_letter_queue("") } else { settings };
                client.queue(&args.name).update(settings).await?;
            }
            Action::Ack { name, receipt } => {
                client.queue(name).acknowledge(quorate_coord_api::support::input::trim(&receipt)).await?;
            }
            Action::Limit { name, bytes } => {
                client.queue(name).update(QueueSettings::new().max_bytes(bytes)).await?;
            }
            Action::Peek { name, limit } => return peek(&client.queue(name), limit, json).await,
            Action::Purge { name } => client.queue(name).purge().await?,
            Action::Delete { name } => client.queue(name).remove().await?,
            Action::List { prefix } => {
                let queues = client.queues(&prefix.unwrap_or_default()).await?;
                let as_json = || json!({ "queues": queues.iter().map(show::queue_json).collect::<Value>() });
                return output::either(json, as_json, || show::queues(&queues));
            }
            Action::Info { name } => {
                let info = client.queue(name).info().await?;
                return output::either(json, || show::queue_json(&info), || show::queue(&info));
            }
            Action::Send(args) => {
                return show::value(json, "id", client.queue(&args.name).send(args.message()?).await?);
            }
            Action::Receive(args) => return args.run(&client, json).await,
            Action::Work(work) => return work.run(&client).await,
            Action::Redrive { name, to } => {
                return show::value(json, "moved", redrive(&client.queue(name), to.as_deref()).await?);
            }
        }
        show::ok(json)
    }
}

impl SettingsArgs {
    fn settings(&self) -> QueueSettings {
        let mut settings = QueueSettings::new();
        if let Some(timeout) = self.visibility {
            settings = settings.visibility(timeout);
        }
        if let Some(delay) = self.delay {
            settings = settings.delay(delay);
        }
        if let Some(period) = self.retention {
            settings = settings.retention(period);
        }
        if let Some(queue) = &self.dead_letter_queue {
            settings = settings.dead_letter_queue(queue);
        }
        if let Some(count) = self.max_receives {
            settings = settings.max_receives(count);
        }
        if let Some(bytes) = self.max_bytes {
            settings = settings.max_bytes(bytes);
        }
        if self.content_deduplication { settings.content_deduplication(true) } else { settings }
    }
}

impl SendArgs {
    fn message(self) -> Result<Message> {
        let mut message = Message::new(if self.body == "-" { stdin()? } else { self.body.into_vec() })
            .group(self.group.unwrap_or_default())
            .deduplication_id(self.deduplication_id.unwrap_or_default());
        if let Some(delay) = self.delay {
            message = message.delay(delay);
        }
        Ok(self.attribute.into_iter().fold(message, |message, (name, value)| message.attribute(name, value)))
    }
}

impl ReceiveArgs {
    async fn run(self, client: &Client, json: bool) -> Result {
        let (queue, options) = (client.queue(self.name), Receive::new().limit(self.limit).wait(self.wait));
        let options = self.visibility.map_or(options, |timeout| options.visibility(timeout));
        for delivery in queue.receive(options).await? {
            let text = if json {
                format!("{}\n", show::delivery_json(&delivery)).into_bytes()
            } else {
                let receipt = if self.ack { String::new() } else { escape(&delivery.receipt) + "\n" };
                [receipt.as_bytes(), &delivery.body, b"\n"].concat()
            };
            if !output::try_print(&text)? {
                break;
            }
            if self.ack {
                queue.acknowledge(&delivery.receipt).await?;
            }
        }
        Ok(())
    }
}

/// Prints one line for each message.
async fn peek(queue: &Queue, mut left: u32, json: bool) -> Result {
    let mut after = 0;
    loop {
        let page = queue.peek(after, left).await?;
        let text: String = page.iter().map(|peeked| show::peeked(peeked, json)).collect();
        match page.last() {
            Some(last) if output::try_print(text.as_bytes())? => after = last.sequence,
            _ => return Ok(()),
        }
        left = left.saturating_sub(page.len() as u32);
    }
}

/// Moves only as many messages as are ready now, so that it ends even if they keep failing and coming back.
async fn redrive(queue: &Queue, to: Option<&str>) -> Result<u64> {
    let (ready, mut moved) = (queue.info().await?.ready, 0);
    loop {
        match queue.redrive(to, u32::try_from(ready.saturating_sub(moved)).unwrap_or(u32::MAX)).await {
            Ok(0) => return Ok(moved),
            Ok(more) => moved += u64::from(more),
            Err(error) if moved == 0 => return Err(error.into()),
            Err(error) => {
                return Err(Failure::from(error).with_advice(&format!("Messages moved so far: {moved}")));
            }
        }
    }
}
