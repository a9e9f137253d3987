//! Health checks. They run in the registering process, so that servers never dial a client's address.

use std::{convert::Infallible, error::Error, future::pending, time::Duration};

use bytes::Bytes;
use http::{Request, Uri, header};
use http_body_util::Empty;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use quorate_coord_api::support::input;
use quorate_coord_client::Endpoint;
use tokio::{
    net::TcpStream,
    sync::watch,
    time::{MissedTickBehavior, interval, timeout},
};

use crate::{client::seconds, escape::escape};

/// The flags that select a health check.
#[derive(Debug, clap::Args)]
pub(super) struct CheckArgs {
    /// Register only while a GET of this http:// URL returns a 2xx status
    #[arg(long, value_name = "URL", value_parser = http_check, group = "check")]
    check_http: Option<Check>,
    /// Register only while this address accepts TCP connections
    #[arg(long, value_name = "HOST:PORT", value_parser = tcp_check, group = "check")]
    check_tcp: Option<Check>,
    /// Time between checks
    #[arg(long, value_name = "SECONDS", default_value = "0.5", value_parser = seconds, requires = "check")]
    check_interval: Duration,
    /// Time after which a check fails
    #[arg(long, value_name = "SECONDS", default_value = "2", value_parser = seconds, requires = "check")]
    check_timeout: Duration,
}

#[derive(Debug, Clone)]
struct Check {
    target: Endpoint,
    /// The URL to request once connected.
    url: Option<Uri>,
}

fn tcp_check(text: &str) -> Result<Check, String> {
    if text.contains("://") {
        return Err("give HOST:PORT without a scheme, or use --check-http".to_owned());
    }
    Ok(Check { target: text.parse::<Endpoint>().map_err(|error| error.to_string())?, url: None })
}

fn http_check(text: &str) -> Result<Check, String> {
    let expected = "expected a URL such as http://127.0.0.1:8080/health";
    let url: Uri = input::trim(text).parse().map_err(|error| format!("{error}: {expected}"))?;
    let authority = match (url.scheme_str(), url.authority()) {
        (Some("http"), Some(authority)) => authority,
        (Some("https"), _) => return Err("checks do not use TLS: give an http:// URL, or --check-tcp".into()),
        _ => return Err(expected.to_owned()),
    };
    let default_port = if authority.as_str() == authority.host() { ":80" } else { "" };
    let target = tcp_check(&format!("{authority}{default_port}"))?.target;
    Ok(Check { target, url: Some(url) })
}

impl CheckArgs {
    /// Publishes whether the instance is healthy, which it always is without a check.
    pub(super) async fn monitor(&self, healthy: &watch::Sender<bool>) -> Infallible {
        let Some(check) = self.check_http.as_ref().or(self.check_tcp.as_ref()) else {
            healthy.send_replace(true);
            return pending().await;
        };
        let mut ticks = interval(self.check_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut previous = None;
        loop {
            ticks.tick().await;
            let fault = match timeout(self.check_timeout, check.run()).await {
                Ok(outcome) => outcome.err().map(|error| error.to_string()),
                Err(_) => Some(format!("no response within {} s", self.check_timeout.as_secs_f64())),
            };
            if previous.replace(fault.is_none()) == Some(fault.is_none()) {
                continue;
            }
            healthy.send_replace(fault.is_none());
            if let Some(fault) = fault {
                eprintln!("warning: the health check of {} failed: {}", check.target, escape(fault));
            }
        }
    }
}

impl Check {
    async fn run(&self) -> Result<(), Box<dyn Error + Send + Sync>> {
        let stream = TcpStream::connect((self.target.host(), self.target.port())).await?;
        let Some(url) = &self.url else { return Ok(()) };
        let path = url.query().map_or_else(|| url.path().into(), |query| format!("{}?{query}", url.path()));
        let request = Request::get(path)
            .header(header::HOST, self.target.to_string())
            .header(header::CONNECTION, "close")
            .body(Empty::<Bytes>::new())?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        // The request reports the connection's errors.
        let driven = async {
            let _closed = connection.await;
            pending().await
        };
        let status = tokio::select! {
            response = sender.send_request(request) => response?.status(),
            never = driven => never,
        };
        if status.is_success() { Ok(()) } else { Err(format!("HTTP status {status}").into()) }
    }
}
