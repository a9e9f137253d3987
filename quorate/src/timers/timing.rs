//! The replicated state behind a [`Context`](crate::apply::Context): the clock and the timers. It also holds the idempotency
//! keys, unless the state is in tables.
//!
//! In a snapshot it is [`TIMING`], a [`Header`], and for each timer its due time, number and hash as 8 little-endian
//! bytes each, and its command. Each key follows, with its command's hash and its expiry in the same form, and its reply. The
//! header, each command and each reply are preceded by their length. If none of this was ever used, it takes no bytes.

use std::{
    io::{self, BufRead, Read, Write},
    time::Duration,
};

use prost::Message as _;
use quorate_core::{Index, LogId};

use super::{
    clock::Clock,
    queue::{CALENDAR, Failed, Retry, Scheduled, Timer, TimerId, Timers},
};
use crate::{
    codec::{envelope::Envelope, markers::TIMING},
    once::{KeyId, KeyStore as _, Keys, Remembered},
};

/// The pause after a timer's first failure, which doubles up to the longest. Both are part of the format.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(300);

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Timing {
    clock: Clock,
    /// The timers that run on the elapsed time.
    delays: Timers,
    /// The timers that run on the calendar.
    dates: Timers,
    failed: Failed,
    /// The serial number of the next timer.
    scheduled: u64,
    pub(crate) keys: Keys,
}

/// What [`Timing::reserve`] changes.
#[derive(Clone, Copy)]
pub(crate) struct Counters {
    pub(crate) clock: Clock,
    pub(crate) scheduled: u64,
}

#[derive(prost::Message)]
struct Header {
    #[prost(message, required, tag = "1")]
    clock: Clock,
    #[prost(uint64, tag = "2")]
    scheduled: u64,
    #[prost(uint64, tag = "3")]
    pending: u64,
    #[prost(uint64, tag = "4")]
    keys: u64,
    /// Belong to the first timers, which have failed.
    #[prost(message, repeated, tag = "5")]
    retries: Vec<Retry>,
    /// The timers of a [`legacy`](crate::legacy) snapshot have no hashes.
    #[prost(bool, tag = "6")]
    has_hashes: bool,
}

impl Timing {
    pub(crate) const NEW: Self = Self {
        clock: Clock::NEW,
        delays: Timers::NONE,
        dates: Timers::NONE,
        failed: Failed::NONE,
        scheduled: 0,
        keys: Keys::NONE,
    };

    pub(crate) fn advance(&mut self, entry: LogId, envelope: Envelope) {
        self.clock.advance(entry, envelope);
    }

    pub(crate) fn reset_clock(&mut self, entry: LogId, envelope: Envelope) {
        self.clock.reset(entry, envelope);
    }

    /// Returns the time since the Unix epoch.
    pub(crate) const fn now(&self) -> Duration {
        Duration::from_micros(self.clock.now())
    }

    pub(crate) const fn clock(&self) -> Clock {
        self.clock
    }

    /// Gives new timers ids above `floor`, so that an id from a lost timeline cancels none of them.
    pub(crate) fn skip_ids_to(&mut self, floor: u64) {
        // A clock that is a century ahead must not make a timer look like a calendar timer.
        self.scheduled = self.scheduled.max(floor.min(CALENDAR - (CALENDAR >> 4)));
    }

    /// Returns the id of a timer that `entry` schedules. Its command is set separately.
    pub(crate) fn reserve(&mut self, entry: Index, delay: Duration) -> TimerId {
        // An entry without a stamp may be much later than the clock says, so the delay starts at the next stamp.
        let is_stamped = entry.0 == self.clock.index;
        if !is_stamped {
            self.clock.pause();
        }

        let due = self.clock.elapsed.saturating_add(micros(delay));
        let id = TimerId { due, number: self.scheduled };
        self.scheduled += 1;
        id
    }

    /// Like [`Timing::reserve`], for a time since the Unix epoch.
    pub(crate) fn reserve_at(&mut self, time: Duration) -> TimerId {
        let id = TimerId { due: micros(time), number: self.scheduled | CALENDAR };
        self.scheduled += 1;
        id
    }

    pub(crate) const fn counters(&self) -> Counters {
        Counters { clock: self.clock, scheduled: self.scheduled }
    }

    pub(crate) const fn reset_counters(&mut self, counters: Counters) {
        self.clock = counters.clock;
        self.scheduled = counters.scheduled;
    }

    pub(crate) fn set(&mut self, id: TimerId, command: &[u8], hash: u64) {
        self.timers_for(id).insert(id, Scheduled { encoded: command.into(), hash });
    }

