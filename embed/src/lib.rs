//! A durable, secure Raft cluster for your own state machine.
