//! Frames round-trip, and malformed input is rejected with a reason.

use crate::common;

use common::{id, messages::message, run, voted};
use proptest::prelude::*;
use quorate_core::{
    Body, Few, Message, Term,
    wire::{self, DecodeError},
};

fn append() -> Message {
    let entries = Few::from(vec![run(2, 5, 3), run(4, 8, 2)]);
    Message { term: Term(4), body: Body::Append { prev: id(2, 4), commit: common::i(3), entries } }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn valid_frames_round_trip_and_malformed_ones_are_rejected(message in message()) {
        let frame = wire::encode(&message).into_bytes();
        match (message.validate(), wire::decode(&frame)) {
            (Ok(()), decoded) => prop_assert_eq!(decoded, Ok(message)),
            // A gap between runs can't even be written: an index is told by what comes before it.
            (Err(_), Ok(decoded)) => {
                let is_append = matches!(decoded.body, Body::Append { .. });
                prop_assert!(is_append);
            }
            (Err(_), Err(_)) => {}
        }
    }

    #[test]
    fn decoding_arbitrary_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let _either = wire::decode(&bytes);
    }

    #[test]
    fn bit_flip_never_decodes_to_a_malformed_message(message in message(), at in any::<prop::sample::Index>(), bit in 0..8_u8) {
        let mut frame = wire::encode(&message).into_bytes().to_vec();
        let at = at.index(frame.len());
        frame[at] ^= 1 << bit;
        if let Ok(decoded) = wire::decode(&frame) {
            prop_assert_eq!(decoded.validate(), Ok(()), "nothing malformed comes in");
        }
    }
}

#[test]
fn every_truncation_is_refused() {
    let frame = wire::encode(&append()).into_bytes();
    assert_eq!(wire::decode(&frame), Ok(append()));
    for len in 0..frame.len() {
        let error = wire::decode(&frame[..len]).unwrap_err();
        assert!(matches!(error, DecodeError::Truncated { .. } | DecodeError::Header(_)), "{len}: {error}");
    }
    let mut longer = frame.to_vec();
    longer.push(0);
    assert_eq!(wire::decode(&longer), Err(DecodeError::Trailing { extra: 1 }));
}

#[test]
fn varints_round_trip_at_byte_boundaries() {
    for round in (7..63).step_by(7).flat_map(|bits| [(1 << bits) - 1, 1 << bits, (1 << bits) + 1]) {
        let body = Body::Heartbeat { commit: common::i(round), round, quiesce: false };
        let message = Message { term: Term(round), body };
        assert_eq!(wire::decode(&wire::encode(&message).into_bytes()), Ok(message));
    }
}

#[test]
fn frame_reports_its_length_and_oversized_ones_are_rejected() {
    let message = append();
    let frame = wire::encode(&message);
    assert!(frame.bytes() > frame.head().len());
    assert_eq!(frame.bytes(), frame.into_bytes().len());
    let mut bytes = vec![0; wire::MAX_FRAME + 1];
    bytes[0] = wire::VERSION;
    assert_eq!(wire::decode(&bytes), Err(DecodeError::TooLong { len: bytes.len() }));
    bytes.pop();
    assert!(!matches!(wire::decode(&bytes), Err(DecodeError::TooLong { .. })));
}

#[test]
fn unknown_version_error_lists_the_supported_versions() {
    let mut frame = wire::encode(&append()).into_bytes().to_vec();
    frame[0] = 9;
    let error = wire::decode(&frame).unwrap_err();
    assert_eq!(error, DecodeError::Version { found: 9 });
    assert_eq!(error.to_string(), "unknown wire version 9; this node knows [1]");
}

#[test]
fn rejects_lengths_beyond_the_end_of_the_frame() {
    // A header of 2 GiB, of which nothing has come.
    let frame = [&[wire::VERSION][..], &(1_u32 << 31).to_le_bytes()].concat();
    assert_eq!(wire::decode(&frame), Err(DecodeError::Truncated { len: 5, wanted: 5 + (1 << 31) }));
    // A block that claims to be longer than all there is.
    let mut frame = wire::encode(&append()).into_bytes().to_vec();
    frame.pop();
    assert!(matches!(wire::decode(&frame), Err(DecodeError::Truncated { .. })));
}

#[test]
fn decoder_rejects_out_of_range_terms() {
    for term in [0, 1 << 63, u64::MAX] {
        let message = Message { term: Term(term), body: voted(true) };
        let error = wire::decode(&wire::encode(&message).into_bytes()).unwrap_err();
        assert!(matches!(error, DecodeError::Malformed(_)), "term {term}: {error}");
    }
}

#[test]
fn a_received_block_does_not_pin_the_buffer_it_came_in() {
    let frame = wire::encode(&append()).into_bytes();
    let Body::Append { entries, .. } = wire::decode(&frame).unwrap().body else { panic!("an append") };
    let range = frame.as_ptr_range();
    for run in &entries {
        assert!(!range.contains(&run.block().as_ptr()), "points into the frame");
    }
}
