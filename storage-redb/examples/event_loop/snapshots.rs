//! Moves snapshot data between the state machine, the store and peers. The core never sees this data.

use std::net::TcpStream;

use bytes::{Buf, Bytes};
use quorate_core::{
    Body, LogId, Message, Sink, Snapshot, SnapshotInfo, SnapshotReader, SnapshotWriter, Snapshots, Source,
    StateMachine, wire,
};
use quorate_storage_redb::{RedbSnapshotReader, RedbSnapshotWriter, RedbSnapshots};

use crate::{GROUP, Result, net};

/// Writes the state to the store, durably, and returns its size.
pub(crate) fn take(store: &RedbSnapshots, at: &Snapshot, machine: &impl StateMachine) -> Result<u64> {
    let frozen = machine.freeze().ok_or("the state machine does not support snapshots")?;
    let mut writer = Writer(store.take(GROUP, at)?);
    frozen.write(&mut writer)?;
    Ok(writer.0.publish()?.bytes)
}

/// Replaces the state with a snapshot from the store.
pub(crate) fn restore(store: &RedbSnapshots, last: LogId, machine: &mut impl StateMachine) -> Result<()> {
    machine.restore(&mut Reader::open(store, last)?)
}

/// Sends the snapshot that `message` names, and returns once the peer has stored it.
///
/// The sender offers the size, the checksum and the message. The receiver answers with the offset that it
/// needs, which resumes an interrupted transfer, and acknowledges the data with an empty frame.
pub(crate) fn send(store: &RedbSnapshots, peer: &net::Dialer, message: &Message) -> Result<()> {
    let mut stream = peer.connect()?;
    let mut reader = Reader::open(store, offered(message)?.last)?;
    let SnapshotInfo { bytes, checksum, .. } = *reader.snapshot.info();
    let message = wire::encode(message).into_bytes();
    let offer: [&[u8]; 4] = [&[net::SNAPSHOT], &bytes.to_le_bytes(), &checksum.to_le_bytes(), &message];
    net::write_frame(&mut stream, &offer)?;
    reader.offset = net::read_frame(&mut stream)?.try_get_u64_le()?;
    let mut chunk = vec![0; 64 * 1024];
    while reader.offset < bytes {
        let len = reader.read(&mut chunk)?;
        net::write_frame(&mut stream, &[&chunk[..len]])?;
    }
    net::read_frame(&mut stream).map(drop)
}

/// Stores an offered snapshot durably. Returns the message that tells the core to install it.
pub(crate) fn receive(store: &RedbSnapshots, mut offer: Bytes, stream: &mut TcpStream) -> Result<Message> {
    let (bytes, checksum) = (offer.try_get_u64_le()?, offer.try_get_u32_le()?);
    let message = wire::decode(&offer)?;
    let snapshot = offered(&message)?.clone();
    // The store rejects a snapshot that is older than one it has, so install that one instead.
    if let Some(SnapshotInfo { snapshot: stored, .. }) = store.list(GROUP)?.pop()
        && stored.last.index >= snapshot.last.index
        && stored.last.term <= message.term
    {
        net::write_frame(stream, &[&bytes.to_le_bytes()])?;
        return Ok(Message {
            term: message.term,
            body: Body::InstallSnapshot { snapshot: Box::new(stored) },
        });
    }
    let mut writer = store.receive(GROUP, &SnapshotInfo { snapshot, bytes, checksum })?;
    net::write_frame(stream, &[&writer.staged().to_le_bytes()])?;
    while writer.staged() < bytes {
        writer.write(&net::read_frame(stream)?)?;
    }
    writer.publish()?;
    Ok(message)
}

fn offered(message: &Message) -> Result<&Snapshot> {
    match &message.body {
        Body::InstallSnapshot { snapshot } => Ok(snapshot),
        _ => Err("the message does not name a snapshot".into()),
    }
}

struct Writer(RedbSnapshotWriter);

impl Sink for Writer {
    fn put(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(self.0.write(bytes)?)
    }
}

struct Reader {
    snapshot: RedbSnapshotReader,
    offset: u64,
}

impl Reader {
    fn open(store: &RedbSnapshots, last: LogId) -> Result<Self> {
        let snapshot =
            store.open(GROUP, last)?.ok_or_else(|| format!("the snapshot at {last} is missing"))?;
        Ok(Self { snapshot, offset: 0 })
    }
}

impl Source for Reader {
    fn read(&mut self, out: &mut [u8]) -> Result<usize> {
        let len = self.snapshot.read_at(self.offset, out)?;
        self.offset += len as u64;
        Ok(len)
    }
}
