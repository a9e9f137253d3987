//! Transports on loopback: with each other, with strangers, and with hostile peers.

mod allowed;
mod book;
mod bulk;
mod calls;
mod common;
mod connections;
mod credentials;
mod forward;
mod hostile;
mod messages;
mod port;
mod refusals;
mod rotation;
mod storms;
mod versions;
