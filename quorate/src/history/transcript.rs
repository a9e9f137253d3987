//! Records the hashes of each step, so that another release can be compared with them.
//!
//! A transcript is [`MAGIC`], a [`Record`] for each step, a [`Summary`], its length as 4 little-endian bytes, and the
//! CRC-32C of all that in the same form. Each record is preceded by its length as one byte. The tags are a format.

use std::{
    fs::File,
    io::{self, BufReader, BufWriter, Read, Seek as _, SeekFrom, Write as _},
    path::Path,
    time::{Duration, Instant},
};

use crc32c::{Crc32cReader, Crc32cWriter};
use prost::Message as _;

use super::{Cause, Moment, Replay, Step};
use crate::{
    apply::{Adapter as _, Typed},
    codec::hash::{self, StateHash},
    env::partial::{Partial, failed, refuse_existing},
    error::{Error, Result},
    settings::escape::escape_path,
};

const MAGIC: &[u8] = b"quorate transcript 1\n";

/// The state is hashed after every step until that has taken this long, and then for half of the time.
const HASH_ALLOWANCE: Duration = Duration::from_secs(10);

const RULE: &str = "Keep the old behaviour until `migrate` turns the new one on, with a new `VERSION`";

#[derive(prost::Message)]
struct Record {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint32, tag = "2")]
    position: u32,
    #[prost(bool, tag = "3")]
    has_failed: bool,
    #[prost(message, optional, tag = "4")]
    reply: Option<StateHash>,
    #[prost(fixed64, tag = "5")]
    timers: u64,
    /// `None` if it was left out to save time.
    #[prost(message, optional, tag = "6")]
    state: Option<StateHash>,
}

#[derive(prost::Message)]
struct Summary {
    #[prost(fixed64, tag = "1")]
    cluster: u64,
    /// The indexes of the states before and after the steps.
    #[prost(uint64, tag = "2")]
    first: u64,
    #[prost(uint64, tag = "3")]
    last: u64,
    #[prost(uint64, tag = "4")]
    steps: u64,
    #[prost(message, optional, tag = "5")]
    last_state: Option<StateHash>,
}

impl Record {
    fn of<S: Typed>(step: &Step<'_, S>, with_state: bool) -> Self {
        Self {
            index: step.index,
            position: step.position,
            has_failed: step.failure.is_some(),
            reply: step.reply.and_then(|reply| StateHash::of(|| hash::of(reply))),
            timers: step.timers,
            state: with_state.then(|| StateHash::of(step.hash)).flatten(),
        }
    }
}

impl<S: Typed> Replay<S> {
    /// Replays the rest of the history, and writes hashes of each step's reply, timers and state to `file`, which must not
    /// exist. Returns the number of steps.
    ///
    /// If the state takes long to hash, that is done only for some steps. Events are not recorded.
    ///
    /// # Errors
    /// As [`Replay::skip_to`]. Also if there is no step, or the file cannot be written.
    pub fn write_transcript(&mut self, file: impl AsRef<Path>) -> Result<u64> {
        let file = file.as_ref();
        refuse_existing(file)?;

        let partial = Partial::create(file)?;
        let mut out = Crc32cWriter::new(BufWriter::new(partial.file()));
        let mut written = out.write_all(MAGIC);

        let first = self.index();
        let began = Instant::now();
        let mut hash_time = Duration::ZERO;
        let steps = self.run_until(Moment::End, |step| {
            let now = Instant::now();
            let is_within_budget = hash_time <= HASH_ALLOWANCE + (now - began) / 2;
            let record = Record::of(step, is_within_budget);
            hash_time += now.elapsed();

            if written.is_ok() {
                written = out.write_all(&record.encode_length_delimited_to_vec());
            }
        })?;
        if steps == 0 {
            return Err(self.no_steps());
        }

        let last_state = self.inspect(|_, hash| StateHash::of(hash))?;
        let summary = Summary { cluster: self.cluster as u64, first, last: self.index(), steps, last_state };

        let cannot_write = |error| failed("can't write", file, error);
        written.map_err(cannot_write)?;
        finish(out, &summary).map_err(cannot_write)?;
        partial.finish()?.publish_new(file)?;
        Ok(steps)
    }

    /// Replays the steps that a [transcript](Replay::write_transcript) of the same history has, and checks that each does
    /// the same in this release. Returns their number.
    ///
    /// # Errors
    /// [`Error::Replay`], which names the first step that differs. Otherwise as [`Replay::skip_to`].
    pub fn check_transcript(&mut self, file: impl AsRef<Path>) -> Result<u64> {
        let file = file.as_ref();
        let unreadable = |error: io::Error| failed("can't read the transcript", file, error);
        let (mut records, summary) = open(file).map_err(unreadable)?;

        let is_other_cluster = summary.cluster != self.cluster as u64;
        let begins_earlier = summary.first < self.index();
        if is_other_cluster || begins_earlier {
            return Err(Error::Replay(format!(
                "{} begins at index {} of cluster {:016x}, and this replay is at index {} of cluster {:016x}. Check it against \
                 the history from which it was written",
                escape_path(file),
                summary.first,
                summary.cluster,
                self.index(),
                self.cluster,
            )));
        }
        self.skip_to(Moment::Index(summary.first))?;

        let mut comparison = Comparison { unchecked: 0, first_unchecked: 0, left: summary.steps };
        let mut difference = Ok(None);
        let replayed = self.show_steps_through(summary.last, &mut |step| {
            difference =
                comparison.next(&mut records).map(|expected| comparison.compare(expected.as_ref(), step));
            !matches!(difference, Ok(None))
        });

        // The step is a better answer than the error that it may have caused in the same entry.
        if let Some(why) = difference.map_err(unreadable)? {
            return Err(self.fail(why));
        }
        replayed?;

        let last_state = self.inspect(|_, hash| StateHash::of(hash))?;
        let left_over = comparison.next(&mut records).map_err(unreadable)?;
        if let Some(missing) = left_over {
            return Err(self.fail(lacks(&missing)));
        }
        if differ(summary.last_state, last_state) {
            return Err(self.fail(comparison.unchecked_differ(summary.last)));
        }

        Ok(summary.steps)
    }
}

