//! The stores of earlier releases that this one opens.

/// The version that 0.1.0 has written. It has no metadata record and only zeros as commit hints, which both read as not
/// set. Version 5, up to 0.1.3, has the present layout. So opening either only has to raise its version.
pub(crate) const OLDEST_STORE: u32 = 4;
