//! Measures the store's disk I/O, time, memory and space.
//!
//! [`open`], [`snapshots`] and [`space`] each have a program in `src/bin`. They work in a temporary directory under
//! `--dir` (default: the current directory), which should be on the disk to measure.

pub mod open;
pub mod snapshots;
pub mod space;

mod counting;
mod folder;
mod minted;
mod process;
mod stored;

use anyhow::{Result, bail};

/// What a commit is made of.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Case {
    /// Groups in one commit, each with as many entries.
    groups: usize,
    /// Entries of each group.
    entries: usize,
    /// Bytes of each entry.
    payload: usize,
}

impl Case {
    /// Entries, bytes and groups, as on a command line.
    fn parse(text: &str) -> Result<Self> {
        let numbers = text.split(',').map(str::parse).collect::<Result<Vec<usize>, _>>()?;
        match *numbers.as_slice() {
            [entries, payload, groups] if numbers.iter().all(|number| *number > 0) => {
                Ok(Self { groups, entries, payload })
            }
            _ => bail!("three numbers above 0, such as 100,256,1"),
        }
    }

    fn payload_bytes(self) -> usize {
        self.groups * self.entries * self.payload
    }
}

impl std::fmt::Display for Case {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { groups, entries, payload } = self;
        if *groups > 1 {
            write!(f, "{groups} groups x ")?;
        }
        write!(f, "{entries} x {payload} B a commit")
    }
}

/// The `n`th entry: never the same twice.
fn payload(n: u64, bytes: usize) -> Vec<u8> {
    let mut payload = vec![n as u8; bytes];
    let number = n.to_le_bytes();
    let shared = number.len().min(bytes);
    payload[..shared].copy_from_slice(&number[..shared]);
    payload
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Returns a percentile of sorted values.
fn quantile<T: Copy + Default>(sorted: &[T], percent: usize) -> T {
    sorted.get(sorted.len() * percent / 100).or(sorted.last()).copied().unwrap_or_default()
}
