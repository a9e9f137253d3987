//! Scrapes the nodes' Prometheus metrics for disk latency, clock skew, snapshot damage and peer
//! connections.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_util::rt::TokioIo;
use quorate_coord::{client::Endpoint, metrics::names::PEER_CONNECTED};
use quorate_runtime_tokio::metrics::names::{SNAPSHOT_REPAIRS, SNAPSHOTS_DAMAGED};
use tokio::{net::TcpStream, time::timeout};

/// The result of scraping one endpoint.
#[derive(Debug, Default, Clone, PartialEq)]
pub(super) struct Scrape {
    pub(super) from: String,
    /// The p99 commit latency since the node started, in seconds.
    pub(super) commit: Option<f64>,
    /// How far the node's clock is ahead of the local one, in seconds. The node reports whole seconds.
    pub(super) ahead: Option<f64>,
    /// Snapshots repaired since the node started.
    pub(super) repairs: f64,
    /// Whether a damaged snapshot still awaits repair.
    pub(super) damaged: bool,
    /// The node's id, once for each of its peers, and whether that peer is connected.
    pub(super) connections: Vec<(u64, bool)>,
}

/// Timeout for one scrape.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum response size, in bytes.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// The commit latency histogram, which has the same name in etcd and quorate.
const COMMIT: &str = "etcd_disk_wal_fsync_duration_seconds_bucket{";

/// Scrapes the `wanted` endpoints. If there are none, tries each node's client port, where etcd serves
/// metrics, and that port plus two.
pub(super) async fn ask(nodes: &[Endpoint], wanted: &[Endpoint]) -> Vec<Scrape> {
    let mut scrapes = Vec::new();
    for place in wanted {
        let scrape = get(place.host(), place.port()).await;
        scrapes.push(scrape.unwrap_or_else(|| Scrape { from: place.to_string(), ..Scrape::default() }));
    }
    for node in nodes.iter().filter(|_| wanted.is_empty()) {
        let mut candidates = Vec::new();
        for port in [Some(node.port()).filter(|_| !node.is_tls()), node.port().checked_add(2)] {
            candidates.extend(get(node.host(), port.unwrap_or(0)).await);
        }
        // A node without metrics may still send a `Date` header.
        scrapes.extend(
            candidates.into_iter().max_by_key(|scrape| (scrape.commit.is_some(), scrape.ahead.is_some())),
        );
    }
    scrapes
}

async fn get(host: &str, port: u16) -> Option<Scrape> {
    let from = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    let asked = async {
        let stream = TcpStream::connect((host, port)).await.ok()?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.ok()?;
        tokio::spawn(connection);
        let request =
            http::Request::get("/metrics").header("host", &from).body(Empty::<Bytes>::new()).ok()?;
        let answer = sender.send_request(request).await.ok()?;
        let date = answer.headers().get("date").and_then(|date| date.to_str().ok()).and_then(ahead);
        let found = answer.status().is_success();
        let body = Limited::new(answer.into_body(), MAX_RESPONSE_BYTES).collect().await.ok()?.to_bytes();
        let text = if found { String::from_utf8_lossy(&body) } else { "".into() };
        Some(Scrape {
            from: from.clone(),
            commit: quantile(&text, COMMIT, 0.99),
            ahead: date,
            repairs: sum(&text, SNAPSHOT_REPAIRS.name),
            damaged: sum(&text, SNAPSHOTS_DAMAGED.name) > 0.0,
            connections: connections(&text),
        })
    };
    timeout(SCRAPE_TIMEOUT, asked).await.ok().flatten()
}

/// Returns how far a `Date` header is ahead of the local clock. Adds half a second, because the header is
/// truncated to seconds.
fn ahead(date: &str) -> Option<f64> {
    let there = httpdate::parse_http_date(date).ok()? + Duration::from_millis(500);
    let here = SystemTime::now();
    Some(match there.duration_since(here) {
        Ok(ahead) => ahead.as_secs_f64(),
        Err(behind) => -behind.duration().as_secs_f64(),
    })
}

fn connections(text: &str) -> Vec<(u64, bool)> {
    let connection = |line: &str| {
        let (labels, value) = line.strip_prefix(PEER_CONNECTED.name)?.strip_prefix('{')?.split_once('}')?;
        let node = labels.split_once("node=\"")?.1.split('"').next()?.parse().ok()?;
        Some((node, value.trim().parse::<f64>().ok()? > 0.0))
    };
    text.lines().filter_map(connection).collect()
}

/// Sums all series of a metric.
fn sum(text: &str, name: &str) -> f64 {
    let series = text.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix('{')?.split_once('}'));
    series.filter_map(|(_, value)| value.trim().parse::<f64>().ok()).sum()
}

/// Returns the upper bound of the bucket that contains the quantile `share`.
fn quantile(text: &str, name: &str, share: f64) -> Option<f64> {
    let mut buckets: Vec<(f64, f64)> = text
        .lines()
        .filter_map(|line| {
            let (labels, count) = line.strip_prefix(name)?.split_once('}')?;
            let (_, bound) = labels.split_once("le=\"")?;
            let bound = bound.split('"').next()?.parse().ok()?;
            Some((bound, count.trim().parse().ok()?))
        })
        .collect();
    buckets.sort_by(|one, other| one.0.total_cmp(&other.0));
    let all = buckets.last().map(|last| last.1).filter(|all| *all > 0.0)?;
    buckets.iter().find(|(_, count)| *count >= all * share).map(|(bound, _)| *bound)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bucket_of_a_quantile_is_found() {
        let bucket = |le: &str, count| format!("x_bucket{{node=\"1\",le=\"{le}\"}} {count}\n");
        let text = ["# TYPE x histogram\n", &bucket("0.001", 90), &bucket("0.01", 98), &bucket("+Inf", 100)]
            .concat();
        assert_eq!(quantile(&text, "x_bucket{", 0.5), Some(0.001));
        assert_eq!(quantile(&text, "x_bucket{", 0.99), Some(f64::INFINITY));
        assert_eq!(quantile(&text, "y_bucket{", 0.5), None);
        assert_eq!(quantile(&bucket("+Inf", 0), "x_bucket{", 0.5), None);
    }

    #[test]
    fn clocks_are_compared_to_the_second() {
        let in_a_minute = httpdate::fmt_http_date(SystemTime::now() + Duration::from_secs(60));
        let ahead = ahead(&in_a_minute).unwrap();
        assert!((50.0..70.0).contains(&ahead), "{ahead}");
        assert_eq!(super::ahead("tomorrow"), None);
    }
}
