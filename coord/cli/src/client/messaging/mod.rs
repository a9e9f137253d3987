//! `queue`, `stream` and `access-key`.

mod access_key;
mod queue;
pub(crate) mod show;
mod stream;
mod tail;
mod work;

use std::time::Duration;

use quorate_coord_api::support::input;
use quorate_coord_client::{Error, Result};
use tokio::time::sleep;

use crate::escape::escape;
pub(crate) use access_key::AccessKeyCommand;
pub(crate) use queue::QueueCommand;
pub(crate) use stream::StreamCommand;

/// How long one poll of `work` or `tail` waits.
const POLL: Duration = Duration::from_secs(20);

/// The delay before a request is repeated.
const PAUSE: Duration = Duration::from_millis(200);

/// Parses seconds or a time with a unit. Unlike [`super::seconds`], it accepts zero and many days.
fn duration(text: &str) -> Result<Duration, String> {
    let text = input::trim(text);
    let bare = text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    bare.or_else(|| humantime::parse_duration(text).ok())
        .ok_or_else(|| format!("{text:?} is not a number of seconds or a duration, such as 30, 5m or 4d"))
}

/// Returns whether a request failed because of an outage, so that it may succeed later.
const fn is_outage(error: &Error) -> bool {
    matches!(error, Error::Unavailable(_) | Error::OutcomeUnknown(_))
}

/// Repeats an idempotent request for as long as the cluster is unreachable.
async fn persist<T>(mut request: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    loop {
        match request().await {
            Err(error) if is_outage(&error) => {
                if error.nothing_done() {
                    eprintln!("warning: {}; retrying", escape(error.to_string()));
                }
                sleep(PAUSE).await;
            }
            result => return result,
        }
    }
}
