//! Plain HTTP on the client port: the JSON gateway, the console, and the health, version and metrics pages.

pub(super) mod console;
pub(super) mod gateway;
pub(super) mod hosts;
pub(super) mod pages;
