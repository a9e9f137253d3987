//! Uses rustls's default provider beside a cluster and a client: `program ADDRESS...`. `.ci/tls-provider` builds it.

use std::{env, error::Error};

use quorate_coord::client::{Options, Tls};
use tokio::task::JoinSet;

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Counter(u64);

impl quorate::App for Counter {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, amount: u64) -> u64 {
        self.0 += amount;
        self.0
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let addresses: Vec<String> = env::args().skip(1).collect();
    let secret = quorate::Secret::generate()?.expose();
    let mut starts = JoinSet::new();
    for address in &addresses {
        let builder = quorate::builder(address).advertise(address).peers(&addresses).secret(&secret);
        starts.spawn(builder.start(Counter::default()));
    }
    let nodes = starts.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
    for (total, node) in (1..).zip(&nodes) {
        assert_eq!(node.propose(1).await?, total);
    }

    // This builds the client's TLS configuration, and does not connect.
    Options::new().tls(Tls::new()).connect_lazy([addresses[0].as_str()])?;

    assert!(rustls::crypto::CryptoProvider::get_default().is_none(), "quorate chose the program's provider");
    // This panics if rustls was built with two providers.
    rustls::ClientConfig::builder();

    for node in nodes {
        node.shutdown().await;
    }
    Ok(())
}
