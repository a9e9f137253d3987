//! Reads a node's metrics from the Prometheus text format.

use quorate_runtime_tokio::metrics::names::SNAPSHOT_REPAIRS;

use crate::metrics::names::{PEER_CONNECTED, SOCKET_BUFFER};

/// The commit latency histogram, which has the same name in etcd and quorate.
const COMMIT: &str = "etcd_disk_wal_fsync_duration_seconds_bucket{";

/// The result of scraping one endpoint.
#[derive(Debug, Default, Clone, PartialEq)]
pub struct Scrape {
    pub from: String,
    /// The p99 commit latency since the node started, in seconds.
    pub commit: Option<f64>,
    /// How far the node's clock is ahead of the local one, in seconds. The node reports whole seconds.
    pub ahead: Option<f64>,
    /// Snapshots repaired since the node started.
    pub repairs: f64,
    /// The node's id, once for each of its peers, and whether that peer is connected.
    pub connections: Vec<(u64, bool)>,
    /// The size of the peer socket's buffers, in bytes.
    pub socket_buffer: Option<u64>,
}

impl Scrape {
    /// Parses a metrics page. The page says nothing about the node's clock.
    pub fn parse(from: String, text: &str) -> Self {
        Self {
            from,
            commit: quantile(text, COMMIT, 0.99),
            ahead: None,
            repairs: sum(text, SNAPSHOT_REPAIRS.name),
            connections: connections(text),
            socket_buffer: Some(sum(text, SOCKET_BUFFER.name) as u64).filter(|bytes| *bytes > 0),
        }
    }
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

/// Returns the upper bounds and cumulative counts of a histogram, summed over the series that start with
/// `name` and whose labels contain `label`.
pub fn buckets(text: &str, name: &str, label: &str) -> Vec<(f64, f64)> {
    let bucket = |line: &str| {
        let (labels, count) = line.strip_prefix(name)?.split_once('}').filter(|it| it.0.contains(label))?;
        let bound = labels.split_once("le=\"")?.1.split('"').next()?.parse().ok()?;
        Some((bound, count.trim().parse().ok()?))
    };
    let mut all: Vec<(f64, f64)> = text.lines().filter_map(bucket).collect();
    all.sort_by(|one, other| one.0.total_cmp(&other.0));
    let bounds = all.chunk_by(|one, other| one.0.total_cmp(&other.0).is_eq());
    bounds.map(|same| (same[0].0, same.iter().map(|(_, count)| count).sum())).collect()
}

/// Returns the upper bound of the bucket that contains the quantile `share`.
fn quantile(text: &str, name: &str, share: f64) -> Option<f64> {
    let buckets = buckets(text, name, "");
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
}
