//! Durations. The parsers differ only in their range, and in what a number without a unit means.

use std::time::Duration;

use super::{trim, unquote};

const DAY_SECONDS: u64 = 86_400;

/// Parses a duration of any length in which each number has a unit.
pub fn with_units(text: &str) -> Result<Duration, String> {
    let text = trim(unquote(text));

    // humantime reads `M` as months, but people write it for minutes.
    if text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        return Err("M is ambiguous: write m for minutes, or months".to_owned());
    }

    humantime::parse_duration(&text.to_ascii_lowercase()).map_err(|error| error.to_string())
}

/// Parses a duration with units, such as `1m30s`, of up to 100 years.
pub fn duration(text: &str) -> Result<Duration, String> {
    match with_units(text) {
        Ok(time) if time.as_secs() <= 100 * 365 * DAY_SECONDS => Ok(time),
        Ok(_) => Err("the duration is too long".to_owned()),
        Err(why) => Err(format!("expected a duration such as 500ms, 5s or 1m30s: {why}")),
    }
}

/// Parses a duration in which a bare number means milliseconds, as in etcd's timer flags.
pub fn milliseconds(text: &str) -> Result<Duration, String> {
    match trim(unquote(text)).parse() {
        Ok(millis) => Ok(Duration::from_millis(millis)),
        Err(_) => duration(text),
    }
}

/// Parses a duration in which a bare number, such as `5` or `0.5`, means seconds.
pub fn seconds(text: &str) -> Result<Duration, String> {
    let text = trim(unquote(text));

    let time = if let Ok(whole) = text.parse() {
        Ok(Duration::from_secs(whole))
    } else if let Ok(fraction) = text.parse() {
        Duration::try_from_secs_f64(fraction).map_err(|_| "it is out of range".to_owned())
    } else {
        with_units(text)
    };

    time.map_err(|why| format!("{text:?} is not a number of seconds or a duration, such as 30 or 5m: {why}"))
}

/// Like [`seconds`], for a setting that cannot hold a fraction.
pub fn whole_seconds<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    let time = seconds(text)?;
    if time.subsec_nanos() > 0 {
        return Err("expected a whole number of seconds".to_owned());
    }
    T::try_from(time.as_secs()).map_err(|_| "the duration is too long".to_owned())
}

/// Parses the time between backups, whose file names have a resolution of one second.
pub fn backup_interval(text: &str) -> Result<Duration, String> {
    let expected = "expected a time from 1s to 366d with a unit, such as 30m or 6h";
    match with_units(text) {
        Ok(time) if (1..=366 * DAY_SECONDS).contains(&time.as_secs()) => Ok(time),
        Ok(_) => Err(expected.to_owned()),
        Err(why) => Err(format!("{expected}: {why}")),
    }
}

/// Parses how long a standby may be silent, or `never`.
pub fn silence(text: &str) -> Result<Duration, String> {
    if trim(unquote(text)).eq_ignore_ascii_case("never") {
        return Ok(Duration::MAX);
    }

    let silence = seconds(text)?;
    if silence.is_zero() {
        return Err("it must be above 0: to keep silent standbys, use `never`".to_owned());
    }
    Ok(silence)
}
