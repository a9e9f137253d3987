//! The client's deadline, from the `grpc-timeout` header (`Timeout` in the gRPC over HTTP/2 specification).

use http::{HeaderMap, HeaderName};
use tokio::time::Duration;
use tonic::Status;

static TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// Returns the timeout, or `None` if the header is missing or malformed.
pub(crate) fn of(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(&TIMEOUT)?.to_str().ok()?;
    let (count, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(60 * 60),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(count.parse().ok()?)
}

/// The status of a request that missed its deadline.
pub(crate) fn exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_grpc_timeout_header() {
        let of = |text: &str| of(&HeaderMap::from_iter([(TIMEOUT.clone(), text.parse().unwrap())]));
        assert_eq!(of("2S"), Some(Duration::from_secs(2)));
        assert_eq!(of("99999999H"), Some(Duration::from_secs(99_999_999 * 3600)));
        assert_eq!([of(""), of("S"), of("5"), of("5x"), of("-5S")], [None; 5]);
    }
}