struct Comparison {
    /// The number of steps since the last one whose state was compared, and the index of the first of them.
    unchecked: u64,
    first_unchecked: u64,
    /// The number of records that have not been read.
    left: u64,
}

impl Comparison {
    fn next(&mut self, records: &mut impl Read) -> io::Result<Option<Record>> {
        let Some(left) = self.left.checked_sub(1) else { return Ok(None) };
        self.left = left;

        let mut length = [0];
        records.read_exact(&mut length)?;

        let mut record = vec![0; length[0].into()];
        records.read_exact(&mut record)?;
        Ok(Some(Record::decode(&record[..])?))
    }

    /// Returns how `step` differs from what was recorded.
    fn compare<S: Typed>(&mut self, expected: Option<&Record>, step: &Step<'_, S>) -> Option<String> {
        let place = (step.index, step.position);
        let expected = match expected {
            Some(record) if (record.index, record.position) == place => record,
            Some(record) if (record.index, record.position) < place => return Some(lacks(record)),
            Some(_) | None => return Some(format!("{} is not in the transcript. {RULE}", describe(step))),
        };
        let found = Record::of(step, expected.state.is_some());

        if self.unchecked == 0 {
            self.first_unchecked = step.index;
        }
        self.unchecked += 1;

        let difference = |what: &str| format!("{} {what} in the transcript. {RULE}", describe(step));
        if found.has_failed != expected.has_failed {
            return Some(match step.failure {
                Some(why) => difference(&format!("fails ({why}), and succeeded")),
                None => difference("succeeds, and failed"),
            });
        }
        if differ(expected.reply, found.reply) {
            return Some(difference("has another reply than"));
        }
        if found.timers != expected.timers {
            return Some(difference("sets other timers than"));
        }

        if differ(expected.state, found.state) {
            // Any step since the last comparison of the state may be the cause.
            if self.unchecked == 1 {
                return Some(difference("leads to another state than"));
            }
            return Some(self.unchecked_differ(step.index));
        }

        if found.state.is_some() {
            self.unchecked = 0;
        }
        None
    }

    fn unchecked_differ(&self, last: u64) -> String {
        let Self { unchecked, first_unchecked, .. } = self;
        format!(
            "one of the {unchecked} steps from index {first_unchecked} to {last} leads to another state than in the transcript. \
             To learn which, write a transcript that starts at index {}. {RULE}",
            first_unchecked.saturating_sub(1)
        )
    }
}

/// Returns `false` if either hash is missing.
fn differ(a: Option<StateHash>, b: Option<StateHash>) -> bool {
    a.zip(b).is_some_and(|(a, b)| !a.matches(b))
}

fn lacks(record: &Record) -> String {
    format!(
        "this release does not run the step at index {}, position {}. {RULE}",
        record.index, record.position
    )
}

fn describe<S: Typed>(step: &Step<'_, S>) -> String {
    let named = |noun: &str, command| match S::PrivateAdapter::variant_of(command) {
        Some(variant) => format!("{noun} `{variant}`"),
        None => noun.to_owned(),
    };

    let what = match step.cause {
        Cause::Command(command) => named("command", command),
        Cause::Timer(command) => named("timer", command),
        Cause::Migration(version) => format!("migration to version {version}"),
        Cause::Unknown => "step".to_owned(),
    };
    format!("the {what} at index {}, position {},", step.index, step.position)
}

fn finish(mut out: Crc32cWriter<BufWriter<&File>>, summary: &Summary) -> io::Result<()> {
    let summary = summary.encode_to_vec();
    out.write_all(&summary)?;
    out.write_all(&(summary.len() as u32).to_le_bytes())?;
    out.write_all(&out.crc32c().to_le_bytes())?;
    out.flush()
}

/// Verifies all of the file first, so that damage is not blamed on the release. Returns it at its first record.
fn open(path: &Path) -> io::Result<(BufReader<File>, Summary)> {
    let invalid = |why: &str| io::Error::new(io::ErrorKind::InvalidData, why);
    let mut file = BufReader::new(File::open(path)?);

    let mut magic = Vec::new();
    file.by_ref().take(MAGIC.len() as u64).read_to_end(&mut magic)?;
    if magic != MAGIC {
        return Err(invalid("it is no transcript, is from a newer release, or had its line endings changed"));
    }

    let end = file.seek(SeekFrom::End(-8))?;
    let mut trailer = [[0; 4]; 2];
    file.read_exact(trailer.as_flattened_mut())?;
    let [length, checksum] = trailer.map(u32::from_le_bytes);

    // The checksum covers the summary's length too.
    file.rewind()?;
    let mut checked = Crc32cReader::new(file.by_ref().take(end + 4));
    io::copy(&mut checked, &mut io::sink())?;
    if checked.crc32c() != checksum || u64::from(length) > end {
        return Err(invalid("it is damaged or incomplete; write it again"));
    }

    let mut summary = vec![0; length as usize];
    file.seek(SeekFrom::Start(end - u64::from(length)))?;
    file.read_exact(&mut summary)?;

    file.seek(SeekFrom::Start(MAGIC.len() as u64))?;
    Ok((file, Summary::decode(&summary[..])?))
}
