//! The SQS listener on the wire: errors, bad input, signatures and TLS. `.ci/sqs` tests it with real clients.

use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader, Read, Write},
    net::{Shutdown, TcpStream},
    time::{Duration, SystemTime},
};

use quorate_coord::client::Options;
use quorate_coord::pb::{
    etcdserverpb::AuthEnableRequest,
    messaging::{
        self, Content, ExecuteRequest, Operation, QueueOperation, messaging_client::MessagingClient,
        operation::Target, queue_operation,
    },
};
use ring::{digest, hmac};
use serde_json::{Value, json};

use crate::{
    common::{Cluster, Node, until},
    program::admin,
    tls,
};

const LIMIT: Duration = Duration::from_secs(60);
const HOST: &str = "localhost:9324";

/// The test cluster reserves this port for metrics, which are off.
fn port(node: &Node) -> u16 {
    node.port + 2
}

async fn start(node: &mut Node) {
    node.start_with(&["--listen-sqs", &format!("127.0.0.1:{}", port(node))]);
    until("the SQS port opens", LIMIT, async || TcpStream::connect(("127.0.0.1", port(node))).is_ok()).await;
}

/// Starts one node with the queue `q`.
async fn cluster() -> Cluster {
    let mut cluster = Cluster::make(1);
    let node = &mut cluster.nodes[0];
    start(node).await;
    let create = || call(node, "CreateQueue", &json!({"QueueName": "q"}));
    until("the queue is created", LIMIT, async || create().status == 200).await;
    cluster
}

fn connect(node: &Node) -> TcpStream {
    let stream = TcpStream::connect(("127.0.0.1", port(node))).unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    stream
}

#[derive(Clone)]
struct Request {
    headers: BTreeMap<&'static str, String>,
    body: String,
}

impl Request {
    fn new(action: &str, body: &(impl ToString + ?Sized)) -> Self {
        let headers = [("host", HOST.to_owned()), ("x-amz-target", format!("AmazonSQS.{action}"))];
        Self { headers: headers.into(), body: body.to_string() }
    }

    /// Returns a request of the query protocol.
    fn form(form: &str) -> Self {
        Self { headers: [("host", HOST.to_owned())].into(), body: form.to_owned() }
    }

    fn with(mut self, name: &'static str, value: &str) -> Self {
        self.headers.insert(name, value.to_owned());
        self
    }

    fn head(&self) -> String {
        let mut headers = self.headers.clone();
        headers.entry("content-length").or_insert_with(|| self.body.len().to_string());
        let lines: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        format!("POST / HTTP/1.1\r\n{lines}\r\n")
    }

    fn send(&self, mut stream: impl Read + Write) -> Reply {
        stream.write_all((self.head() + &self.body).as_bytes()).unwrap();
        Reply::read(&mut BufReader::new(stream))
    }

    /// Signs the headers in `names`, as of `time`.
    fn signed(self, (id, secret): &(String, String), names: &str, time: SystemTime) -> Self {
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let sha256 = |text: &str| hex(digest::digest(&digest::SHA256, text.as_bytes()).as_ref());
        let timestamp = humantime::format_rfc3339_seconds(time).to_string().replace(['-', ':'], "");
        let request = self.with("x-amz-date", &timestamp);
        let headers: String =
            names.split(';').map(|name| format!("{name}:{}\n", request.headers[name])).collect();
        let canonical = format!("POST\n/\n\n{headers}\n{names}\n{}", sha256(&request.body));
        let scope = format!("{}/eu-west-1/sqs/aws4_request", &timestamp[..8]);
        let text = format!("AWS4-HMAC-SHA256\n{timestamp}\n{scope}\n{}", sha256(&canonical));
        let tag = scope.split('/').chain([&*text]).fold(format!("AWS4{secret}").into_bytes(), |key, part| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes()).as_ref().to_vec()
        });
        let fields = format!("Credential={id}/{scope}, SignedHeaders={names}, Signature={}", hex(&tag));
        request.with("authorization", &format!("AWS4-HMAC-SHA256 {fields}"))
    }
}

#[derive(Debug)]
struct Reply {
    status: u16,
    headers: BTreeMap<String, String>,
    /// JSON, or else the text.
    body: Value,
}

