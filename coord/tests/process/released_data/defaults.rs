//! Queues and streams that were written with a release's defaults keep them, whatever the later defaults are.

use std::path::Path;

use quorate_coord::{
    client::Client,
    pb::messaging::{
        Empty, ExecuteRequest, Operation, QueueOperation, operation::Target, outcome, queue_operation::Action,
    },
};
use serde_json::json;

use super::{HOUR, printed, printed_field};
use crate::{resp, sqs::signed_call};

pub(super) async fn check_default_retention(root: &Client, part: &str) {
    let queue = root.queue(format!("{part}-plain"));
    assert_eq!(queue.info().await.unwrap().retention, 4 * 24 * HOUR);
    let messages = queue.peek(0, 10).await.unwrap().into_iter();
    assert_eq!(Vec::from_iter(messages.map(|it| (it.message.body, it.is_hidden))), [("kept".into(), false)]);
}

/// A queue counts its messages only from cluster version 4, so this shows under which version its one message was applied.
pub(super) async fn check_sent_total(root: &Client, part: &str, is_counted: bool) {
    let describe =
        QueueOperation { queue: format!("{part}-plain"), action: Some(Action::Describe(Empty {})) };
    let operations = vec![Operation { target: Some(Target::Queue(describe)) }];
    let mut response = root.run(ExecuteRequest { operations, ..ExecuteRequest::default() }).await.unwrap();

    let Some(outcome::Result::Queue(result)) = response.outcomes.remove(0).result else { panic!("no queue") };
    assert_eq!(result.queues[0].totals.unwrap_or_default().sent, u64::from(is_counted), "{part}");
}

/// The release stored a policy and a key id, and enforced neither. Reporting them would claim a protection.
pub(super) fn check_sqs_attributes(dir: &Path, part: &str, sqs_port: u16) {
    let [id, secret] = ["/id", "/secret"].map(|field| printed_field(dir, "root-access-key", field));
    let url = format!("http://127.0.0.1:{sqs_port}/000000000000/{part}-policy");
    let request = json!({"QueueUrl": url, "AttributeNames": ["Policy", "KmsMasterKeyId", "DelaySeconds"]});

    let attributes = json!({"DelaySeconds": "0"});
    let reply = signed_call(sqs_port, &(id, secret), "GetQueueAttributes", &request);
    assert_eq!(reply, json!({"Attributes": attributes}));
}

/// A producer has used 101 keys. It has then repeated the last, which was remembered, and the first, which was not.
pub(super) async fn check_idempotent_appends(root: &Client, dir: &Path, part: &str, resp_port: u16) {
    let name = format!("{part}-keyed");
    let ids = printed(dir, &name);
    let keys = (0..=100).chain([0]).map(|key: u32| vec![("key".into(), key.to_string().into())]);
    let expected = Vec::from_iter(ids.lines().map(str::to_owned).zip(keys));
    assert_eq!(expected.len(), 102);
    let entries = root.stream(&*name).range(.., 1000).await.unwrap();
    assert_eq!(Vec::from_iter(entries.into_iter().map(|it| (it.id.to_string(), it.fields))), expected);

    // The keys have expired by the calendar, so the leader deletes them, and only the totals remain.
    let mut redis = resp::Client::at(resp_port);
    redis.expect("AUTH root root-password", "+OK");
    let info = redis.ask(&format!("XINFO STREAM {name}"));
    assert!(info.contains("idmp-duration :100 idmp-maxsize :100 "), "{info}");
    assert!(info.contains("iids-added :102 iids-duplicates :1 "), "{info}");
}
