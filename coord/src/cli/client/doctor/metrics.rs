//! What nodes tell Prometheus, as far as it says how their disks and clocks are.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_util::rt::TokioIo;
use quorate_coord::client::Endpoint;
use quorate_runtime_tokio::metrics::names::{SNAPSHOT_REPAIRS, SNAPSHOTS_DAMAGED};
use tokio::{net::TcpStream, time::timeout};

/// What was heard at one place.
#[derive(Debug, Default, Clone, PartialEq)]
pub(super) struct Told {
    pub(super) from: String,
    /// Within this time 99 of 100 commits were durable, since the node was started. Seconds.
    pub(super) commit: Option<f64>,
    /// How far its clock is ahead of the one here, in seconds; it tells whole ones.
    pub(super) ahead: Option<f64>,
    /// Snapshots repaired since the node started.
    pub(super) repairs: f64,
    /// Whether a damaged snapshot still awaits repair.
    pub(super) damaged: bool,
}

/// Nobody is waited for longer.
const PATIENCE: Duration = Duration::from_secs(2);

/// No node tells more, in bytes.
const MOST: usize = 16 << 20;

/// The name that etcd and quorate both have for it.
const COMMIT: &str = "etcd_disk_wal_fsync_duration_seconds_bucket{";

/// Asks where it was said to; or else where nodes usually tell: at their client port, as etcd does, or two after it.
pub(super) async fn ask(nodes: &[Endpoint], wanted: &[Endpoint]) -> Vec<Told> {
    let mut told = Vec::new();
    for place in wanted {
        let heard = get(place.host(), place.port()).await;
        told.push(heard.unwrap_or_else(|| Told { from: place.to_string(), ..Told::default() }));
    }
    for node in nodes.iter().filter(|_| wanted.is_empty()) {
        let mut heard = Vec::new();
        for port in [Some(node.port()).filter(|_| !node.is_tls()), node.port().checked_add(2)] {
            heard.extend(get(node.host(), port.unwrap_or(0)).await);
        }
        // Who has no metrics may tell the time yet.
        told.extend(heard.into_iter().max_by_key(|heard| (heard.commit.is_some(), heard.ahead.is_some())));
    }
    told
}

async fn get(host: &str, port: u16) -> Option<Told> {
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
        let body = Limited::new(answer.into_body(), MOST).collect().await.ok()?.to_bytes();
        let text = if found { String::from_utf8_lossy(&body) } else { "".into() };
        Some(Told {
            from: from.clone(),
            commit: quantile(&text, COMMIT, 0.99),
            ahead: date,
            repairs: sum(&text, SNAPSHOT_REPAIRS.name),
            damaged: sum(&text, SNAPSHOTS_DAMAGED.name) > 0.0,
        })
    };
    timeout(PATIENCE, asked).await.ok().flatten()
}

/// How far this date, of now, is ahead. It was cut to the second: half of one is added.
fn ahead(date: &str) -> Option<f64> {
    let there = httpdate::parse_http_date(date).ok()? + Duration::from_millis(500);
    let here = SystemTime::now();
    Some(match there.duration_since(here) {
        Ok(ahead) => ahead.as_secs_f64(),
        Err(behind) => -behind.duration().as_secs_f64(),
    })
}

/// Sums all series of a metric.
fn sum(text: &str, name: &str) -> f64 {
    let series = text.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix('{')?.split_once('}'));
    series.filter_map(|(_, value)| value.trim().parse::<f64>().ok()).sum()
}

/// The upper bound of the bucket in which this share is reached.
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