impl Reply {
    fn read(stream: &mut impl BufRead) -> Self {
        let mut lines = stream.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty());
        let status = lines.next().expect("a response").split(' ').nth(1).unwrap().parse().unwrap();
        let header =
            |line: String| line.split_once(": ").map(|(name, value)| (name.to_owned(), value.to_owned()));
        let headers: BTreeMap<_, _> = lines.filter_map(header).collect();
        let mut body = vec![0; headers.get("content-length").map_or(0, |length| length.parse().unwrap())];
        stream.read_exact(&mut body).unwrap();
        Self {
            status,
            headers,
            body: serde_json::from_slice(&body).unwrap_or_else(|_| String::from_utf8(body).unwrap().into()),
        }
    }

    /// Returns the error's type, or an empty string for a success.
    fn error(&self) -> &str {
        assert_eq!(self.status == 200, self.body["__type"].is_null(), "{self:?}");
        self.body["__type"].as_str().map_or("", |name| name.strip_prefix("com.amazonaws.sqs#").unwrap())
    }
}

fn call(node: &Node, action: &str, body: &Value) -> Reply {
    Request::new(action, body).send(connect(node))
}

/// Lists the queues with an access key's id and secret. Returns as [`Reply::error`].
pub(crate) fn signed_request_error(port: u16, key: &(String, String)) -> String {
    send_signed(port, key, Request::new("ListQueues", "{}")).error().to_owned()
}

/// Calls an action with an access key's id and secret, and returns the body of the reply.
pub(crate) fn signed_call(port: u16, key: &(String, String), action: &str, body: &Value) -> Value {
    send_signed(port, key, Request::new(action, body)).body
}

fn send_signed(port: u16, key: &(String, String), request: Request) -> Reply {
    let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    request.signed(key, "host;x-amz-date;x-amz-target", SystemTime::now()).send(stream)
}

/// Sends a message to the queue `q` through gRPC.
async fn send_content(node: &Node, content: Content) {
    let send =
        queue_operation::Action::Send(messaging::Send { content: Some(content), ..Default::default() });
    let target = Target::Queue(QueueOperation { queue: "q".into(), action: Some(send) });
    let operations = vec![Operation { target: Some(target) }];
    let request = ExecuteRequest { operations, ..ExecuteRequest::default() };
    let response = MessagingClient::new(node.channel()).execute(request).await.unwrap().into_inner();
    assert!(response.succeeded, "{response:?}");
}

