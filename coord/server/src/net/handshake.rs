//! The TLS handshake with a client, and the reporting of its failure to both sides.

use std::{
    collections::BTreeMap,
    io,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use quorate_coord_api::support::tls_advice::{advice, explain};
use tokio::{
    io::{AsyncWriteExt as _, copy, sink},
    time::{Instant, timeout},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tracing::{field::display, warn};

use super::listener::{Socket, addresses};

/// How long a rejected client has to read the alert.
const LINGER: Duration = Duration::from_secs(1);

/// The least time between two warnings with the same cause.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Performs the handshake. TLS errors are logged; I/O errors, such as those from TCP health checks, are not.
pub(super) async fn accept(
    socket: Socket,
    tls: TlsAcceptor,
    warnings: &Warnings,
) -> io::Result<TlsStream<Socket>> {
    let from = addresses(&socket).and_then(|tcp| tcp.remote_addr).map(display);
    let (error, mut socket) = match tls.accept(socket).into_fallible().await {
        Ok(stream) => return Ok(stream),
        Err(failed) => failed,
    };
    if matches!(error.get_ref(), Some(inner) if inner.is::<rustls::Error>()) {
        if let Some(suppressed) = warnings.admit(advice(&error.to_string())) {
            warn!(from, suppressed, "TLS handshake with a client failed: {}", explain(&error));
        }
        // In TLS 1.3 the client is already sending. Closing with unread data would reset the connection,
        // and the client would see "broken pipe" instead of the alert.
        let _closed = timeout(LINGER, async {
            socket.shutdown().await?;
            copy(&mut socket, &mut sink()).await
        })
        .await;
    }
    Err(error)
}

/// Limits the rate of warnings for each cause, so that one noisy client does not hide other problems.
#[derive(Debug, Default)]
pub(super) struct Warnings(Mutex<BTreeMap<Option<&'static str>, Limit>>);

#[derive(Debug)]
struct Limit {
    next: Instant,
    suppressed: u64,
}

impl Warnings {
    /// If a warning may be logged now, returns how many were suppressed since the last one.
    fn admit(&self, cause: Option<&'static str>) -> Option<u64> {
        let now = Instant::now();
        let mut causes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let limit = causes.entry(cause).or_insert(Limit { next: now, suppressed: 0 });
        if now < limit.next {
            limit.suppressed += 1;
            return None;
        }
        limit.next = now + WARNING_INTERVAL;
        Some(std::mem::take(&mut limit.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn warnings_are_limited_for_each_cause() {
        let warnings = Warnings::default();
        assert_eq!([(); 3].map(|()| warnings.admit(Some("a"))), [Some(0), None, None]);
        assert_eq!(warnings.admit(Some("b")), Some(0));
        tokio::time::advance(WARNING_INTERVAL).await;
        assert_eq!([(); 2].map(|()| warnings.admit(Some("a"))), [Some(2), None]);
    }
}
