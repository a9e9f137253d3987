//! The load generator of `benches/kv` and `benches/messaging`.
//!
//! The only argument is a JSON object, such as `{"op": "put", "endpoints": ["127.0.0.1:2379"], "seconds": 5}`.
//! The program prints `ready` when its clients have connected, and its result as JSON when the load has ended.

mod amqp;
mod etcd;
mod load;
mod relay;
mod resp;
mod sqs;

use serde_json::Value;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The settings of a run.
struct Spec(Value);

impl Spec {
    fn op(&self) -> &str {
        self.0["op"].as_str().unwrap_or_default()
    }

    fn number(&self, name: &str, default: u64) -> u64 {
        self.0[name].as_u64().unwrap_or(default)
    }

    fn list(&self, name: &str) -> Vec<&str> {
        self.0[name].as_array().into_iter().flatten().filter_map(Value::as_str).collect()
    }

    /// Assigns clients to endpoints round-robin.
    fn endpoint(&self, client: u64) -> Result<&str> {
        let all = self.list("endpoints");
        Ok(all.iter().cycle().nth(client as usize).ok_or("`endpoints` is empty")?)
    }

    /// Returns `size` pseudo-random letters, which every protocol accepts as they are.
    fn payload(&self) -> String {
        (0..self.number("size", 100)).map(|n| char::from(b'a' + (scatter(n) % 26) as u8)).collect()
    }
}

/// Maps consecutive numbers to well-spread ones.
fn scatter(n: u64) -> u64 {
    let mixed = n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ (mixed >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16
}

async fn run(spec: &'static Spec) -> Result<Value> {
    match spec.op() {
        "watch" => etcd::watch(spec).await,
        "amqp-cycle" => load::run(spec, amqp::Client::connect).await,
        "sqs-cycle" | "sqs-send" => load::run(spec, sqs::Client::connect).await,
        "xadd" | "stream-fill" | "stream-cycle" => load::run(spec, resp::Client::connect).await,
        _ => load::run(spec, etcd::Client::connect).await,
    }
}

fn main() -> Result<()> {
    let argument = std::env::args().nth(1).ok_or("usage: clients JSON")?;
    let spec = Box::leak(Box::new(Spec(serde_json::from_str(&argument)?)));
    if spec.op() == "relay" {
        return relay::run(spec);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    println!("{}", tokio::task::LocalSet::new().block_on(&runtime, run(spec))?);
    Ok(())
}
