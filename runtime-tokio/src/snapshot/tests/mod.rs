//! Tests of snapshot transfers over broken, corrupt and slow streams.

mod hostile;
mod relayed;
mod support;
mod taking;
mod transfers;
