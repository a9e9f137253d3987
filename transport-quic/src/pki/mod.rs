//! Node identities, and a small certificate authority for development.
//!
//! A node presents a chain that leads to one of the cluster's authorities. The certificate must have
//! [`node_name`](crate::node_name) as its only DNS name and be valid for both `serverAuth` and `clientAuth`.
//! Any authority can issue such certificates; [`Ca`] is one for development and tests.

pub(crate) mod advice;
mod ca;
pub(crate) mod credentials;
mod files;
mod identity;
pub(crate) mod keys;
pub(crate) mod names;
mod pem_text;
pub(crate) mod secret;
pub(crate) mod verifier;

pub use ca::{Ca, Issued, Saved};
pub use files::PkiError;
pub use identity::Identity;
pub use pem_text::read_pem;
