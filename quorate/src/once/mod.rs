//! Idempotency keys: a command is applied once, however often and wherever a client repeats it (decision 60).
//!
//! Sessions already make a node's own retries safe. But a client that has lost its connection asks another node, which has
//! another session. So [`Node::propose_once`](crate::Node::propose_once) puts a [`Header`] before the command, with the
//! hashes of the client's key and of the command. A replica looks the key up before it runs the command. It answers a
//! repeat with the first reply, and otherwise remembers the new one.
//!
//! The header also carries the key's lifetime and the limit on their number, so replicas agree whatever their settings.
//! Keys expire by the replicated clock. They are part of the state: in memory, or as rows if the state is in tables.
//!
//! | Module | Job |
//! | --- | --- |
//! | `limits` | The proposer's part |
//! | `header` | The format of the header, and of the replies that only such a command gets |
//! | `lookup`, `keys` | The replica's rules, and the keys that it remembers |

mod header;
mod keys;
mod limits;
mod lookup;

pub(crate) use header::{Header, KeyId, NO_ROOM, REPLY_NOT_KEPT};
pub(crate) use keys::{KeyStore, Keys, Remembered};
pub(crate) use limits::KeyLimits;
pub(crate) use lookup::{Lookup, look_up, remember, remove_expired, warn_if_nearly_full};