    pub(crate) fn cancel(&mut self, id: TimerId) -> Option<Timer> {
        match self.timers_for(id).remove(id) {
            Some(command) => Some(Timer { command, retry: None }),
            None => self.failed.remove(id),
        }
    }

    /// Takes back [`Timing::cancel`].
    pub(crate) fn put_back(&mut self, id: TimerId, Timer { command, retry }: Timer) {
        match retry {
            Some(retry) => self.failed.insert(id, command, retry),
            None => self.timers_for(id).insert(id, command),
        }
    }

    /// Keeps a timer that has just failed.
    pub(crate) fn retry_later(&mut self, id: TimerId, timer: Timer) {
        let earlier = timer.retry.map_or(0, |retry| retry.failures);
        let pause = FIRST_PAUSE.saturating_mul(2_u32.saturating_pow(earlier)).min(LONGEST_PAUSE);

        let at = self.clock.elapsed.saturating_add(micros(pause));
        self.failed.insert(id, timer.command, Retry { at, failures: earlier.saturating_add(1) });
    }

    const fn timers_for(&mut self, id: TimerId) -> &mut Timers {
        if id.is_calendar() { &mut self.dates } else { &mut self.delays }
    }

    fn timers(&self) -> impl Iterator<Item = (TimerId, &Scheduled)> {
        self.failed.timers.iter().chain(self.delays.iter()).chain(self.dates.iter())
    }

    /// Returns the commands of all pending timers.
    pub(crate) fn commands(&self) -> impl Iterator<Item = &[u8]> {
        self.timers().map(|(_, command)| &*command.encoded)
    }

    /// Returns the first `limit` timers that are due, the most overdue first.
    pub(crate) fn due(&self, limit: usize) -> Vec<TimerId> {
        let mut due = Vec::new();
        for timers in [&self.delays, &self.dates] {
            let times = timers.iter().map(|(id, _)| (remaining(id, self.clock), id));
            due.extend(times.take_while(|(remaining, _)| *remaining <= 0).take(limit));
        }
        due.extend(self.retries(self.clock).take_while(|(remaining, _)| *remaining <= 0).take(limit));

        // Merges the kinds. Timers that are equally overdue fire in the order in which they were scheduled.
        due.sort_by_key(|(remaining, id)| (*remaining, id.serial()));
        due.into_iter().take(limit).map(|(_, id)| id).collect()
    }

    /// Returns the timers that have failed, each with the µs until its next attempt.
    fn retries(&self, clock: Clock) -> impl Iterator<Item = (i128, TimerId)> {
        self.failed.order.iter().map(move |(at, id)| (i128::from(*at) - i128::from(clock.elapsed), *id))
    }

    /// Returns what [`Timing::now`] would be in the entry with this envelope.
    pub(crate) fn time_in(&self, entry: LogId, envelope: Envelope) -> Duration {
        let mut clock = self.clock;
        clock.advance(entry, envelope);
        Duration::from_micros(clock.now())
    }

    /// Returns whether the entry with this envelope would fire a timer.
    pub(crate) fn would_fire(&self, entry: LogId, envelope: Envelope) -> bool {
        let mut clock = self.clock;
        clock.advance(entry, envelope);
        self.until_first(clock).is_some_and(|remaining| remaining <= 0)
    }

    /// Returns the time from the last stamp until the first timer is due.
    pub(crate) fn until_due(&self) -> Option<Duration> {
        let remaining = self.until_first(self.clock)?;
        Some(Duration::from_micros(remaining.try_into().unwrap_or(0)))
    }

    /// Returns the time from the last stamp until all timers are due.
    #[cfg(feature = "virtual-time")]
    pub(crate) fn until_all_due(&self) -> Option<Duration> {
        let last = [self.delays.last(), self.dates.last()].into_iter().flatten();
        let longest = last.map(|id| remaining(id, self.clock)).max()?;
        Some(Duration::from_micros(longest.try_into().unwrap_or(0)))
    }

    fn until_first(&self, clock: Clock) -> Option<i128> {
        let first = [self.delays.first(), self.dates.first()].into_iter().flatten();
        let retry = self.retries(clock).next().map(|(remaining, _)| remaining);
        first.map(|id| remaining(id, clock)).chain(retry).min()
    }

    pub(crate) fn pending_timers(&self) -> usize {
        self.delays.iter().len() + self.dates.iter().len() + self.failed_timers()
    }

    pub(crate) fn failed_timers(&self) -> usize {
        self.failed.retries.len()
    }

    pub(crate) fn has_calendar_timers(&self) -> bool {
        self.dates.first().is_some()
    }

    /// Returns 0 if there are no timers and no keys. The clock depends on the log alone, so it cannot diverge.
    pub(crate) fn hash(&self) -> u64 {
        let parts = [self.delays.hash(), self.dates.hash(), self.failed.timers.hash(), self.keys.hash()];
        parts.into_iter().fold(0, u64::wrapping_add)
    }

