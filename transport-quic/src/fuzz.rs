//! Fuzzing entry point for the stream parser (feature `fuzz`).

use quorate_core::{GroupId, wire};

use crate::protocol::{
    code::Code,
    framing::{HELLO, Kind, Packer, Parser},
    version::VERSION,
};

/// A parsed stream: its kind, its frames and how it ended.
type Found = (Option<Kind>, Vec<(GroupId, Vec<u8>)>, Result<(), Code>);

/// Parses `bytes` as a stream from a peer. Checks that the frames do not depend on chunk boundaries and that
/// packing them reproduces the input.
///
/// The first byte selects the chunk size.
///
/// # Panics
/// If a check fails.
pub fn stream(bytes: &[u8]) {
    let [cut, rest @ ..] = bytes else { return };
    let whole = parse(rest, rest.len().max(1));
    assert_eq!(parse(rest, usize::from(*cut) + 1), whole, "in pieces");
    let (kind, frames, _) = whole;
    if kind.is_none() {
        return;
    }
    let mut packer = Packer::default();
    for (group, body) in &frames {
        assert!(packer.frame(*group, &[], &body.clone().into()));
    }
    assert!(rest[HELLO..].starts_with(&packer.pieces().concat()), "packed again");
}

fn parse(bytes: &[u8], size: usize) -> Found {
    let mut parser = Parser::new(wire::MAX_FRAME);
    let (mut kind, mut frames) = (None, Vec::new());
    for piece in bytes.chunks(size) {
        parser.push(piece);
        if kind.is_none() {
            match parser.hello(VERSION) {
                Ok(found) => kind = found,
                Err(violation) => return (None, frames, Err(violation.code())),
            }
        }
        while kind.is_some() {
            match parser.next() {
                Ok(Some((group, body))) => frames.push((group, body.to_vec())),
                Ok(None) => break,
                Err(violation) => return (kind, frames, Err(violation.code())),
            }
        }
    }
    let end = if kind.is_some() { parser.end().map_err(|violation| violation.code()) } else { Ok(()) };
    (kind, frames, end)
}
