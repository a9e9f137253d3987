//! The table of our own workloads. Every build has it, so that one which lacks a workload can name the feature to enable.

/// Takes rows of a name, the function in `workloads` that runs a seed, and the feature that it needs.
macro_rules! table {
    ($($name:literal => $module:ident::$run:ident if $feature:literal,)*) => {
        pub(crate) const NAMES: &[&str] = &[$($name),*];

        /// Says why this build cannot run the workload, if a feature is missing.
        pub(crate) fn missing_feature(name: &str) -> Option<&'static str> {
            match name {
                $($name if !cfg!(feature = $feature) => {
                    Some(concat!("lacks this workload in this build; enable the feature `", $feature, "` of quorate-sim"))
                })*
                _ => None,
            }
        }

        /// Returns the function that runs a seed of the workload.
        #[cfg(feature = "workloads")]
        pub(super) fn find(name: &str) -> Option<fn(&crate::Options, crate::Trace) -> super::env::Traced> {
            match name {
                $(#[cfg(feature = $feature)] $name => Some(super::workloads::$module::$run),)*
                _ => None,
            }
        }
    };
}

table! {
    "formation" => formation::run if "workloads",
    "upgrade" => upgrade::run if "workloads",
    "learner" => learner::run if "workloads",
    "divergence" => divergence::run if "workloads",
    "restore" => restore::run if "workloads",
    "timelines" => timelines::run if "workloads",
    "rollback" => rollback::run if "workloads",
    "lasting" => lasting::run if "workloads",
    "service" => service::run if "workloads",
    "timers" => service::run_in_memory if "workloads",
    "tables" => service::run_on_tables if "workloads",
    "archive" => archive::run if "workloads",
    "server" => server::run if "server",
}
