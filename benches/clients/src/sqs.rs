//! Loads on the SQS JSON protocol, over one keep-alive HTTP connection per client.

use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
};

use crate::{
    Result, Spec,
    load::{Step, stopped},
};

const BATCH: usize = 10;

pub(crate) struct Client {
    host: &'static str,
    socket: BufReader<TcpStream>,
    url: Value,
    send: String,
    consume: bool,
}

impl Client {
    pub(crate) async fn connect(spec: &'static Spec, index: u64) -> Result<Self> {
        let host = spec.endpoint(index)?;
        let socket = TcpStream::connect(host).await?;
        socket.set_nodelay(true)?;
        let (socket, consume) = (BufReader::new(socket), spec.op() == "sqs-cycle");
        let mut client = Self { host, socket, url: Value::Null, send: String::new(), consume };
        client.url = client.call("CreateQueue", r#"{"QueueName":"bench"}"#).await?["QueueUrl"].take();
        let entries: Vec<_> =
            (0..BATCH).map(|id| json!({"Id": id.to_string(), "MessageBody": spec.payload()})).collect();
        client.send = json!({"QueueUrl": client.url, "Entries": entries}).to_string();
        Ok(client)
    }

    async fn call(&mut self, action: &str, body: &str) -> Result<Value> {
        let request = format!(
            "POST / HTTP/1.1\r\nhost: {}\r\nx-amz-target: AmazonSQS.{action}\r\n\
             content-type: application/x-amz-json-1.0\r\ncontent-length: {}\r\n\r\n{body}",
            self.host,
            body.len(),
        );
        self.socket.write_all(request.as_bytes()).await?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if self.socket.read_line(&mut head).await? == 0 {
                return Err("the server closed the connection".into());
            }
        }
        head.make_ascii_lowercase();
        let length =
            head.lines().find_map(|line| line.strip_prefix("content-length:")).ok_or("no content-length")?;
        let mut reply = vec![0; length.trim().parse()?];
        self.socket.read_exact(&mut reply).await?;
        if !head.starts_with("http/1.1 200") {
            return Err(format!("{action}: {}", String::from_utf8_lossy(&reply)).into());
        }
        Ok(serde_json::from_slice(&reply)?)
    }

    /// Calls a batch action, and checks that all `entries` succeeded.
    async fn batch(&mut self, action: &str, body: &str, entries: usize) -> Result<()> {
        let reply = self.call(action, body).await?;
        if reply["Successful"].as_array().map(Vec::len) != Some(entries) {
            return Err(format!("{action}: {}", reply["Failed"]).into());
        }
        Ok(())
    }
}

impl Step for Client {
    /// Sends ten messages. A cycle then receives and deletes ten.
    async fn step(&mut self, _: u64) -> Result<u64> {
        self.batch("SendMessageBatch", &self.send.clone(), BATCH).await?;
        let mut missing = if self.consume { BATCH } else { 0 };
        while missing > 0 {
            let receive = json!({"QueueUrl": self.url, "MaxNumberOfMessages": missing, "WaitTimeSeconds": 1});
            let reply = self.call("ReceiveMessage", &receive.to_string()).await?;
            let entries: Vec<_> = (reply["Messages"].as_array().into_iter().flatten().enumerate())
                .map(|(id, message)| json!({"Id": id.to_string(), "ReceiptHandle": message["ReceiptHandle"]}))
                .collect();
            if !entries.is_empty() {
                let delete = json!({"QueueUrl": self.url, "Entries": entries});
                self.batch("DeleteMessageBatch", &delete.to_string(), entries.len()).await?;
                missing -= entries.len();
            } else if stopped() {
                return Ok(0);
            }
        }
        Ok(BATCH as u64)
    }
}
