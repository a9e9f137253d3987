//! A proxy to a node, whose connections can be cut.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream, tcp::OwnedReadHalf, tcp::OwnedWriteHalf},
    sync::{mpsc, watch},
    task::JoinHandle,
    time::{Instant, sleep_until},
};

/// What becomes of connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Way {
    /// They go through.
    Open,
    /// They go through, but answers are a second late.
    Late,
    /// They are there, and nothing comes through.
    Silent,
    /// They end, and lose what has not been delivered. New ones end at once.
    Closed,
}

/// Passes TCP connections on.
pub(crate) struct Proxy {
    pub(crate) url: String,
    way: watch::Sender<Way>,
    made: Arc<AtomicUsize>,
    task: JoinHandle<()>,
}

impl Proxy {
    pub(crate) async fn to(url: &str) -> Self {
        let to = url.strip_prefix("http://").unwrap().to_owned();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (way, seen) = watch::channel(Way::Open);
        let made = Arc::new(AtomicUsize::new(0));
        let count = made.clone();
        let task = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                count.fetch_add(1, Relaxed);
                if *seen.borrow() == Way::Closed {
                    continue;
                }
                let Ok(node) = TcpStream::connect(&to).await else { continue };
                let [(client, to_client), (node, to_node)] = [client, node].map(TcpStream::into_split);
                tokio::spawn(pass(client, to_node, seen.clone(), Duration::ZERO));
                tokio::spawn(pass(node, to_client, seen.clone(), LATE));
            }
        });
        Self { url, way, made, task }
    }

    pub(crate) fn set(&self, way: Way) {
        self.way.send_replace(way);
    }

    /// Ends all connections; new ones go through.
    pub(crate) async fn cut(&self) {
        self.set(Way::Closed);
        tokio::time::sleep(Duration::from_millis(20)).await;
        self.set(Way::Open);
    }

    /// How many connections there have been.
    pub(crate) fn made(&self) -> usize {
        self.made.load(Relaxed)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// How late answers are.
const LATE: Duration = Duration::from_secs(1);

async fn pass(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut way: watch::Receiver<Way>,
    late: Duration,
) {
    let (due, mut chunks) = mpsc::unbounded_channel::<(Instant, Vec<u8>)>();
    let seen = way.clone();
    let writer = tokio::spawn(async move {
        while let Some((due, chunk)) = chunks.recv().await {
            sleep_until(due).await;
            // What had been read before it became silent doesn't come through either.
            if *seen.borrow() != Way::Silent && to.write_all(&chunk).await.is_err() {
                return;
            }
        }
    });
    let mut buffer = vec![0; 64 << 10];
    loop {
        let now = *way.borrow_and_update();
        tokio::select! {
            changed = way.changed() => if changed.is_err() { return },
            read = from.read(&mut buffer), if matches!(now, Way::Open | Way::Late) => {
                let Ok(read @ 1..) = read else { return };
                let late = if now == Way::Late { late } else { Duration::ZERO };
                if due.send((Instant::now() + late, buffer[..read].to_vec())).is_err() {
                    return;
                }
            }
            () = std::future::ready(()), if now == Way::Closed => {
                writer.abort();
                return;
            }
        }
    }
}
