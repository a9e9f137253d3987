//! Describes a command in one line. It shows keys and names, but no values or passwords.

use bytes::Bytes;
use quorate_coord_api::pb::{
    command::{Author, auth_change::Change},
    etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op::Request},
};
use quorate_coord_machine::Command;

use crate::{admin::messaging, escape::escape};

/// Returns what a client has asked for, and who that was. Whether it succeeded is known only when it is applied.
pub(super) fn describe(payload: Bytes) -> Option<(String, Option<String>)> {
    let (command, author) = Command::decode_with_author(payload).ok()?;
    let write = match command {
        Command::Put(put) => describe_put(&put),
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
            operations.collect::<Vec<_>>().join(", ")
        }
        // The cluster issues the others by itself.
        _ => return None,
    };
    Some((write, user_of(author)))
}

fn user_of(author: Option<Author>) -> Option<String> {
    author.map(|author| escape(author.user)).filter(|user| !user.is_empty())
}

fn describe_put(put: &PutRequest) -> String {
    match put.lease {
        0 => format!("put {}", escape(&put.key)),
        lease => format!("put {} with lease {lease:016x}", escape(&put.key)),
    }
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
            Request::RequestPut(put) => Some(describe_put(put)),
            Request::RequestDeleteRange(delete) => Some(describe_delete(delete)),
            Request::RequestTxn(txn) => Some(describe_txn(txn)),
            Request::RequestRange(_) => None,
        });
        described.collect::<Vec<_>>().join(", ")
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