#[tokio::test]
async fn invalid_requests_get_the_protocols_errors() {
    let cluster = cluster().await;
    let node = &cluster.nodes[0];
    let attribute =
        |name: &str, value: Value| json!({"MessageBody": "x", "MessageAttributes": {name: value}});
    let text = || json!({"DataType": "String", "StringValue": "x"});
    let entries =
        |ids: &[&str]| json!({"Entries": ids.iter().map(|id| json!({"Id": id})).collect::<Vec<_>>()});
    let half = "x".repeat((1 << 19) + 1);
    let halves = json!([{"Id": "a", "MessageBody": half}, {"Id": "b", "MessageBody": half}]);
    let invalid = "InvalidParameterValue";
    for (action, mut body, error) in [
        ("Frobnicate", json!({}), "InvalidAction"),
        ("AddPermission", json!({}), "UnsupportedOperation"),
        ("SendMessage", json!({}), "MissingParameter"),
        ("SendMessage", json!({"MessageBody": 7}), "SerializationException"),
        ("SendMessage", json!({"MessageBody": "a\u{0}"}), "InvalidMessageContents"),
        ("SendMessage", json!({"MessageBody": "a\u{ffff}"}), "InvalidMessageContents"),
        ("SendMessage", json!({"MessageBody": half.repeat(2)}), invalid),
        ("SendMessage", json!({"MessageBody": "x", "DelaySeconds": -1}), invalid),
        ("SendMessage", attribute("aWs.x", text()), invalid),
        ("SendMessage", attribute("a..b", text()), invalid),
        ("SendMessage", attribute("a", json!({"DataType": "String", "StringValue": "\u{0}"})), invalid),
        ("SendMessage", attribute("a", json!({"DataType": "Number", "StringValue": "NaN"})), invalid),
        ("SendMessage", attribute("a", json!({"DataType": "Binary", "BinaryValue": "!"})), invalid),
        ("SendMessage", attribute("a", json!({"DataType": "Binary", "StringValue": "x"})), invalid),
        ("SendMessage", json!({"MessageBody": "x", "MessageSystemAttributes": {"a": text()}}), invalid),
        ("SendMessageBatch", json!({"Entries": halves}), "BatchRequestTooLong"),
        ("DeleteMessageBatch", entries(&[]), "EmptyBatchRequest"),
        ("DeleteMessageBatch", entries(&["a"; 11]), "TooManyEntriesInBatchRequest"),
        ("DeleteMessageBatch", entries(&["a", "a"]), "BatchEntryIdsNotDistinct"),
        ("DeleteMessageBatch", entries(&["a b"]), "InvalidBatchEntryId"),
        ("DeleteMessage", json!({"ReceiptHandle": "x"}), "ReceiptHandleIsInvalid"),
        ("ReceiveMessage", json!({"MaxNumberOfMessages": 0}), invalid),
        ("ReceiveMessage", json!({"WaitTimeSeconds": 21}), invalid),
        ("CreateQueue", json!({"QueueName": "a b"}), invalid),
        ("CreateQueue", json!({"QueueName": "a.fifo"}), invalid),
        ("SetQueueAttributes", json!({"Attributes": {"QueueArn": "x"}}), "InvalidAttributeName"),
        ("SetQueueAttributes", json!({"Attributes": {"DelaySeconds": "901"}}), "InvalidAttributeValue"),
        ("SetQueueAttributes", json!({"Attributes": {"RedrivePolicy": "{"}}), "InvalidParameterValue"),
        ("GetQueueAttributes", json!({"AttributeNames": ["Color"]}), "InvalidAttributeName"),
    ] {
        body["QueueUrl"] = "https://elsewhere.example/1/q".into();
        let reply = call(node, action, &body);
        assert_eq!(reply.error(), error, "{action} {:.200}: {reply:?}", body.to_string());
    }

    let unknown = json!({"Ignored": [{"a": "[[[[[[[[[[[[[[[[[[[[\\\"[[[[[[[[[[[[[[[[[[[["}]}).to_string();
    for (body, error) in [
        (unknown, ""),
        ("[]".to_owned(), "SerializationException"),
        (r#"{"QueueNamePrefix": "a"#.to_owned(), "SerializationException"),
        (format!(r#"{{"a": {}{}}}"#, "[".repeat(100_000), "]".repeat(100_000)), "SerializationException"),
        (format!(r#"{{"TagKeys": [{}""]}}"#, r#""","#.repeat(100_000)), "SerializationException"),
    ] {
        assert_eq!(Request::new("ListQueues", &body).send(connect(node)).error(), error, "{body:.40}");
    }
    let huge = Request::new("SendMessage", "").with("content-length", "1000000000");
    assert_eq!(huge.send(connect(node)).error(), "RequestEntityTooLarge");

    let reply = call(node, "GetQueueUrl", &json!({"QueueName": "a\r\nx-injected: 1".repeat(1000)}));
    assert_eq!(reply.headers["x-amzn-query-error"], "AWS.SimpleQueueService.NonExistentQueue;Sender");
    assert!(!reply.headers.contains_key("x-injected") && reply.body.to_string().len() < 1000, "{reply:?}");
    let get_url = Request::new("GetQueueUrl", &json!({"QueueName": "q"}));
    assert_eq!(get_url.send(connect(node)).body["QueueUrl"], format!("http://{HOST}/000000000000/q"));
    let reply = get_url.with("host", "<b>/x").send(connect(node));
    assert!(reply.error() == "AccessDenied" && !reply.body.to_string().contains("<b>"), "{reply:?}");
    assert_eq!(call(node, "ReceiveMessage", &json!({"QueueUrl": "q"})).body, json!({}), "nothing was sent");
}

#[tokio::test]
async fn the_query_protocol_is_served_except_to_web_pages() {
    let cluster = cluster().await;
    let node = &cluster.nodes[0];
    let expect = |request: Request, status, text: &str| {
        let reply = request.send(connect(node));
        assert!(reply.status == status && reply.body.as_str().unwrap().contains(text), "{reply:?}");
    };
    expect(Request::form("Action=SendMessage&QueueUrl=q&MessageBody=a+%3Cb%3E"), 200, "<MessageId>");
    let purge = "Action=PurgeQueue&QueueUrl=q";
    expect(Request::form(purge).with("origin", "https://pages.example"), 403, "<Code>AccessDenied</Code>");
    let mut image = connect(node);
    write!(image, "GET /?{purge} HTTP/1.1\r\nhost: {HOST}\r\n\r\n").unwrap();
    assert_eq!(Reply::read(&mut BufReader::new(image)).status, 400);
    expect(Request::form("Action=ReceiveMessage&QueueUrl=q"), 200, "<Body>a &lt;b&gt;</Body>");
    expect(
        Request::form("Action=PurgeQueue&QueueUrl=none"),
        400,
        "<Code>AWS.SimpleQueueService.NonExistentQueue<",
    );
}

#[tokio::test]
async fn the_checksum_covers_attributes_as_sanitized_for_xml() {
    let cluster = cluster().await;
    let node = &cluster.nodes[0];
    let attribute =
        messaging::Attribute { name: "größe".into(), r#type: "String".into(), value: "\u{1}".into() };
    let content = Content { body: "x".into(), attributes: vec![attribute], ..Content::default() };
    send_content(node, content).await;
    let receive = Request::form("Action=ReceiveMessage&QueueUrl=q&MessageAttributeName.1=All");
    let received = receive.send(connect(node));

    let attributes = json!({"größe": {"DataType": "String", "StringValue": "\u{fffd}"}});
    let send = json!({"QueueUrl": "q", "MessageBody": "x", "MessageAttributes": attributes});
    let sent = call(node, "SendMessage", &send);
    let checksum =
        format!("<MD5OfMessageAttributes>{}<", sent.body["MD5OfMessageAttributes"].as_str().unwrap());
    assert!(received.body.as_str().unwrap().contains(&checksum), "{received:?}");
}

#[tokio::test]
async fn the_fifo_attribute_can_be_repeated_but_not_changed() {
    let cluster = cluster().await;
    let node = &cluster.nodes[0];
    call(node, "CreateQueue", &json!({"QueueName": "q.fifo", "Attributes": {"FifoQueue": "true"}}));
    for (value, error) in [("true", ""), ("false", "InvalidAttributeValue")] {
        let set = json!({"QueueUrl": "q.fifo", "Attributes": {"FifoQueue": value}});
        assert_eq!(call(node, "SetQueueAttributes", &set).error(), error);
    }
}

#[tokio::test]
async fn a_fifo_batch_is_stored_whole_or_not_at_all() {
    let cluster = cluster().await;
    let node = &cluster.nodes[0];
    call(node, "CreateQueue", &json!({"QueueName": "q.fifo", "Attributes": {"FifoQueue": "true"}}));
    let entry =
        |id: &str| json!({"Id": id, "MessageBody": id, "MessageGroupId": "g", "MessageDeduplicationId": id});
    let send = |second| {
        call(
            node,
            "SendMessageBatch",
            &json!({"QueueUrl": "q.fifo", "Entries": [entry("1"), second, entry("3")]}),
        )
    };
    for (field, value, error) in [
        ("MessageDeduplicationId", Value::Null, "InvalidParameterValue"),
        ("MessageGroupId", Value::Null, "MissingParameter"),
        ("MessageBody", "\0".into(), "InvalidMessageContents"),
    ] {
        let mut second = entry("2");
        second[field] = value;
        assert_eq!(send(second).error(), error);
    }
    let receive =
        json!({"QueueUrl": "q.fifo", "MaxNumberOfMessages": 10, "ReceiveRequestAttemptId": "first"});
    assert_eq!(call(node, "ReceiveMessage", &receive).body, json!({}));
    assert_eq!(send(entry("2")).error(), "");
    let [first, retry] = [(); 2].map(|()| call(node, "ReceiveMessage", &receive).body);
    assert_eq!((first["Messages"].as_array().unwrap().len(), &first), (3, &retry));
}

#[tokio::test]
async fn trace_headers_redrive_policies_and_earlier_receipts_are_kept() {
    let cluster = cluster().await;
    let node = &cluster.nodes[0];
    let policy = r#"{"deadLetterTargetArn":"arn:aws:sqs:eu-west-1:123456789012:q","maxReceiveCount":4}"#;
    let attributes = json!({"RedrivePolicy": policy, "MaximumQueueSize": "9000"});
    assert_eq!(
        call(node, "CreateQueue", &json!({"QueueName": "jobs", "Attributes": attributes})).error(),
        ""
    );
    let get = json!({"QueueUrl": "jobs", "AttributeNames": ["RedrivePolicy", "MaximumQueueSize"]});
    assert_eq!(call(node, "GetQueueAttributes", &get).body["Attributes"], attributes);

    let send = Request::new("SendMessage", &json!({"QueueUrl": "jobs", "MessageBody": "x"}));
    assert_eq!(send.with("x-amzn-trace-id", "Root=1-2-3").send(connect(node)).error(), "");
    let receive = json!({"QueueUrl": "jobs", "VisibilityTimeout": 0, "AttributeNames": ["AWSTraceHeader"]});
    let [slow, _again] = [(); 2].map(|()| call(node, "ReceiveMessage", &receive).body["Messages"][0].take());
    assert_eq!(slow["Attributes"], json!({"AWSTraceHeader": "Root=1-2-3"}));
    call(node, "DeleteMessage", &json!({"QueueUrl": "jobs", "ReceiptHandle": slow["ReceiptHandle"]}));
    assert_eq!(call(node, "ReceiveMessage", &receive).body, json!({}));
}

#[tokio::test]
async fn stalled_consumers_cost_another_queue_no_delivery() {
    let mut cluster = Cluster::make(1);
    let node = &mut cluster.nodes[0];
    node.configure("", "[limits]\nanswer-bytes = 2097152\n");
    start(node).await;
    for queue in ["stalled", "healthy"] {
        until("the queue exists", LIMIT, async || {
            call(node, "CreateQueue", &json!({"QueueName": queue})).status == 200
        })
        .await;
        call(node, "SendMessage", &json!({"QueueUrl": queue, "MessageBody": "x".repeat(1_000_000)}));
    }
    let request = Request::new("ReceiveMessage", &json!({"QueueUrl": "stalled", "VisibilityTimeout": 0}));
    let _stalled = [(); 2].map(|()| {
        let mut stream = connect(node);
        stream.write_all((request.head() + &request.body).repeat(10).as_bytes()).unwrap();
        stream.peek(&mut [0]).unwrap();
        stream
    });
    let receive = json!({"QueueUrl": "healthy", "AttributeNames": ["ApproximateReceiveCount"]});
    let reply = call(node, "ReceiveMessage", &receive);
    assert_eq!(reply.body["Messages"][0]["Attributes"], json!({"ApproximateReceiveCount": "1"}));
    node.logged(&["does not read"]).await;
}

#[tokio::test]
async fn a_stalled_request_times_out() {
    let mut cluster = Cluster::make(1);
    let node = &mut cluster.nodes[0];
    node.configure("", "[limits]\nrequest-seconds = 1\n");
    start(node).await;
    let request = Request::new("ListQueues", "{").with("content-length", "2");
    // On a busy machine, the time limit may close the connection before the headers are read.
    until("the request times out", LIMIT, async || {
        let (mut stream, mut reply) = (connect(node), String::new());
        let _closed = stream.write_all((request.head() + &request.body).as_bytes());
        let _reset = stream.read_to_string(&mut reply);
        reply.starts_with("HTTP/1.1 408") && reply.contains("#RequestTimeout")
    })
    .await;
}

#[tokio::test]
async fn a_binary_body_is_delivered_as_base64() {
    let cluster = cluster().await;
    let node = &cluster.nodes[0];
    send_content(node, Content { body: vec![0xff, 0, 0xfe].into(), ..Content::default() }).await;
    let reply = call(node, "ReceiveMessage", &json!({"QueueUrl": "q", "MessageAttributeNames": ["All"]}));
    let message = &reply.body["Messages"][0];
    assert_eq!(
        (&message["Body"], &message["MD5OfBody"]),
        (&json!("/wD+"), &json!("debb2af031d0c029332c113a2dbbb136"))
    );
    assert_eq!(message["MessageAttributes"]["quorate.encoding"]["StringValue"], "base64");
}

/// Starts a long poll, and returns once the server is handling it.
fn long_poll(node: &Node) -> BufReader<TcpStream> {
    let request = Request::new("ReceiveMessage", &json!({"QueueUrl": "q", "WaitTimeSeconds": 20}));
    let request = request.with("expect", "100-continue");
    let mut stream = BufReader::new(connect(node));
    stream.get_mut().write_all(request.head().as_bytes()).unwrap();
    assert_eq!(Reply::read(&mut stream).status, 100);
    stream.get_mut().write_all(request.body.as_bytes()).unwrap();
    assert_eq!(call(node, "ListQueues", &json!({})).error(), "");
    stream
}

#[tokio::test]
async fn a_long_poll_ends_with_its_connection_or_the_server() {
    let mut cluster = cluster().await;
    let node = &mut cluster.nodes[0];
    let mut abandoned = long_poll(node);
    abandoned.get_ref().shutdown(Shutdown::Write).unwrap();
    assert_eq!(abandoned.fill_buf().unwrap(), b"", "the server closes the connection without a response");
    let mut waiting = long_poll(node);
    assert_eq!(call(node, "SendMessage", &json!({"QueueUrl": "q", "MessageBody": "x"})).error(), "");
    assert_eq!(Reply::read(&mut waiting).body["Messages"][0]["Body"], "x");
    assert_eq!(call(node, "PurgeQueue", &json!({"QueueUrl": "q"})).error(), "");

    let mut interrupted = long_poll(node);
    node.stop("TERM");
    let reply = Reply::read(&mut interrupted);
    assert_eq!((reply.status, reply.body), (200, json!({})));
}

/// Enables authentication, with a user `ann` who may use only `q`. Returns her access key.
async fn enable_authentication(node: &Node) -> (String, String) {
    admin(node, &["user add root --no-password", "user grant-role root root"]);
    admin(node, &["user add ann --no-password", "role add ann", "user grant-role ann ann"]);
    admin(node, &["role grant-permission ann readwrite quorate/queues/q"]);
    let client = Options::new().timeout(LIMIT).connect([node.endpoint()]).await.unwrap();
    let key = client.create_access_key("ann").await.unwrap();
    client.run(AuthEnableRequest {}).await.unwrap();
    (key.id, key.secret)
}

#[tokio::test]
async fn only_a_valid_signature_logs_in() {
    let cluster = cluster().await;
    let node = &cluster.nodes[0];
    let key = enable_authentication(node).await;
    let (names, now, hour) = ("host;x-amz-date;x-amz-target", SystemTime::now(), Duration::from_secs(3600));
    let send = |queue: &str| Request::new("SendMessage", &json!({"QueueUrl": queue, "MessageBody": "x"}));
    let valid = send("q").signed(&key, names, now);
    let form = Request::form("Action=GetQueueUrl&QueueName=q").signed(&key, "host;x-amz-date", now);
    let mismatch = "SignatureDoesNotMatch";
    for (case, request, error) in [
        ("the first request after enabling", valid.clone(), ""),
        ("unsigned", send("q"), "MissingAuthenticationToken"),
        ("unknown key", send("q").signed(&("QK0".into(), key.1.clone()), names, now), "InvalidClientTokenId"),
        ("wrong secret", send("q").signed(&(key.0.clone(), "guess".into()), names, now), mismatch),
        ("changed body", Request { body: valid.body.replace('x', "y"), ..valid.clone() }, mismatch),
        ("changed action", valid.clone().with("x-amz-target", "AmazonSQS.DeleteQueue"), mismatch),
        ("changed host", valid.clone().with("host", "other.example"), mismatch),
        ("old", send("q").signed(&key, names, now - hour), "RequestExpired"),
        ("future", send("q").signed(&key, names, now + hour), "RequestExpired"),
        ("unsigned action", send("q").signed(&key, "host;x-amz-date", now), "IncompleteSignature"),
        ("unsigned host", send("q").signed(&key, "x-amz-date;x-amz-target", now), "IncompleteSignature"),
        ("repeated header", send("q").signed(&key, "host;host;x-amz-target", now), "IncompleteSignature"),
        ("invalid date", valid.clone().with("x-amz-date", "2024"), "IncompleteSignature"),
        ("other scheme", valid.clone().with("authorization", "Bearer x"), "IncompleteSignature"),
        ("a form", form.clone(), ""),
        (
            "a form turned into JSON",
            form.with("x-amz-target", "AmazonSQS.DeleteQueue"),
            "IncompleteSignature",
        ),
        ("other queue", send("other").signed(&key, names, now), "AccessDenied"),
    ] {
        let reply = request.send(connect(node));
        assert_eq!(reply.error(), error, "{case}: {reply:?}");
    }
    let count = json!({"QueueUrl": "q", "AttributeNames": ["ApproximateNumberOfMessages"]});
    let reply = Request::new("GetQueueAttributes", &count).signed(&key, names, now).send(connect(node));
    assert_eq!(reply.body, json!({"Attributes": {"ApproximateNumberOfMessages": "1"}}));
}

#[tokio::test]
async fn a_client_certificate_logs_in() {
    let mut cluster = cluster().await;
    let node = &mut cluster.nodes[0];
    let key = enable_authentication(node).await;
    node.kill();

    let ca = tls::authority("ca", 365);
    tls::require_tls(node, &ca, 365);
    start(node).await;

    let connect_as = |name: &str| tls::connect_as(&ca, name, &["h2", "http/1.1"], connect(node));
    let request = Request::new("GetQueueUrl", &json!({"QueueName": "q"}));
    until("the node is ready", LIMIT, async || request.send(connect_as("ann")).status != 503).await;
    assert_eq!(request.send(connect_as("ann")).body["QueueUrl"], format!("https://{HOST}/000000000000/q"));
    let signed = |key: &(String, String)| request.clone().signed(key, "host;x-amz-target", SystemTime::now());
    let placeholder = ("x".to_owned(), "x".to_owned());
    assert_eq!(signed(&placeholder).send(connect_as("ann")).error(), "");
    assert_eq!(signed(&placeholder).send(connect_as("eve")).error(), "AccessDenied");
    assert_eq!(signed(&key).send(connect_as("eve")).error(), "");
    assert_eq!(signed(&(key.0, "guess".into())).send(connect_as("ann")).error(), "SignatureDoesNotMatch");
}

#[tokio::test]
async fn an_attribute_that_promises_protection_is_refused() {
    let cluster = cluster().await;
    let node = &cluster.nodes[0];
    for (name, refused, accepted) in [
        ("Policy", "{}", ""),
        ("RedriveAllowPolicy", r#"{"redrivePermission":"denyAll"}"#, r#"{"redrivePermission": "allowAll"}"#),
        ("KmsMasterKeyId", "alias/payments", ""),
        ("SqsManagedSseEnabled", "true", "false"),
    ] {
        let create = |value| json!({"QueueName": name, "QueueUrl": name, "Attributes": {name: value}});
        assert_eq!(call(node, "CreateQueue", &create(refused)).error(), "InvalidAttributeValue", "{name}");
        assert_eq!(call(node, "CreateQueue", &create(accepted)).error(), "", "{name}");
        assert_eq!(
            call(node, "SetQueueAttributes", &create(refused)).error(),
            "InvalidAttributeValue",
            "{name}"
        );

        let update = json!({"operations": [{"queue": {"queue": name, "update": {"annotations": [{"name": name, "value": refused}]}}}]});
        let native = crate::server::request(
            node.port,
            "POST /v3/messaging/execute",
            "Host: localhost",
            &update.to_string(),
        );
        assert!(native.starts_with("HTTP/1.1 400 ") && native.contains("is not supported"), "{native}");
    }
}

#[tokio::test]
async fn only_a_queue_that_sqs_creates_has_a_retention_period_by_default() {
    let cluster = cluster().await;
    let node = &cluster.nodes[0];
    crate::program::admin(node, &["queue create native"]);
    for (name, period) in [("native", "0"), ("new", "345600")] {
        assert_eq!(call(node, "CreateQueue", &json!({"QueueName": name})).error(), "");
        let get = json!({"QueueUrl": name, "AttributeNames": ["MessageRetentionPeriod"]});
        assert_eq!(
            call(node, "GetQueueAttributes", &get).body["Attributes"]["MessageRetentionPeriod"],
            period
        );
    }
}
