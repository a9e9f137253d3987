//! Loads on Redis Streams, over one RESP2 connection per client.

use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
};

use crate::{Result, Spec, load::Step};

pub(crate) struct Client {
    spec: &'static Spec,
    socket: BufReader<TcpStream>,
    value: String,
}

fn encode(command: &[&str]) -> String {
    let arguments = command.iter().map(|argument| format!("${}\r\n{argument}\r\n", argument.len()));
    std::iter::once(format!("*{}\r\n", command.len())).chain(arguments).collect()
}

impl Client {
    pub(crate) async fn connect(spec: &'static Spec, index: u64) -> Result<Self> {
        let socket = TcpStream::connect(spec.endpoint(index)?).await?;
        socket.set_nodelay(true)?;
        let mut client = Self { spec, socket: BufReader::new(socket), value: spec.payload() };
        if index == 0 && spec.op() == "stream-fill" {
            client.call(&encode(&["XGROUP", "CREATE", "bench", "group", "0", "MKSTREAM"]), 1).await?;
        }
        Ok(client)
    }

    /// Sends a pipeline, and returns the scalars of its `replies` in order. No string may contain a newline.
    async fn call(&mut self, pipeline: &str, replies: usize) -> Result<Vec<String>> {
        self.socket.write_all(pipeline.as_bytes()).await?;
        let (mut missing, mut scalars) = (replies, Vec::new());
        while missing > 0 {
            missing -= 1;
            let line = self.line().await?;
            match line.split_at_checked(1) {
                Some(("*" | "$", "-1")) => {}
                Some(("*", length)) => missing += length.parse::<usize>()?,
                Some(("$", _)) => scalars.push(self.line().await?),
                Some(("+" | ":", scalar)) => scalars.push(scalar.to_owned()),
                _ => return Err(format!("unexpected reply {line:?}").into()),
            }
        }
        Ok(scalars)
    }

    async fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        self.socket.read_line(&mut line).await?;
        line.truncate(line.trim_end().len());
        Ok(line)
    }
}

impl Step for Client {
    async fn step(&mut self, _: u64) -> Result<u64> {
        let add = encode(&["XADD", "bench", "*", "f", &self.value]);
        match self.spec.op() {
            "stream-fill" => Ok(self.call(&add.repeat(100), 100).await?.len() as u64),
            // Appends and trims to the backlog's length, then reads and acknowledges the group's next entry.
            "stream-cycle" => {
                let length = self.spec.number("backlog", 0).to_string();
                self.call(&encode(&["XADD", "bench", "MAXLEN", &length, "*", "f", &self.value]), 1).await?;
                let read = encode(&[
                    "XREADGROUP",
                    "GROUP",
                    "group",
                    "consumer",
                    "COUNT",
                    "1",
                    "STREAMS",
                    "bench",
                    ">",
                ]);
                let entry = self.call(&read, 1).await?;
                let id = entry.get(1).ok_or("XREADGROUP returned no entry")?;
                self.call(&encode(&["XACK", "bench", "group", id]), 1).await.map(|_| 1)
            }
            // Both commands share a round trip.
            _ if self.spec.0["waitaof"] == true => {
                match &self.call(&(add + &encode(&["WAITAOF", "1", "1", "10000"])), 2).await?[..] {
                    [_, local, replicas] if local != "0" && replicas != "0" => Ok(1),
                    reply => Err(format!("WAITAOF timed out: {reply:?}").into()),
                }
            }
            _ => self.call(&add, 1).await.map(|_| 1),
        }
    }
}
