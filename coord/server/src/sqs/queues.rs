//! The actions that manage queues.

use bytes::Bytes;
use quorate_coord_api::pb::messaging::{
    Empty, Label, ListQueues, QueueChange, Redrive, queue_operation::Action,
};
use serde::Deserialize;
use serde_json::json;

use super::{
    error::{Code, Error, Result},
    input::{parse, required, within},
    names,
    queue_attributes::{self, Map},
    session::Session,
};

/// The most queues that one operation lists, and the most messages that one moves.
const PAGE: u32 = 1000;

/// The parameters of all these actions. Each uses a few.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Parameters {
    queue_url: Option<String>,
    queue_name: Option<String>,
    queue_name_prefix: Option<String>,
    attributes: Option<Map>,
    attribute_names: Option<Vec<String>>,
    /// `CreateQueue` spells it in lower case.
    #[serde(alias = "tags")]
    tags: Option<Map>,
    tag_keys: Option<Vec<String>>,
    next_token: Option<String>,
    max_results: Option<i64>,
    source_arn: Option<String>,
    destination_arn: Option<String>,
    max_number_of_messages_per_second: Option<i64>,
}

pub(super) struct Management {
    /// The queue's name, or the prefix for `ListQueues`.
    queue: String,
    task: Task,
}

enum Task {
    Create(Box<QueueChange>),
    /// An operation with an empty response.
    Change(Box<Action>),
    GetUrl,
    GetAttributes(Vec<String>),
    ListTags,
    List(Page),
    ListSources(Page),
    Move {
        destination: String,
    },
}

struct Page {
    after: String,
    limit: Option<u32>,
}

/// Parses an action that has a `QueueUrl`.
fn on_queue(body: &[u8], task: impl FnOnce(&str, Parameters) -> Result<Task>) -> Result<Management> {
    let given: Parameters = parse(body)?;
    let queue = names::from_url(required("QueueUrl", given.queue_url.as_ref())?)?;
    Ok(Management { task: task(&queue, given)?, queue })
}

fn update(change: QueueChange) -> Task {
    Task::Change(Box::new(Action::Update(change)))
}

fn labels(tags: Map) -> Vec<Label> {
    tags.into_iter().map(|(name, value)| Label { name, value: Some(value) }).collect()
}

pub(super) fn create(body: &[u8]) -> Result<Management> {
    let given: Parameters = parse(body)?;
    let queue = required("QueueName", given.queue_name)?;
    let change = queue_attributes::parse_new(&queue, given.attributes.unwrap_or_default())?;
    let change = QueueChange { tags: labels(given.tags.unwrap_or_default()), ..change };
    Ok(Management { queue, task: Task::Create(Box::new(change)) })
}

pub(super) fn delete(body: &[u8]) -> Result<Management> {
    on_queue(body, |_, _| Ok(Task::Change(Box::new(Action::Remove(Empty {})))))
}

pub(super) fn purge(body: &[u8]) -> Result<Management> {
    on_queue(body, |_, _| Ok(Task::Change(Box::new(Action::Purge(Empty {})))))
}

pub(super) fn get_url(body: &[u8]) -> Result<Management> {
    let given: Parameters = parse(body)?;
    Ok(Management { queue: names::existing(&required("QueueName", given.queue_name)?)?, task: Task::GetUrl })
}

pub(super) fn get_attributes(body: &[u8]) -> Result<Management> {
    on_queue(body, |_, given| Ok(Task::GetAttributes(given.attribute_names.unwrap_or_default())))
}

pub(super) fn set_attributes(body: &[u8]) -> Result<Management> {
    on_queue(body, |queue, given| {
        queue_attributes::parse(queue, required("Attributes", given.attributes)?).map(update)
    })
}

pub(super) fn tag(body: &[u8]) -> Result<Management> {
    on_queue(body, |_, given| {
        Ok(update(QueueChange { tags: labels(required("Tags", given.tags)?), ..QueueChange::default() }))
    })
}

pub(super) fn untag(body: &[u8]) -> Result<Management> {
    on_queue(body, |_, given| {
        let tags = required("TagKeys", given.tag_keys)?.into_iter().map(|name| Label { name, value: None });
        Ok(update(QueueChange { tags: tags.collect(), ..QueueChange::default() }))
    })
}

pub(super) fn list_tags(body: &[u8]) -> Result<Management> {
    on_queue(body, |_, _| Ok(Task::ListTags))
}

pub(super) fn list(body: &[u8]) -> Result<Management> {
    let mut given: Parameters = parse(body)?;
    let queue = given.queue_name_prefix.take().unwrap_or_default();
    Ok(Management { queue, task: Task::List(Page::new(given)?) })
}