    pub(crate) fn write(&self, out: &mut impl Write) -> io::Result<()> {
        let keys = self.keys.count();
        let is_unused = self.clock == Clock::NEW && self.scheduled == 0 && keys == 0;
        if is_unused {
            return Ok(());
        }

        let pending = self.pending_timers() as u64;
        let retries = self.failed.retries.values().copied().collect();
        let header =
            Header { clock: self.clock, scheduled: self.scheduled, pending, keys, retries, has_hashes: true };
        out.write_all(&[TIMING])?;
        write_bytes(&header.encode_to_vec(), out)?;

        for (id, command) in self.timers() {
            out.write_all(&id.due.to_le_bytes())?;
            out.write_all(&id.number.to_le_bytes())?;
            out.write_all(&command.hash.to_le_bytes())?;
            write_bytes(&command.encoded, out)?;
        }

        for (key, remembered) in self.keys.iter() {
            out.write_all(key)?;
            out.write_all(&remembered.command_hash.to_le_bytes())?;
            out.write_all(&remembered.expiry.to_le_bytes())?;
            write_bytes(&remembered.reply, out)?;
        }
        Ok(())
    }

    pub(crate) fn read(input: &mut impl BufRead) -> io::Result<Self> {
        if input.fill_buf()?.first() != Some(&TIMING) {
            return Ok(Self::NEW);
        }
        input.consume(1);

        let mut buffer = Vec::new();
        let Header { clock, scheduled, pending, keys, retries, has_hashes } =
            Header::decode(read_bytes(input, &mut buffer)?)?;
        let mut timing = Self { clock, scheduled, ..Self::NEW };

        let mut retries = retries.into_iter();
        for _ in 0..pending {
            let id = TimerId { due: read_number(input)?, number: read_number(input)? };
            let hash = if has_hashes { read_number(input)? } else { 0 };
            let command = Scheduled { encoded: read_bytes(input, &mut buffer)?.into(), hash };
            timing.put_back(id, Timer { command, retry: retries.next() });
        }

        for _ in 0..keys {
            let mut key = KeyId::default();
            input.read_exact(&mut key)?;
            let remembered = Remembered {
                command_hash: read_number(input)?,
                expiry: read_number(input)?,
                reply: read_bytes(input, &mut buffer)?.into(),
            };
            timing.keys.add(key, remembered);
        }
        Ok(timing)
    }
}

/// Rounds up, so that no timer fires early.
fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_nanos().div_ceil(1000)).unwrap_or(u64::MAX)
}

/// Returns the µs until a timer is due, which are negative if it is overdue.
fn remaining(id: TimerId, clock: Clock) -> i128 {
    let now = if id.is_calendar() { clock.now() } else { clock.elapsed };
    i128::from(id.due) - i128::from(now)
}

fn write_bytes(bytes: &[u8], out: &mut impl Write) -> io::Result<()> {
    out.write_all(&(bytes.len() as u64).to_le_bytes())?;
    out.write_all(bytes)
}

fn read_number(input: &mut impl Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    input.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}

/// Allocates only as much as the input holds, whatever a damaged length says.
fn read_bytes<'a>(input: &mut impl Read, buffer: &'a mut Vec<u8>) -> io::Result<&'a [u8]> {
    let length = read_number(input)?;

    buffer.clear();
    let bytes_read = input.take(length).read_to_end(buffer)?;
    if bytes_read as u64 != length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(buffer)
}

#[cfg(test)]
mod tests {
    use quorate_core::Term;

    use super::*;
    use crate::codec::envelope::Stamp;

    #[test]
    fn the_encoding_is_stable_and_truncation_is_detected() {
        let mut timing = Timing::NEW;
        let mut bytes = Vec::new();
        timing.write(&mut bytes).unwrap();
        assert!(bytes.is_empty());

        let stamped = |reading| Envelope {
            wall: 2,
            stamp: Stamp { reading, ..Stamp::default() },
            ..Envelope::default()
        };
        timing.advance(LogId::new(Term(4), Index(2)), stamped(4));
        timing.advance(LogId::new(Term(4), Index(3)), stamped(5));
        let id = timing.reserve(Index(3), Duration::from_nanos(7001));
        timing.set(id, b"ab", 5);
        timing.write(&mut bytes).unwrap();
        let expected =
            b"\xf9\x12\0\0\0\0\0\0\0\x0a\x0a\x08\x01\x10\x02\x18\x03\x20\x04\x28\x05\x10\x01\x18\x01\x30\x01\
            \x09\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0ab";
        assert_eq!(bytes, expected);
        assert_eq!(Timing::read(&mut &bytes[..]).unwrap(), timing);
        assert!((1..bytes.len()).all(|length| Timing::read(&mut &bytes[..length]).is_err()));
    }

