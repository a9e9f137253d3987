//! Tests of the client library against both in-process quorate and real etcd.
#![cfg(feature = "server")]

/// Runs each test against both servers, with the given number of nodes.
macro_rules! against_both {
    ($($test:ident($nodes:literal);)*) => {
        mod etcd { $(against!(Etcd $test $nodes);)* }
        mod quorate { $(against!(Quorate $test $nodes);)* }
    };
}

macro_rules! against {
    ($kind:ident $test:ident $nodes:literal) => {
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $test() {
            let kind = $crate::support::Kind::$kind;
            if let Some(cluster) = $crate::support::Cluster::start(kind, $nodes).await {
                let done = super::$test(&cluster);
                tokio::time::timeout(std::time::Duration::from_secs(120), done).await.expect("it must end");
            }
        }
    };
}

mod access;
mod cluster_change;
mod commands;
#[path = "../common/mod.rs"]
mod common;
mod embedded;
mod kv;
mod lease;
mod lock;
mod messaging;
mod proxy;
#[path = "../server/support.rs"]
#[allow(dead_code, unused_imports, reason = "the tests of the server use the rest")]
mod server;
mod support;
#[path = "../process/tls.rs"]
#[allow(dead_code, reason = "the process tests use the rest")]
mod tls;
mod watch;
