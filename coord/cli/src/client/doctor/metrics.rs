//! Scrapes the nodes' Prometheus metrics for disk latency, clock skew, snapshot damage and peer
//! connections.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_util::rt::TokioIo;
use quorate_coord_client::Endpoint;
use quorate_coord_server::doctor::Scrape;
use tokio::{net::TcpStream, time::timeout};

/// Timeout for one scrape.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum response size, in bytes.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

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
        scrapes.extend(most_complete(candidates));
    }
    scrapes
}

/// Prefers the first of equal candidates, because the second port may belong to another node.
fn most_complete(candidates: Vec<Scrape>) -> Option<Scrape> {
    // A node without metrics may still send a `Date` header.
    candidates.into_iter().rev().max_by_key(|scrape| (scrape.commit.is_some(), scrape.ahead.is_some()))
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
        Some(Scrape { ahead: date, ..Scrape::parse(from.clone(), &text) })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_port_is_preferred_if_it_has_metrics() {
        let scrape = |from: &str, commit| Scrape { from: from.into(), commit, ..Scrape::default() };
        let chosen = |own| most_complete(vec![scrape("own", own), scrape("next", Some(0.1))]).unwrap().from;
        assert_eq!(chosen(Some(0.1)), "own");
        assert_eq!(chosen(None), "next");
    }

    #[test]
    fn clocks_are_compared_to_the_second() {
        let in_a_minute = httpdate::fmt_http_date(SystemTime::now() + Duration::from_secs(60));
        let ahead = ahead(&in_a_minute).unwrap();
        assert!((50.0..70.0).contains(&ahead), "{ahead}");
        assert_eq!(super::ahead("tomorrow"), None);
    }
}
