//! `quorate archive log`: lists the writes in an archive. It shows keys and names, but no values or passwords.

use std::time::SystemTime;

use bytes::Bytes;
use quorate::archive::Reader;
use quorate_coord_api::pb::{
    command::{Author, auth_change::Change},
    etcdserverpb::{DeleteRangeRequest, RequestOp, TxnRequest, request_op::Request},
};
use quorate_coord_machine::Command;
use quorate_core::{EntryKind, Run};
use serde_json::json;

use super::{Source, failure, of_application, time};
use crate::{Failure, Result, admin::messaging, client, escape::escape};

/// A longer list of operations is cut.
const MAX_OPERATIONS: usize = 8;

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    source: Source,
    /// Begin at this time, such as '10m ago' or 2027-01-04T09:30:00Z [default: the oldest]
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    since: Option<SystemTime>,
}

pub(super) fn run(args: &Args) -> Result {
    let reader = Reader::open(&args.source.open()?).map_err(failure)?;
    if reader.first_index().and_then(|first| reader.backup_for(first)).map_err(failure)?.is_application {
        return Err(of_application());
    }

    let since = args.since.unwrap_or(SystemTime::UNIX_EPOCH);
    let (segments, gaps) = reader.segments_since(since);
    for segment in segments {
        let segment = segment.map_err(failure)?;
        let mut text = String::new();

        for entry in
            segment.runs.iter().flat_map(Run::entries).filter(|entry| entry.kind == EntryKind::Command)
        {
            let index = entry.id.index;
            let time = segment.time_of(index);
            if time.is_some_and(|time| time < since) {
                continue;
            }
            let time = time.map(time::show);
            let is_exact = !segment.is_uncertain(index);
            let Some((write, user)) = describe(entry.payload) else { continue };

            text += &if args.source.json {
                json!({ "index": index.0, "time": time, "time_is_exact": is_exact, "user": user, "write": write }).to_string()
            } else {
                let time = match time {
                    Some(time) if is_exact => time,
                    Some(time) => format!("before {time}"),
                    None => "at an unknown time".to_owned(),
                };
                format!(
                    "{index}  {time}  {write}{}",
                    user.map(|user| format!("  (by {user})")).unwrap_or_default()
                )
            };
            text.push('\n');
        }
        if !client::try_print(text.as_bytes())? {
            return Ok(());
        }
    }

    if gaps.is_empty() {
        return Ok(());
    }
    let gaps = gaps.iter().map(|gap| format!("{} to {}", gap.start(), gap.end())).collect();
    Err(Failure::new(format!(
        "this list is incomplete, because the archive lacks the entries {}",
        list(gaps)
    )))
}

/// Returns what a client has asked for, and who that was. Whether it succeeded is known only when it is applied.
fn describe(payload: Bytes) -> Option<(String, Option<String>)> {
    let (command, author) = Command::decode_with_author(payload).ok()?;
    let write = match command {
        Command::Put(put) => format!("put {}", escape(put.key)),
        Command::DeleteRange(delete) => describe_delete(&delete),
        Command::Txn(txn) => describe_txn(&txn),
        Command::Compact(compact) => format!("compact {}", compact.revision),
        Command::LeaseGrant(grant) => format!("lease grant {:016x}", grant.id),
        Command::LeaseRevoke(revoke) => format!("lease revoke {:016x}", revoke.id),
        Command::Auth(auth) => describe_auth(&auth.change?),
        Command::Messaging(command) if !command.expires_streams => {
            let targets = command.request?.operations.into_iter().filter_map(|operation| operation.target);
            let operations = targets
                .map(messaging::describe)
                .map(|(kind, name, action)| format!("{kind} {} {action}", escape(name)));
            list(operations.collect())
        }
        // The cluster issues the others by itself.
        _ => return None,
    };
    Some((write, user_of(author)))
}

fn user_of(author: Option<Author>) -> Option<String> {
    author.map(|author| escape(author.user)).filter(|user| !user.is_empty())
}

fn describe_delete(delete: &DeleteRangeRequest) -> String {
    match &delete.range_end[..] {
        [] => format!("del {}", escape(&delete.key)),
        [0] => format!("del from {} on", escape(&delete.key)),
        end => format!("del from {} before {}", escape(&delete.key), escape(end)),
    }
}

fn describe_txn(txn: &TxnRequest) -> String {
    let writes = |operations: &[RequestOp]| {
        let described = operations.iter().filter_map(|operation| match operation.request.as_ref()? {
            Request::RequestPut(put) => Some(format!("put {}", escape(&put.key))),
            Request::RequestDeleteRange(delete) => Some(describe_delete(delete)),
            Request::RequestTxn(txn) => Some(describe_txn(txn)),
            Request::RequestRange(_) => None,
        });
        list(described.collect())
    };

    match (writes(&txn.success), writes(&txn.failure)) {
        (then, otherwise) if otherwise.is_empty() => format!("txn [{then}]"),
        (then, otherwise) => format!("txn [{then}] else [{otherwise}]"),
    }
}

fn describe_auth(change: &Change) -> String {
    let (action, name) = match change {
        Change::Enable(_) => return "auth enable".to_owned(),
        Change::Disable(_) => return "auth disable".to_owned(),
        Change::UserGrantRole(it) => {
            return format!("user grant-role {} {}", escape(&it.user), escape(&it.role));
        }
        Change::UserRevokeRole(it) => {
            return format!("user revoke-role {} {}", escape(&it.name), escape(&it.role));
        }
        Change::UserAdd(it) => ("user add", &it.name),
        Change::UserDelete(it) => ("user delete", &it.name),
        Change::UserPassword(it) => ("user passwd", &it.name),
        Change::RoleAdd(it) => ("role add", &it.name),
        Change::RoleDelete(it) => ("role delete", &it.role),
        Change::RoleGrantPermission(it) => ("role grant-permission", &it.name),
        Change::RoleRevokePermission(it) => ("role revoke-permission", &it.role),
        Change::LogOut(it) => ("log out", &it.name),
    };
    format!("{action} {}", escape(name))
}

fn list(mut operations: Vec<String>) -> String {
    if operations.len() > MAX_OPERATIONS {
        let more = operations.len() - MAX_OPERATIONS;
        operations.truncate(MAX_OPERATIONS);
        operations.push(format!("{more} more"));
    }
    operations.join(", ")
}
