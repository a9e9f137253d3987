//! Answers whatever is asked by gRPC with the same bytes, without understanding it: what TCP and the load take by themselves. No server with one
//! thread can do more, whatever it is made of.
//!
//!     cargo run --profile bench -p quorate-benches --bin tcp_floor -- 127.0.0.1:23000
//!     quorate bench get --clients 64 --serializable --endpoints 127.0.0.1:23000

use std::{io, net::SocketAddr, pin::pin};

use clap::Parser;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

/// How HTTP/2 begins.
const PREFACE: usize = 24;
/// Before each frame: its length in three bytes, its type, its flags, its stream in four.
const HEAD: usize = 9;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;

const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// `:status: 200`, by its number; then `content-type`, by its number as well, and no entry in the table.
const STATUS: &[u8] = b"\x88\x0f\x10\x10application/grpc";
/// A message without fields.
const MESSAGE: &[u8] = &[0; 5];
const TRAILERS: &[u8] = b"\x00\x0bgrpc-status\x010";

/// The client may send as much again once it has sent so much.
const WINDOW: u32 = 32 << 10;

#[derive(Parser)]
#[command(about = "Answers whatever is asked by gRPC with the same bytes")]
struct Args {
    /// Where to listen.
    address: SocketAddr,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let listener = TcpListener::bind(Args::parse().address).await?;
    println!("listening at {}", listener.local_addr()?);
    let mut ends = pin!(tokio::signal::ctrl_c());
    loop {
        let (client, _) = tokio::select! {
            accepted = listener.accept() => accepted?,
            ended = &mut ends => return Ok(ended?),
        };
        client.set_nodelay(true)?;
        tokio::spawn(async move {
            if let Err(error) = serve(client).await {
                eprintln!("a connection has failed: {error}");
            }
        });
    }
}

async fn serve(mut client: TcpStream) -> io::Result<()> {
    client.read_exact(&mut [0; PREFACE]).await?;
    let (mut come, mut answer, mut taken) = (Vec::with_capacity(8 << 10), Vec::new(), 0);
    frame(&mut answer, SETTINGS, 0, 0, &[]);
    loop {
        client.write_all(&answer).await?;
        answer.clear();
        if client.read_buf(&mut come).await? == 0 {
            return Ok(());
        }
        let mut rest = &come[..];
        while let Some(([a, b, c, kind, flags, stream @ ..], after)) = rest.split_first_chunk::<HEAD>() {
            let len = u32::from_be_bytes([0, *a, *b, *c]);
            let Some((body, after)) = after.split_at_checked(len as usize) else { break };
            match *kind {
                SETTINGS if flags & ACK == 0 => frame(&mut answer, SETTINGS, ACK, 0, &[]),
                PING if flags & ACK == 0 => frame(&mut answer, PING, ACK, 0, body),
                DATA => taken += len,
                _ => {}
            }
            if matches!(*kind, DATA | HEADERS) && flags & END_STREAM != 0 {
                let stream = u32::from_be_bytes(*stream);
                frame(&mut answer, HEADERS, END_HEADERS, stream, STATUS);
                frame(&mut answer, DATA, 0, stream, MESSAGE);
                frame(&mut answer, HEADERS, END_HEADERS | END_STREAM, stream, TRAILERS);
            }
            rest = after;
        }
        if taken >= WINDOW {
            frame(&mut answer, WINDOW_UPDATE, 0, 0, &std::mem::take(&mut taken).to_be_bytes());
        }
        let used = come.len() - rest.len();
        come.drain(..used);
    }
}

fn frame(to: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, body: &[u8]) {
    to.extend_from_slice(&(body.len() as u32).to_be_bytes()[1..]);
    to.extend_from_slice(&[kind, flags]);
    to.extend_from_slice(&stream.to_be_bytes());
    to.extend_from_slice(body);
}