    fn with_calendar_timer_and_key(timer_hash: u64) -> Timing {
        let mut timing = Timing::NEW;
        let id = timing.reserve_at(Duration::from_micros(9));
        timing.set(id, b"a", timer_hash);
        timing.keys.add([b'k'; 16], Remembered { command_hash: 1, expiry: 2, reply: b"r"[..].into() });
        timing
    }

    #[test]
    fn the_encoding_of_calendar_timers_and_keys_is_stable() {
        let timing = with_calendar_timer_and_key(7);
        let mut bytes = Vec::new();
        timing.write(&mut bytes).unwrap();

        let expected = b"\xf9\x0a\0\0\0\0\0\0\0\x0a\0\x10\x01\x18\x01\x20\x01\x30\x01\
            \x09\0\0\0\0\0\0\0\0\0\0\0\0\0\x10\0\x07\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0a\
            kkkkkkkkkkkkkkkk\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0r";
        assert_eq!(bytes, expected);
        assert_eq!(Timing::read(&mut &bytes[..]).unwrap(), timing);
    }

    #[test]
    fn calendar_timers_without_hashes_and_keys_are_read() {
        let timing = with_calendar_timer_and_key(0);
        let bytes = b"\xf9\x08\0\0\0\0\0\0\0\x0a\0\x10\x01\x18\x01\x20\x01\
            \x09\0\0\0\0\0\0\0\0\0\0\0\0\0\x10\0\x01\0\0\0\0\0\0\0a\
            kkkkkkkkkkkkkkkk\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0r";
        assert_eq!(Timing::read(&mut &bytes[..]).unwrap(), timing);
        assert!((1..bytes.len()).all(|length| Timing::read(&mut &bytes[..length]).is_err()));
    }

    #[test]
    fn the_pause_of_a_failed_timer_doubles_up_to_a_limit_and_survives_a_snapshot() {
        let mut timing = Timing::NEW;
        let [failing, later] =
            [0, 1 << 40].map(|micros| timing.reserve(Index(0), Duration::from_micros(micros)));
        timing.set(failing, b"a", 1);
        timing.set(later, b"b", 2);
        let hash = timing.hash();

        for seconds in [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300] {
            assert_eq!(timing.due(9), [failing]);
            let timer = timing.cancel(failing).unwrap();
            timing.retry_later(failing, timer);

            let mut bytes = Vec::new();
            timing.write(&mut bytes).unwrap();
            assert_eq!(Timing::read(&mut &bytes[..]).unwrap(), timing);
            assert_eq!((timing.until_due(), timing.hash()), (Some(Duration::from_secs(seconds)), hash));
            timing.clock.elapsed += seconds * 1_000_000;
        }
    }

    #[test]
    fn keys_expire_in_the_same_order_after_a_snapshot() {
        let mut original = Timing::NEW;
        for (key, expiry) in [(5, 9), (3, 8), (4, 8), (1, 8), (2, 8), (6, 7)] {
            original.keys.add([key; 16], Remembered { command_hash: 0, expiry, reply: [][..].into() });
        }
        original.keys.remove(&[4; 16], 8).unwrap();

        let mut bytes = Vec::new();
        original.write(&mut bytes).unwrap();
        let restored = Timing::read(&mut &bytes[..]).unwrap();

        for mut timing in [original, restored] {
            let mut left_after = |now, limit| {
                timing.keys.remove_expired(now, limit).unwrap();
                timing.keys.iter().map(|(key, _)| key[0]).collect::<Vec<_>>()
            };
            assert_eq!(left_after(8, 2), [1, 2, 5]);
            assert_eq!(left_after(8, 9), [5]);
            assert!(left_after(9, 9).is_empty());
            assert_eq!(timing, Timing::NEW);
        }
    }

    /// Only old logs have such entries.
    #[test]
    fn a_timer_from_an_entry_without_a_stamp_starts_at_the_next_stamp() {
        let mut timing = Timing::NEW;
        let due_at = |timing: &mut Timing, index, reading| {
            let stamp = Stamp { reading, seen_term: 1, estimate: reading };
            timing.advance(LogId::new(Term(1), Index(index)), Envelope { stamp, ..Envelope::default() });
            timing.due(1).len()
        };
        due_at(&mut timing, 1, 0);
        let id = timing.reserve(Index(2), Duration::from_micros(10));
        timing.set(id, b"", 0);
        assert_eq!([(3, 50), (4, 59), (5, 60)].map(|(index, at)| due_at(&mut timing, index, at)), [0, 0, 1]);
    }
}
