//! Authentication: identifies the caller of a request by token or client certificate.
//!
//! The state machine checks permissions. The RPCs that manage users and roles are in `services::auth`.

pub(super) mod caller;
mod client_name;
mod password;
mod token;

pub use client_name::ClientName;
pub(super) use token::Claim;
pub use token::TOKEN_LIFETIME;
