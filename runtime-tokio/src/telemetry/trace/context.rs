//! W3C Trace Context, as an HTTP header, as bytes and as a task-local scope.

use std::{
    cell::Cell,
    fmt,
    hash::{BuildHasher as _, RandomState},
    num::{NonZeroU64, NonZeroU128},
    str::FromStr,
    sync::OnceLock,
};

/// Identifies a trace and the parent span within it.
///
/// Its text form is the `traceparent` header of [W3C Trace Context](https://www.w3.org/TR/trace-context/):
///
/// ```
/// # use quorate_runtime_tokio::trace::TraceContext;
/// let header = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
/// let context: TraceContext = header.parse()?;
/// assert!(context.sampled());
/// assert_eq!(context.trace_id().to_string(), "4bf92f3577b34da6a3ce929d0e0e4736");
/// assert_eq!(context.to_string(), header);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct TraceContext {
    trace: TraceId,
    span: NonZeroU64,
    flags: u8,
}

/// Identifies a trace. Displayed as 32 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TraceId(pub NonZeroU128);

impl fmt::Display for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// Why a string is not a valid `traceparent`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TraceparentError {
    /// A part is missing or malformed.
    #[error("expected VERSION-TRACE-SPAN-FLAGS with 2, 32, 16 and 2 lowercase hexadecimal digits")]
    Shape,
    /// The version is ff, which the specification forbids.
    #[error("version ff is invalid")]
    Version,
    /// The trace id or span id is all zeros.
    #[error("the trace id and span id must not be all zeros")]
    Zero,
}

/// The `sampled` trace flag.
const SAMPLED: u8 = 1;

/// The length of a version 00 header, which is a prefix of every later version.
const HEADER_LEN: usize = 55;

tokio::task_local! {
    static CURRENT: TraceContext;
}

impl TraceContext {
    /// The length of the result of [`TraceContext::to_bytes`].
    pub const BYTES: usize = 25;

    /// Creates a context. `sampled` says whether the trace is being recorded.
    #[must_use]
    pub const fn new(trace: TraceId, span: NonZeroU64, sampled: bool) -> Self {
        Self { trace, span, flags: if sampled { SAMPLED } else { 0 } }
    }

    /// Starts a new trace with random ids.
    #[must_use]
    pub fn random() -> Self {
        let trace = u128::from(random()) << 64 | u128::from(random());
        let trace = NonZeroU128::new(trace).unwrap_or(NonZeroU128::MIN);
        Self::new(TraceId(trace), NonZeroU64::new(random()).unwrap_or(NonZeroU64::MIN), true)
    }

    /// Returns the context of the current task's [scope](TraceContext::scope).
    #[must_use]
    pub fn current() -> Option<Self> {
        CURRENT.try_with(|context| *context).ok()
    }

    /// Runs `future` in this context, so that its proposals belong to the trace.
    pub fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, future)
    }

    /// Returns the trace id.
    #[must_use]
    pub const fn trace_id(&self) -> TraceId {
        self.trace
    }

    /// Returns the id of the parent span.
    #[must_use]
    pub const fn span_id(&self) -> NonZeroU64 {
        self.span
    }

    /// Returns whether the trace is being recorded.
    #[must_use]
    pub const fn sampled(&self) -> bool {
        self.flags & SAMPLED != 0
    }

    /// Encodes the trace id and span id, both big-endian, followed by the flags.
    #[must_use]
    pub fn to_bytes(&self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..16].copy_from_slice(&self.trace.0.get().to_be_bytes());
        bytes[16..24].copy_from_slice(&self.span.get().to_be_bytes());
        bytes[24] = self.flags;
        bytes
    }

    /// Decodes the result of [`TraceContext::to_bytes`]. Returns `None` if either id is all zeros.
    #[must_use]
    pub fn from_bytes(bytes: &[u8; Self::BYTES]) -> Option<Self> {
        let (trace, rest) = bytes.split_first_chunk::<16>()?;
        let (span, rest) = rest.split_first_chunk::<8>()?;
        Some(Self {
            trace: TraceId(NonZeroU128::new(u128::from_be_bytes(*trace))?),
            span: NonZeroU64::new(u64::from_be_bytes(*span))?,
            flags: *rest.first()?,
        })
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{}-{:016x}-{:02x}", self.trace, self.span, self.flags)
    }
}

impl FromStr for TraceContext {
    type Err = TraceparentError;

