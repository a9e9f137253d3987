//! Forwarded requests. [`forward`] is the entry point; it multiplexes short requests through [`calls`].

pub(crate) mod calls;
pub(crate) mod forward;
