//! File access: the store's directory, the header of its file, and the views of that file that redb gets.

pub(crate) mod directory;
pub(crate) mod header;
pub(crate) mod medium;
pub(crate) mod overlay;
mod zeros;