    /// Of a later version, reads the parts that version 00 has, as the specification requires.
    fn from_str(text: &str) -> Result<Self, TraceparentError> {
        let (known, extension) = text.split_at_checked(HEADER_LEN).ok_or(TraceparentError::Shape)?;
        let mut parts = known.split('-');
        let version = parse_hex(parts.next(), 2)?;
        let trace = parse_hex(parts.next(), 32)?;
        let span = parse_hex(parts.next(), 16)?;
        let flags = parse_hex(parts.next(), 2)?;

        if version == 0xff {
            return Err(TraceparentError::Version);
        }

        // Only a later version may have more parts.
        let is_valid_extension = version > 0 && extension.starts_with('-');
        if !extension.is_empty() && !is_valid_extension {
            return Err(TraceparentError::Shape);
        }

        let trace = NonZeroU128::new(trace).ok_or(TraceparentError::Zero)?;
        let span = u64::try_from(span).ok().and_then(NonZeroU64::new).ok_or(TraceparentError::Zero)?;
        // Two hexadecimal digits always fit.
        let flags = u8::try_from(flags).unwrap_or(0);
        Ok(Self { trace: TraceId(trace), span, flags })
    }
}

/// Parses one part of a header, which must have exactly `digits` lowercase hexadecimal digits.
fn parse_hex(part: Option<&str>, digits: usize) -> Result<u128, TraceparentError> {
    let part = part.ok_or(TraceparentError::Shape)?;
    let is_lowercase_hex = part.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    if part.len() != digits || !is_lowercase_hex {
        return Err(TraceparentError::Shape);
    }

    u128::from_str_radix(part, 16).map_err(|_| TraceparentError::Shape)
}

/// Ids must be unique, but need not be secret, so a hash under a random key is enough.
fn random() -> u64 {
    static KEY: OnceLock<RandomState> = OnceLock::new();
    thread_local! {
        static COUNT: Cell<u64> = const { Cell::new(0) };
    }

    let count = COUNT.with(|count| count.replace(count.get().wrapping_add(1)));
    KEY.get_or_init(RandomState::new).hash_one((std::thread::current().id(), count))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const HEADER: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn traceparent_round_trips() {
        let context: TraceContext = HEADER.parse().unwrap();
        assert_eq!(context.span_id().get(), 0x00f0_67aa_0ba9_02b7);
        assert!(context.sampled());
        assert_eq!(context.to_string(), HEADER);
        assert_eq!(TraceContext::from_bytes(&context.to_bytes()), Some(context));
        let other: TraceContext = HEADER.replace("-01", "-00").parse().unwrap();
        assert!(!other.sampled());
        // Flags of which this version knows nothing are handed on.
        let flags = HEADER.replace("-01", "-a3");
        assert_eq!(flags.parse::<TraceContext>().unwrap().to_string(), flags);
    }

    #[test]
    fn accepts_a_later_traceparent_version() {
        let later = HEADER.replacen("00", "01", 1);
        assert_eq!(later.parse::<TraceContext>().unwrap().to_string(), HEADER);
        assert_eq!(format!("{later}-more").parse::<TraceContext>().unwrap().to_string(), HEADER);
        assert_eq!(format!("{later}more").parse::<TraceContext>(), Err(TraceparentError::Shape));
    }

    #[test]
    fn rejects_malformed_traceparents() {
        for len in 0..HEADER.len() {
            assert_eq!(HEADER[..len].parse::<TraceContext>(), Err(TraceparentError::Shape), "{len}");
        }
        for (text, error) in [
            (format!("{HEADER}-"), TraceparentError::Shape),
            (HEADER.to_uppercase(), TraceparentError::Shape),
            (HEADER.replace('-', "_"), TraceparentError::Shape),
            (HEADER.replace("4bf9", "+bf9"), TraceparentError::Shape),
            (HEADER.replace("4bf9", "4b-9"), TraceparentError::Shape),
            (HEADER.replace("4bf9", "é9"), TraceparentError::Shape),
            (HEADER.replacen("00", "ff", 1), TraceparentError::Version),
            (HEADER.replace("4bf92f3577b34da6a3ce929d0e0e4736", &"0".repeat(32)), TraceparentError::Zero),
            (HEADER.replace("00f067aa0ba902b7", &"0".repeat(16)), TraceparentError::Zero),
        ] {
            assert_eq!(text.parse::<TraceContext>(), Err(error), "{text}");
        }
        assert_eq!(TraceContext::from_bytes(&[0; 25]), None);
    }

    #[test]
    fn random_trace_ids_are_unique() {
        let make = || (0..100).map(|_| TraceContext::random()).collect::<Vec<_>>();
        let others = std::thread::spawn(make).join().unwrap();
        let all: BTreeSet<_> = make().into_iter().chain(others).map(|context| context.trace_id()).collect();
        assert_eq!(all.len(), 200);
    }

    #[tokio::test]
    async fn scope_sets_the_current_context() {
        assert_eq!(TraceContext::current(), None);
        let context = TraceContext::random();
        assert_eq!(context.scope(async { TraceContext::current() }).await, Some(context));
        assert_eq!(TraceContext::current(), None);
    }
}
