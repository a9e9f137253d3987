//! DOC

pub(crate) mod rehearsal;
