//! Benchmark workloads for quorate and comparable libraries, run by this package's binaries.

pub mod core_cost;
#[cfg(feature = "io")]
pub mod embedded;
#[cfg(feature = "io")]
pub mod groups;
#[cfg(feature = "io")]
mod part;
#[cfg(feature = "io")]
pub mod store;
