//! Messages and services, compiled from `proto/` by the build script; the comments there document them.
#![allow(missing_docs, missing_debug_implementations, unreachable_pub, clippy::all, clippy::pedantic)]

/// etcd's API, wire compatible.
pub mod etcdserverpb {
    include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
}

/// etcd's lock service.
pub mod v3lockpb {
    include!(concat!(env!("OUT_DIR"), "/v3lockpb.rs"));
}

/// etcd's election service.
pub mod v3electionpb {
    include!(concat!(env!("OUT_DIR"), "/v3electionpb.rs"));
}

/// Users, roles and permissions.
pub mod authpb {
    include!(concat!(env!("OUT_DIR"), "/authpb.rs"));
}

/// Stored key-value pairs and watch events.
pub mod mvccpb {
    include!(concat!(env!("OUT_DIR"), "/mvccpb.rs"));
}

/// quorate's own definitions, nested according to their protobuf package.
pub mod quorate {
    pub mod coord {
        /// Log entry payloads, replies and snapshot parts.
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/quorate.coord.v1.rs"));

            impl std::fmt::Debug for Secret {
                fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                    f.write_str("Secret(..)")
                }
            }
        }
    }

    #[doc(hidden)]
    pub mod messaging {
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/quorate.messaging.v1.rs"));
        }
    }
}

pub use quorate::coord::v1 as command;
/// The wire format is stable, but these Rust types gain fields and variants. Use the client's types instead.
#[doc(hidden)]
pub use quorate::messaging::v1 as messaging;

/// All definitions as an encoded `FileDescriptorSet`, served by gRPC reflection.
#[cfg(feature = "server")]
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
