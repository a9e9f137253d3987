//! What the client and the server share besides messages. Not a stable interface.

pub mod discovery;
pub mod endpoint;
pub mod executor;
pub mod input;
pub mod system;
pub mod tls_advice;