pub(super) fn list_sources(body: &[u8]) -> Result<Management> {
    on_queue(body, |_, given| Page::new(given).map(Task::ListSources))
}

pub(super) fn start_move(body: &[u8]) -> Result<Management> {
    let given: Parameters = parse(body)?;
    if given.max_number_of_messages_per_second.is_some() {
        let why = "MaxNumberOfMessagesPerSecond is not supported: omit it to move all messages at once";
        return Err(Code::UnsupportedOperation.with(why));
    }
    let name = |arn: String| {
        names::from_arn(&arn)
            .ok_or_else(|| Code::InvalidParameterValue.with(format!("not a queue's ARN: {arn:?}")))
    };
    let destination = given.destination_arn.filter(|arn| !arn.is_empty()).map(name).transpose()?;
    let task = Task::Move { destination: destination.unwrap_or_default() };
    Ok(Management { queue: name(required("SourceArn", given.source_arn)?)?, task })
}

impl Management {
    pub(super) async fn run(self, session: &Session<'_>) -> Result<Bytes> {
        let Self { queue, task } = self;
        let response = match task {
            Task::Create(change) => {
                session.run(&queue, Action::Create(*change)).await?;
                json!({"QueueUrl": session.origin.url(&queue)})
            }
            Task::Change(action) => {
                session.run(&queue, *action).await?;
                json!({})
            }
            Task::GetUrl => {
                session.describe(&queue).await?;
                json!({"QueueUrl": session.origin.url(&queue)})
            }
            Task::GetAttributes(wanted) => {
                let attributes = queue_attributes::select(session.describe(&queue).await?, &wanted)?;
                json!({"Attributes": attributes})
            }
            Task::ListTags => {
                let tags = session.describe(&queue).await?.tags.into_iter();
                json!({"Tags": tags.map(|tag| (tag.name, tag.value.unwrap_or_default())).collect::<Map>()})
            }
            Task::List(page) => {
                let (urls, next) = page.fetch(session, &queue, String::new()).await?;
                json!({"QueueUrls": urls, "NextToken": next})
            }
            Task::ListSources(page) => {
                session.describe(&queue).await?;
                let (urls, next) = page.fetch(session, "", queue).await?;
                // This list is a required field, so it stays even if it is empty.
                let mut response = without_empty_fields(json!({"NextToken": next}));
                response["queueUrls"] = urls.into();
                return session.respond(response).await;
            }
            Task::Move { destination } => {
                let moved =
                    move_messages(session, &queue, destination).await.map_err(|error| match error.code {
                        Code::QueueDoesNotExist => Error { code: Code::ResourceNotFoundException, ..error },
                        _ => error,
                    })?;
                json!({"TaskHandle": format!("moved-{moved}")})
            }
        };
        session.respond(without_empty_fields(response)).await
    }
}

/// SQS omits empty lists and maps, and some programs test for the field.
fn without_empty_fields(mut response: serde_json::Value) -> serde_json::Value {
    if let Some(fields) = response.as_object_mut() {
        fields.retain(|_, value| ![json!(null), json!([]), json!({})].contains(value));
    }
    response
}

impl Page {
    fn new(given: Parameters) -> Result<Self> {
        let limit = within("MaxResults", given.max_results, 1..=PAGE)?;
        Ok(Self { after: given.next_token.unwrap_or_default(), limit })
    }

    /// Returns queue URLs and the next token. As in SQS, there is a token only if `MaxResults` was given.
    async fn fetch(
        self,
        session: &Session<'_>,
        prefix: &str,
        dead_letter_queue: String,
    ) -> Result<(Vec<String>, Option<String>)> {
        let wanted = self.limit.unwrap_or(PAGE);
        // One more than wanted shows whether there is another page.
        let list = ListQueues { after: self.after, limit: PAGE.min(wanted + 1), dead_letter_queue };
        let limit = list.limit as usize;
        let mut queues = session.run(prefix, Action::List(list)).await?.queues;
        let has_more = self.limit.is_some() && queues.len() == limit;
        queues.truncate(wanted as usize);
        let next = queues.last().filter(|_| has_more).map(|queue| queue.name.clone());
        Ok((queues.iter().map(|queue| session.origin.url(&queue.name)).collect(), next))
    }
}

/// Moves no more messages than are ready now, because consumers may send them straight back.
async fn move_messages(session: &Session<'_>, queue: &str, destination: String) -> Result<u64> {
    let (ready, mut moved) = (session.describe(queue).await?.ready, 0);
    while moved < ready {
        let limit = (ready - moved).min(PAGE.into()) as u32;
        let redrive = Redrive { destination: destination.clone(), limit };
        match session.run(queue, Action::Redrive(redrive)).await?.moved {
            0 => break,
            count => moved += u64::from(count),
        }
    }
    Ok(moved)
}
