//! Fuzz entry points for node-to-node formats other than Raft messages (feature `fuzz`). Any input must be
//! either decoded or rejected, and a decoded value must survive a round trip.

use std::{
    pin::pin,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use quorate_core::sessions;

use crate::{
    divergence,
    snapshot::transfer::frame::{self, Frame},
    telemetry::trace::TraceContext,
    transport::forward,
};

/// Decodes `bytes` as each of the formats.
///
/// # Panics
/// If a decoded value does not survive a round trip.
pub fn peer(bytes: &[u8]) {
    snapshots(bytes);

    let request = Bytes::copy_from_slice(bytes);
    let mut rest = request.clone();
    if let Ok(ticket) = forward::take_ticket(&mut rest)
        && let Ok((command, trace)) = forward::decode_request(rest)
    {
        assert_eq!(forward::encode_request(ticket, &command, trace), request);
    }
    if let Ok(answer) = forward::decode_answer(request.clone()) {
        assert!(forward::decode_answer(forward::encode_answer(answer)).is_ok());
    }

    if let Ok(report) = divergence::Report::decode(bytes) {
        assert!(divergence::Report::is_report(bytes));
        assert_eq!(report.encode(), request);
    }

    if let Ok(command) = sessions::Command::try_from(request.clone()) {
        assert_eq!(Bytes::from(command), request);
    }
    if let Ok(reply) = sessions::Reply::try_from(request.clone()) {
        assert_eq!(Bytes::from(reply), request);
    }

    if let Ok(Ok(trace)) = std::str::from_utf8(bytes).map(str::parse::<TraceContext>) {
        assert_eq!(trace.to_string().parse(), Ok(trace));
    }
}

/// Decodes `bytes` as a snapshot stream, and as one frame with a valid checksum, which a fuzzer would never
/// guess.
fn snapshots(bytes: &[u8]) {
    let mut stream = bytes;
    let mut next = poll_once(frame::read_opening(&mut stream));
    while let Ok(frame) = next {
        check_round_trip(&frame);
        next = poll_once(frame::read(&mut stream));
    }

    if let Some((kind, body)) = bytes.split_first()
        && let Ok(frame) = Frame::decode(*kind, Bytes::copy_from_slice(body))
    {
        check_round_trip(&frame);
    }
}

fn check_round_trip(frame: &Frame) {
    let written = frame.encode();
    let decoded = poll_once(frame::read(&mut &written[..])).expect("an encoded frame decodes");

    // Texts are truncated, possibly within a character.
    let has_text = matches!(frame, Frame::Refused { .. });
    assert!(decoded == *frame || has_text, "{frame:?} became {decoded:?}");
}

/// Runs a future that reads from memory, and so never waits.
fn poll_once<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => value,
        Poll::Pending => unreachable!("there is nothing to wait for"),
    }
}
