//! The entry points: [`Builder`] starts a node, and [`Node`] is the handle to it.

mod builder;
mod node;
mod start;

pub use builder::Builder;
pub use node::Node;
