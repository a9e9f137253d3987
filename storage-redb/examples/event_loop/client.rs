//! A blocking client that finds the leader, and repeats a request until it has an answer.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    thread,
    time::{Duration, Instant},
};

use bytes::BytesMut;

use crate::{Result, net, protocol::Response};

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(2);
const GIVE_UP_AFTER: Duration = Duration::from_secs(60);

pub(crate) struct Client<'a> {
    nodes: &'a [SocketAddr],
    /// The position in `nodes` of the node to ask.
    at: usize,
    stream: Option<TcpStream>,
}

impl<'a> Client<'a> {
    pub(crate) const fn new(nodes: &'a [SocketAddr]) -> Self {
        Self { nodes, at: 0, stream: None }
    }

    /// Sends a line that [`Request::parse`](crate::protocol::Request::parse) accepts, and returns the result.
    pub(crate) fn request(&mut self, line: &str) -> Result<u64> {
        let started = Instant::now();
        while started.elapsed() < GIVE_UP_AFTER {
            let leader = match self.attempt(line) {
                Ok(Response::Done(result)) => return Ok(result),
                Ok(Response::Failed(why)) => return Err(why.into()),
                Ok(Response::Retry(leader)) => leader,
                Err(_no_answer) => None,
            };

            let leader = leader.and_then(|id| usize::try_from(id.0).ok()?.checked_sub(1));
            self.at = leader.unwrap_or(self.at + 1) % self.nodes.len();
            self.stream = None;
            thread::sleep(RETRY_PAUSE);
        }
        Err("no node answered, so the outcome is unknown; start a majority and repeat the same command"
            .into())
    }

    fn attempt(&mut self, line: &str) -> Result<Response> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => self.stream.insert(connect(self.nodes[self.at])?),
        };

        let mut request = Vec::new();
        net::write_frame(&mut request, net::TEXT, |out| out.extend(line.bytes()));
        stream.write_all(&request)?;

        let mut received = BytesMut::new();
        let mut buffer = [0; 1024];
        loop {
            if let Some(frame) = net::take_frame(&mut received)? {
                return Response::parse(str::from_utf8(frame.get(1..).unwrap_or_default())?);
            }
            match stream.read(&mut buffer)? {
                0 => return Err("the node has closed the connection".into()),
                len => received.extend_from_slice(&buffer[..len]),
            }
        }
    }
}

fn connect(address: SocketAddr) -> Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, ATTEMPT_TIMEOUT)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(ATTEMPT_TIMEOUT))?;
    Ok(stream)
}

/// Has each client add 1 again and again. Prints the total number of additions, their rate, and the longest that one
/// took, which is the pause that a failover causes.
pub(crate) fn load(nodes: &[SocketAddr], clients: usize, duration: Duration) -> Result<()> {
    let register = |_| {
        let mut client = Client::new(nodes);
        Ok((client.request("register")?, client))
    };
    let sessions = (0..clients).map(register).collect::<Result<Vec<_>>>()?;

    let started = Instant::now();
    let add = |(session, mut client): (u64, Client<'_>)| -> Result<(u64, Duration)> {
        let mut count = 0;
        let mut longest = Duration::ZERO;
        while started.elapsed() < duration {
            count += 1;
            let sent = Instant::now();
            client.request(&format!("add {session} {count} 1"))?;
            longest = longest.max(sent.elapsed());
        }
        Ok((count, longest))
    };
    let results = thread::scope(|scope| {
        let threads: Vec<_> = sessions.into_iter().map(|session| scope.spawn(|| add(session))).collect();
        threads.into_iter().map(|thread| thread.join().expect("no client panics")).collect::<Result<Vec<_>>>()
    })?;

    let count: u64 = results.iter().map(|(count, _)| count).sum();
    let rate = count as f64 / started.elapsed().as_secs_f64();
    let longest = results.iter().map(|(_, longest)| *longest).max().unwrap_or_default();
    println!("{count} additions, {rate:.0} per second, the longest in {} ms", longest.as_millis());
    Ok(())
}
