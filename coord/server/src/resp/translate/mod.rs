//! Translates each stream command into one operation.

pub(super) mod entries;
pub(super) mod groups;
pub(super) mod keys;
pub(super) mod read;

use bytes::Bytes;
use quorate_coord_api::pb::messaging::{StreamBatch, StreamOperation, stream_operation::Action};

use super::{
    arguments::Parsed,
    command::{Call, Command},
    render::{Render, Shape},
    reply::Reply,
};

fn call(stream: Bytes, action: Action, shape: Shape) -> Parsed<Command> {
    group_call(stream, Bytes::new(), action, shape)
}

fn group_call(stream: Bytes, group: Bytes, action: Action, shape: Shape) -> Parsed<Command> {
    let render = Render { shape, stream: stream.clone(), group };
    Ok(Command::Call(Call { operation: operation(stream, action), render, block_ms: None }))
}

fn operation(stream: Bytes, action: Action) -> StreamOperation {
    StreamOperation { stream, action: Some(action) }
}

fn batch(parts: Vec<StreamOperation>) -> Action {
    Action::Batch(StreamBatch { parts })
}

/// The error for an invalid option of a subcommand.
fn bad_option(command: &str, subcommand: &str) -> Reply {
    Reply::error(format!(
        "unknown subcommand or wrong number of arguments for '{subcommand}'. Try {command} HELP."
    ))
}
