//! Seeds for the targets `messaging`, `sqs`, `resp` and `dns`.

use prost::Message as _;
use quorate_coord::pb::messaging::{
    Acknowledge, AcknowledgeEntries, Append, ChangeVisibility, Content, CreateGroup, Empty, EntryId,
    ExecuteRequest, Field, Operation, QueueChange, QueueOperation, QueueSettings, ReadGroup, ReadRange,
    Receive, Redrive, Send, StreamOperation, Trim, operation::Target, queue_operation::Action as Queue,
    stream_operation::Action as Stream, trim::Keep,
};

/// Each seed is a longer prefix of one scenario, followed by enough ticks to end its timeouts.
pub(crate) fn requests() -> Vec<Vec<u8>> {
    let queue =
        |name: &str, action| Target::Queue(QueueOperation { queue: name.into(), action: Some(action) });
    let stream = |action| Target::Stream(StreamOperation { stream: "s".into(), action: Some(action) });
    let settings = QueueSettings {
        dead_letter_queue: Some("d.fifo".into()),
        max_receives: Some(1),
        ..Default::default()
    };
    let content =
        Content { body: "b".into(), group: "g".into(), deduplication_id: "1".into(), ..Default::default() };
    let append = Append {
        fields: vec![Field { name: "f".into(), value: "v".into() }],
        ms: Some(1),
        ..Default::default()
    };
    let (group, ids) = (
        CreateGroup { group: "g".into(), create_stream: true, ..Default::default() },
        vec![EntryId { ms: 1, sequence: 0 }],
    );
    let scenario = [
        queue("d.fifo", Queue::Create(QueueChange::default())),
        queue("q.fifo", Queue::Create(QueueChange { settings: Some(settings), ..Default::default() })),
        queue("q.fifo", Queue::Send(Send { content: Some(content), ..Default::default() })),
        stream(Stream::CreateGroup(group)),
        stream(Stream::Append(append.clone())),
        stream(Stream::Append(append)),
        queue("q.fifo", Queue::Receive(Receive::default())),
        queue("q.fifo", Queue::ChangeVisibility(ChangeVisibility { receipt: "1-1-0".into(), seconds: 0 })),
        queue("q.fifo", Queue::Acknowledge(Acknowledge { receipt: "1-1-0".into(), accept_earlier: false })),
        queue("d.fifo", Queue::Redrive(Redrive::default())),
        stream(Stream::ReadGroup(ReadGroup {
            group: "g".into(),
            consumer: "c".into(),
            ..Default::default()
        })),
        stream(Stream::Acknowledge(AcknowledgeEntries { group: "g".into(), ids, ..Default::default() })),
        stream(Stream::Trim(Trim { keep: Some(Keep::MaxLength(1)), ..Default::default() })),
        stream(Stream::Range(ReadRange::default())),
        queue("q.fifo", Queue::Purge(Empty {})),
    ];
    let encoded = scenario.map(|target| {
        let operations = vec![Operation { target: Some(target) }];
        ExecuteRequest { operations, ..Default::default() }.encode_length_delimited_to_vec()
    });
    (1..=encoded.len()).map(|length| [encoded[..length].concat(), vec![0; 4]].concat()).collect()
}

pub(crate) fn sqs() -> Vec<Vec<u8>> {
    let signature = format!(
        "AWS4-HMAC-SHA256 Credential=QK1/20240229/us-east-1/sqs/aws4_request, \
         SignedHeaders=host;x-amz-date;x-amz-target, Signature={}\n20240229T120000Z\n/a%20b?y=2&x=1",
        "ab".repeat(32)
    );
    let bodies = [
        r#""QueueName":"q.fifo","Attributes":{"FifoQueue":"true","DelaySeconds":"1"},"tags":{"a":"b"}"#,
        r#""Attributes":{"RedrivePolicy":"{\"deadLetterTargetArn\":\"arn:aws:sqs:r:0:d\",\"maxReceiveCount\":2}"}"#,
        r#""MessageBody":"\u00e9","DelaySeconds":1,"MessageGroupId":"g","MessageDeduplicationId":"1""#,
        r#""MessageBody":"b","MessageAttributes":{"n":{"DataType":"Number","StringValue":"1.5e3"}}"#,
        r#""Entries":[{"Id":"1","MessageBody":"b","MessageAttributes":{"b":{"DataType":"Binary","BinaryValue":"YQ=="}}}]"#,
        r#""Entries":[{"Id":"1","ReceiptHandle":"1-1-1","VisibilityTimeout":0}]"#,
        r#""MaxNumberOfMessages":10,"WaitTimeSeconds":20,"AttributeNames":["All"],"MessageAttributeNames":["a.*"]"#,
        r#""QueueNamePrefix":"q","MaxResults":1,"NextToken":"q""#,
        r#""Tags":{"a":"b"},"TagKeys":["a"],"SourceArn":"arn:aws:sqs:r:0:d""#,
        r#""Unknown":[[[{"a":null}]]]"#,
    ];
    let bodies = bodies.map(|fields| format!(r#"{{"QueueUrl":"http://h/000000000000/q",{fields}}}"#));
    bodies.into_iter().chain([signature]).map(String::into_bytes).collect()
}

pub(crate) fn resp() -> Vec<Vec<u8>> {
    let commands = [
        "HELLO 3 AUTH ann secret SETNAME n",
        "XADD s NOMKSTREAM MAXLEN ~ 10 LIMIT 5 1-* f v",
        "XADD s IDMP producer key * f v",
        "XREVRANGE s + (1-1 COUNT 2",
        "XREAD COUNT 1 BLOCK 0 STREAMS a b $ +",
        "XREADGROUP GROUP g c NOACK STREAMS s >",
        "XGROUP CREATE s g $ MKSTREAM ENTRIESREAD 1",
        "XPENDING s g IDLE 5 - + 10 c",
        "XCLAIM s g c 0 1-1 IDLE 1 RETRYCOUNT 2 FORCE JUSTID LASTID 2",
        "XAUTOCLAIM s g c 0 0 COUNT 1 JUSTID",
        "XINFO STREAM s FULL COUNT 1",
        "XSETID s 5-5 ENTRIESADDED 9 MAXDELETEDID 1",
        "SCAN 0 MATCH [a-c]*\\? COUNT 5 TYPE stream",
    ];
    let both_forms = |command: &str| {
        let words: Vec<_> = command.split(' ').map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
        format!("*{}\r\n{}{command}\r\n", words.len(), words.concat()).into_bytes()
    };
    commands.map(both_forms).to_vec()
}

pub(crate) fn dns() -> Vec<Vec<u8>> {
    let query = |name: &str, kind: u8, edns: bool| {
        let mut bytes = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, edns.into()];
        bytes.extend(name.split('.').flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat()));
        bytes.extend([0, 0, kind, 0, 1]);
        bytes.extend(if edns { &[0, 0, 41, 16, 0, 0, 0, 0, 0, 0, 0][..] } else { &[] });
        bytes
    };
    let names = [
        ("web.service.q", 1),
        ("T1.web.service.q", 28),
        ("_web._tcp.service.q", 33),
        ("q", 6),
        ("0a000001.addr.q", 1),
    ];
    let queries =
        names.into_iter().flat_map(|(name, kind)| [false, true].map(|edns| query(name, kind, edns)));
    queries.chain([br#"{"Op":0,"Addr":"[fd00::1]:80","Tags":["a"]}"#.to_vec()]).collect()
}
