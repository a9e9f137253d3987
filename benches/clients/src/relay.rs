//! Forwards TCP and UDP with a delay in each direction, for kernels without netem.
//!
//! It uses threads because tokio's timers round up to a millisecond.

use std::{
    collections::{HashMap, hash_map::Entry},
    io::{self, Read, Write},
    net::{Shutdown, TcpListener, TcpStream, UdpSocket},
    sync::mpsc::{Sender, channel},
    thread,
    time::{Duration, Instant},
};

use crate::{Result, Spec};

const BUFFER_BYTES: usize = 1 << 16;

/// Relays each of `endpoints` to the address at the same position in `targets`, until the process is killed.
pub(crate) fn run(spec: &'static Spec) -> Result<()> {
    let delay = Duration::from_millis(spec.number("delay_ms", 0));
    for (address, target) in spec.list("endpoints").into_iter().zip(spec.list("targets")) {
        let (listener, socket) = (TcpListener::bind(address)?, UdpSocket::bind(address)?);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                // The target may not be up yet. Its peer sees a closed connection and retries.
                relay_tcp(&client, target, delay).ok();
            }
        });
        thread::spawn(move || {
            relay_udp(&socket, target, delay).inspect_err(|error| eprintln!("relay: {error}"))
        });
    }
    loop {
        thread::park();
    }
}

/// Returns a queue whose items reach `send` in order, `delay` after their timestamps.
fn delayed(
    delay: Duration,
    mut send: impl FnMut(&[u8]) -> io::Result<()> + Send + 'static,
) -> Sender<(Instant, Vec<u8>)> {
    let (sender, queue) = channel::<(Instant, Vec<u8>)>();
    thread::spawn(move || {
        for (received, bytes) in queue {
            thread::sleep(delay.saturating_sub(received.elapsed()));
            send(&bytes).ok();
        }
    });
    sender
}

fn relay_tcp(client: &TcpStream, target: &str, delay: Duration) -> io::Result<()> {
    let server = TcpStream::connect(target)?;
    for (from, to) in [(client, &server), (&server, client)] {
        let (mut from, mut to) = (from.try_clone()?, to.try_clone()?);
        to.set_nodelay(true)?;
        let queue =
            delayed(
                delay,
                move |bytes| if bytes.is_empty() { to.shutdown(Shutdown::Both) } else { to.write_all(bytes) },
            );
        thread::spawn(move || {
            let mut buffer = vec![0; BUFFER_BYTES];
            while let Ok(length @ 1..) = from.read(&mut buffer) {
                queue.send((Instant::now(), buffer[..length].to_vec())).ok();
            }
            queue.send((Instant::now(), Vec::new())).ok();
        });
    }
    Ok(())
}

/// Gives each source address its own socket towards the target, so that replies find their way back.
fn relay_udp(front: &UdpSocket, target: &'static str, delay: Duration) -> io::Result<()> {
    let (mut flows, mut buffer) = (HashMap::new(), vec![0; BUFFER_BYTES]);
    loop {
        let (length, source) = front.recv_from(&mut buffer)?;
        let queue = match flows.entry(source) {
            Entry::Occupied(flow) => flow.into_mut(),
            Entry::Vacant(flow) => {
                let back = UdpSocket::bind("127.0.0.1:0")?;
                back.connect(target)?;
                let (front, reader) = (front.try_clone()?, back.try_clone()?);
                let replies = delayed(delay, move |bytes| front.send_to(bytes, source).map(drop));
                thread::spawn(move || {
                    let mut buffer = vec![0; BUFFER_BYTES];
                    loop {
                        // An error reports an earlier datagram that found the target's port closed.
                        if let Ok(length) = reader.recv(&mut buffer) {
                            replies.send((Instant::now(), buffer[..length].to_vec())).ok();
                        }
                    }
                });
                flow.insert(delayed(delay, move |bytes| back.send(bytes).map(drop)))
            }
        };
        queue.send((Instant::now(), buffer[..length].to_vec())).ok();
    }
}
