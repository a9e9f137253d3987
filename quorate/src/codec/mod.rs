//! The bytes that go into the log and into snapshots, and the hashes of values. Nothing here does I/O.
//!
//! | Module | Job |
//! | --- | --- |
//! | `markers` | The bytes that tell one kind of data from another |
//! | `value`, `tagged` | Encode a serde value, and check that it decodes as itself |
//! | `chunks` | Does that for a large value, with little memory |
//! | `hash`, `fingerprint`, `walk` | Hash and compare serde values |
//! | `zero` | Ignores the sign of a decimal zero |
//! | `names`, `outline` | Find the outermost variants and fields of a type |
//! | `values` | Tells whether decoding loses data |
//! | `print` | Prints an encoded value without its type |
//! | `row`, `weight` | Hash the value in a row of a table, and estimate its size |
//! | `batch` | Joins several commands, or their replies |
//! | `envelope` | Carries the time, a seed and a fence through the log |
//! | `step` | Names one command or timer in the log |
//! | `message` | Frames a protobuf message in a snapshot or a control entry |
//! | `stream` | Adapts a snapshot's source and sink to `std::io` |

pub(crate) mod batch;
pub(crate) mod chunks;
pub(crate) mod envelope;
pub(crate) mod fingerprint;
pub(crate) mod hash;
pub(crate) mod markers;
pub(crate) mod message;
pub(crate) mod names;
pub(crate) mod outline;
pub(crate) mod print;
pub(crate) mod row;
mod step;
pub(crate) mod stream;
mod tagged;
mod value;
pub(crate) mod values;
mod walk;
pub(crate) mod weight;
pub(crate) mod zero;

pub(crate) use step::Step;
pub use value::{CodecError, decode, encode};
pub(crate) use value::{
    Declined, Decoded, altered, encode_command, encode_up_to, encodes_as, failed_step_in, path_of_error,
    printable, read, refusal_in, round_trip, subject, was_not_stored, write, write_command,
    write_failed_step, write_failure, write_refusal, write_reply,
};
