//! Authentication: identifies the caller of a request by token, password or client certificate.
//!
//! While authentication is disabled, a caller may do anything. So a node is then in *protected mode*, as Redis calls it:
//! it serves only the clients that it has a reason to [trust](Trust). Every protocol resolves its [`caller::Caller`] in
//! one place, against the state that serves the request, so that also holds right after `auth disable`.
//!
//! The state machine checks permissions. The RPCs that manage users and roles are in `services::auth`.

pub(super) mod basic;
pub(super) mod caller;
mod identity;
pub(super) mod password;
mod token;

pub(crate) use identity::{Identity, Trust};
pub use token::TOKEN_LIFETIME;
pub(super) use token::{Claim, Signer};
