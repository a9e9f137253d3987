//! Streams a snapshot of the whole state to a client: an archive, padding if the client needs it, and the
//! SHA-256 of both.

use std::{
    io::{self, Write as _},
    time::Duration,
};

use bytes::Bytes;
use quorate::backup::write_archive;
use quorate_coord_api::{
    pb::etcdserverpb::{ResponseHeader, SnapshotResponse},
    support::system::{block_on, spawn_blocking},
};
use quorate_coord_machine::SnapshotHead;
use quorate_core::{Frozen, Sink, StateError};
use quorate_storage_redb::{ArchiveHeader, ArchiveWriter};
use ring::digest;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, metadata::MetadataMap};
use tracing::{debug, warn};

/// The approximate size of one message.
const CHUNK: usize = 64 << 10;

/// How many messages may be queued for the client.
const MAX_QUEUED: usize = 4;

/// A client that reads nothing for this long is dropped, because it pins an old state and one of few permits.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// etcd's Go client rejects a snapshot unless a multiple of this many bytes precedes the SHA-256.
const SECTOR: u64 = 512;

/// Returns whether the client is a Go program, such as `etcdctl`. Others get no padding, because earlier
/// releases of `quorate backup` reject it.
pub(super) fn needs_padding(metadata: &MetadataMap) -> bool {
    metadata.get("user-agent").and_then(|agent| agent.to_str().ok()).is_some_and(|it| it.contains("grpc-go/"))
}

/// Serializes the state on a blocking thread, at the rate that the client reads. Releases `permit` when
/// everything is sent or the client disconnects. Buffering is bounded regardless of the state's size.
pub(super) fn send(
    frozen: Box<dyn Frozen>,
    archive: ArchiveHeader,
    header: ResponseHeader,
    padded: bool,
    permit: OwnedSemaphorePermit,
) -> ReceiverStream<Result<SnapshotResponse, Status>> {
    let (messages, stream) = mpsc::channel(MAX_QUEUED);
    spawn_blocking(move || {
        let messages = Messages { messages };
        match write(&*frozen, &archive, header, padded, &messages) {
            Ok(bytes) => debug!(bytes, at = %archive.snapshot.last, "sent a snapshot to a client"),
            // There is no client left to receive the error.
            Err(error) if messages.messages.is_closed() => {
                debug!(error, "client disconnected during a snapshot");
            }
            Err(error) => {
                warn!(error, "failed to send a snapshot to a client");
                let _gone = messages.send(Err(Status::aborted(format!("quorate: snapshot failed: {error}"))));
            }
        }
        drop(permit);
    });
    ReceiverStream::new(stream)
}

fn write(
    frozen: &dyn Frozen,
    archive: &ArchiveHeader,
    mut header: ResponseHeader,
    padded: bool,
    messages: &Messages,
) -> Result<u64, StateError> {
    // A first pass only measures the length.
    let mut size = Size { bytes: 0, head: Vec::new(), messages };
    frozen.write(&mut size)?;
    header.revision = SnapshotHead::read(&mut &size.head[..])?.revision;
    let len = ArchiveWriter::archive_len(archive, size.bytes);
    let total = if padded { len.next_multiple_of(SECTOR) } else { len };
    let mut chunks = Chunks {
        messages,
        header,
        chunk: Vec::with_capacity(CHUNK),
        left: total,
        digest: digest::Context::new(&digest::SHA256),
    };
    write_archive(&mut chunks, archive, frozen)?;
    chunks.write_all(&vec![0; (total - len) as usize])?;
    chunks.send_chunk()?;
    if chunks.left > 0 {
        return Err(format!("the snapshot is {} bytes shorter than measured", chunks.left).into());
    }
    let sha = chunks.digest.finish();
    let blob = Bytes::copy_from_slice(sha.as_ref());
    messages.send(Ok(SnapshotResponse { header: Some(header), remaining_bytes: 0, blob }))?;
    Ok(total)
}

/// The channel to the client.
struct Messages {
    messages: mpsc::Sender<Result<SnapshotResponse, Status>>,
}

impl Messages {
    /// Blocks until the channel has capacity.
    fn send(&self, message: Result<SnapshotResponse, Status>) -> io::Result<()> {
        match block_on(self.messages.send_timeout(message, STALL_TIMEOUT)) {
            Some(Ok(())) => Ok(()),
            Some(Err(mpsc::error::SendTimeoutError::Closed(_))) => Err(gone()),
            _ => Err(io::Error::new(io::ErrorKind::TimedOut, "the client stopped reading")),
        }
    }
}

fn gone() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the client disconnected")
}

/// A sink that counts bytes and keeps the snapshot's header.
struct Size<'a> {
    bytes: u64,
    head: Vec<u8>,
    messages: &'a Messages,
}

impl Sink for Size<'_> {
    fn put(&mut self, bytes: &[u8]) -> Result<(), StateError> {
        if self.messages.messages.is_closed() {
            return Err(gone().into());
        }
        self.bytes = self.bytes.saturating_add(bytes.len() as u64);
        let room = SnapshotHead::BYTES.saturating_sub(self.head.len());
        self.head.extend(bytes.iter().take(room));
        Ok(())
    }
}

/// A writer that groups bytes into messages.
struct Chunks<'a> {
    messages: &'a Messages,
    header: ResponseHeader,
    chunk: Vec<u8>,
    /// The number of bytes still to be sent.
    left: u64,
    digest: digest::Context,
}

impl Chunks<'_> {
    fn send_chunk(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        let blob = Bytes::from(std::mem::replace(&mut self.chunk, Vec::with_capacity(CHUNK)));
        self.digest.update(&blob);
        let more = || io::Error::other("the snapshot is longer than measured");
        self.left = self.left.checked_sub(blob.len() as u64).ok_or_else(more)?;
        let message = SnapshotResponse { header: Some(self.header), remaining_bytes: self.left, blob };
        self.messages.send(Ok(message))
    }
}

impl io::Write for Chunks<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(CHUNK.saturating_sub(self.chunk.len()));
        self.chunk.extend_from_slice(bytes.get(..taken).unwrap_or_default());
        if self.chunk.len() >= CHUNK {
            self.send_chunk()?;
        }
        Ok(taken)
    }

    /// Does nothing: only [`Chunks::send_chunk`] sends a partial message.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
