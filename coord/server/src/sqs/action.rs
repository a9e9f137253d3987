//! The actions that the listener serves.

use bytes::Bytes;

use super::{
    batch::{Batch, Kind},
    error::{Code, Result},
    queues::{self, Management},
    receive::Receive,
    session::Session,
};

pub(super) struct Action {
    pub(super) name: &'static str,
    pub(super) parse: fn(&[u8]) -> Result<Request>,
}

pub(super) const RECEIVE: &str = "ReceiveMessage";

pub(super) const ACTIONS: &[Action] = &[
    Action { name: RECEIVE, parse: |body| Receive::parse(body).map(Request::Receive) },
    Action { name: "SendMessage", parse: |body| Batch::single(Kind::Send, body).map(Request::Batch) },
    Action { name: "SendMessageBatch", parse: |body| Batch::parse(Kind::Send, body).map(Request::Batch) },
    Action { name: "DeleteMessage", parse: |body| Batch::single(Kind::Delete, body).map(Request::Batch) },
    Action { name: "DeleteMessageBatch", parse: |body| Batch::parse(Kind::Delete, body).map(Request::Batch) },
    Action {
        name: "ChangeMessageVisibility",
        parse: |body| Batch::single(Kind::ChangeVisibility, body).map(Request::Batch),
    },
    Action {
        name: "ChangeMessageVisibilityBatch",
        parse: |body| Batch::parse(Kind::ChangeVisibility, body).map(Request::Batch),
    },
    Action { name: "CreateQueue", parse: |body| queues::create(body).map(Request::Manage) },
    Action { name: "DeleteQueue", parse: |body| queues::delete(body).map(Request::Manage) },
    Action { name: "PurgeQueue", parse: |body| queues::purge(body).map(Request::Manage) },
    Action { name: "GetQueueUrl", parse: |body| queues::get_url(body).map(Request::Manage) },
    Action { name: "GetQueueAttributes", parse: |body| queues::get_attributes(body).map(Request::Manage) },
    Action { name: "SetQueueAttributes", parse: |body| queues::set_attributes(body).map(Request::Manage) },
    Action { name: "TagQueue", parse: |body| queues::tag(body).map(Request::Manage) },
    Action { name: "UntagQueue", parse: |body| queues::untag(body).map(Request::Manage) },
    Action { name: "ListQueueTags", parse: |body| queues::list_tags(body).map(Request::Manage) },
    Action { name: "ListQueues", parse: |body| queues::list(body).map(Request::Manage) },
    Action {
        name: "ListDeadLetterSourceQueues",
        parse: |body| queues::list_sources(body).map(Request::Manage),
    },
    Action { name: "StartMessageMoveTask", parse: |body| queues::start_move(body).map(Request::Manage) },
];

impl Action {
    pub(super) fn find(name: &str) -> Result<&'static Self> {
        ACTIONS.iter().find(|action| action.name == name).ok_or_else(|| match name {
            "AddPermission" | "RemovePermission" => Code::UnsupportedOperation
                .with(format!("{name} is not supported: grant a role access to the key quorate/queues/NAME")),
            "ListMessageMoveTasks" | "CancelMessageMoveTask" => Code::UnsupportedOperation
                .with(format!("{name} is not supported: StartMessageMoveTask returns when the move is done")),
            _ => Code::InvalidAction.with(format!("{name:?} is not an SQS action")),
        })
    }

    /// Returns whether the server may repeat the action after an attempt whose outcome is unknown. Messages
    /// that a lost receive took come back after their visibility timeout.
    pub(super) fn is_repeatable(&self) -> bool {
        [RECEIVE, "DeleteMessage", "Get", "List"].iter().any(|prefix| self.name.starts_with(prefix))
    }
}

/// A validated request.
pub(super) enum Request {
    Batch(Batch),
    Receive(Receive),
    Manage(Management),
}

impl Request {
    pub(super) async fn run(self, session: &Session<'_>) -> Result<Bytes> {
        match self {
            Self::Batch(batch) => batch.run(session).await,
            Self::Receive(receive) => receive.run(session).await,
            Self::Manage(management) => Box::pin(management.run(session)).await,
        }
    }
}
