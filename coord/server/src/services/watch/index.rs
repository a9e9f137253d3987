//! Finds the watches that cover a changed key.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;

/// Watches indexed by scope. Finding the key and prefix watches of a key takes one lookup per distinct prefix
/// length. Only other ranges are scanned linearly.
#[derive(Default, Debug)]
pub(super) struct Index {
    keys: HashMap<Bytes, BTreeSet<u64>>,
    prefixes: HashMap<Bytes, BTreeSet<u64>>,
    /// The number of prefixes of each length.
    lengths: BTreeMap<usize, usize>,
    /// Half-open ranges. An empty end is unbounded.
    ranges: BTreeMap<(Bytes, Bytes), BTreeSet<u64>>,
}

/// The keys that a watch covers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Scope {
    Key(Bytes),
    Prefix(Bytes),
    Range(Bytes, Bytes),
}

impl Scope {
    /// Classifies the range of a request. A `range_end` of one zero byte is unbounded.
    pub(super) fn of(key: &Bytes, range_end: &Bytes) -> Self {
        match range_end.as_ref() {
            [] => Self::Key(key.clone()),
            // Starts at the smallest possible key, so it covers every key.
            [0] if key.as_ref() == [0] => Self::Prefix(Bytes::new()),
            [0] => Self::Range(key.clone(), Bytes::new()),
            end if is_prefix(key, end) => Self::Prefix(key.clone()),
            _ => Self::Range(key.clone(), range_end.clone()),
        }
    }
}

/// Returns whether `end` is the first key after all keys with the prefix `key`.
fn is_prefix(key: &[u8], end: &[u8]) -> bool {
    match (key.split_last(), end.split_last()) {
        (Some((last, head)), Some((end, same))) => head == same && last.checked_add(1) == Some(*end),
        _ => false,
    }
}

impl Index {
    pub(super) fn insert(&mut self, scope: &Scope, watch: u64) {
        match scope {
            Scope::Key(key) => _ = self.keys.entry(key.clone()).or_default().insert(watch),
            Scope::Prefix(prefix) => {
                let watches = self.prefixes.entry(prefix.clone()).or_default();
                if watches.is_empty() {
                    *self.lengths.entry(prefix.len()).or_default() += 1;
                }
                watches.insert(watch);
            }
            Scope::Range(begin, end) => {
                self.ranges.entry((begin.clone(), end.clone())).or_default().insert(watch);
            }
        }
    }

    pub(super) fn remove(&mut self, scope: &Scope, watch: u64) {
        match scope {
            Scope::Key(key) => _ = leave(&mut self.keys, key, watch),
            Scope::Prefix(prefix) => {
                if leave(&mut self.prefixes, prefix, watch)
                    && let Some(count) = self.lengths.get_mut(&prefix.len())
                {
                    *count -= 1;
                    if *count == 0 {
                        self.lengths.remove(&prefix.len());
                    }
                }
            }
            Scope::Range(begin, end) => {
                let range = (begin.clone(), end.clone());
                if let Some(watches) = self.ranges.get_mut(&range) {
                    watches.remove(&watch);
                    if watches.is_empty() {
                        self.ranges.remove(&range);
                    }
                }
            }
        }
    }

    /// Returns each watch that covers `key` once.
    pub(super) fn at<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = u64> + 'a {
        let of_prefixes = self.lengths.keys().map_while(|len| key.get(..*len));
        let of_prefixes = of_prefixes.filter_map(|prefix| self.prefixes.get(prefix));
        let of_ranges = self.ranges.iter().take_while(|((begin, _), _)| begin <= key);
        let of_ranges =
            of_ranges.filter(move |((_, end), _)| end.is_empty() || key < end).map(|(_, watches)| watches);
        self.keys.get(key).into_iter().chain(of_prefixes).chain(of_ranges).flatten().copied()
    }
}

/// Removes a watch, and returns whether it was the last one under `key`.
fn leave(watches: &mut HashMap<Bytes, BTreeSet<u64>>, key: &Bytes, watch: u64) -> bool {
    let Some(there) = watches.get_mut(key) else { return false };
    let was = there.remove(&watch);
    let last = was && there.is_empty();
    if there.is_empty() {
        watches.remove(key);
    }
    last
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn text() -> impl Strategy<Value = Bytes> {
        let some =
            [&b""[..], b"\0", b"a", b"a\0", b"ab", b"b", b"a\xff", b"\xff", b"\xff\xff", b"abc", b"ac"];
        prop::sample::select(some.to_vec()).prop_map(Bytes::from_static)
    }

    proptest! {
        /// After any sequence of inserts and removals, a key finds exactly the watches that cover it.
        #[test]
        fn a_key_finds_the_watches_that_cover_it(steps in vec((text(), text(), any::<bool>()), 0..30)) {
            let mut index = Index::default();
            let mut watches = BTreeMap::new();
            for (watch, (key, range_end, stays)) in (0_u64..).zip(steps) {
                let scope = Scope::of(&key, &range_end);
                index.insert(&scope, watch);
                watches.insert(watch, (key, range_end));
                if !stays {
                    // Remove this watch or the previous one.
                    let gone = if watch % 2 == 0 { watch } else { watch - 1 };
                    if let Some((key, range_end)) = watches.remove(&gone) {
                        index.remove(&Scope::of(&key, &range_end), gone);
                    }
                }
            }
            for key in ["\0", "a", "a\0", "a\0b", "ab", "abcd", "ac", "b", "z"] {
                let key = key.as_bytes();
                let within = |(begin, end): &(Bytes, Bytes)| match end.as_ref() {
                    [] => key == begin,
                    [0] => key >= begin,
                    end => key >= begin && key < end,
                };
                let expected: Vec<u64> =
                    watches.iter().filter(|(_, range)| within(range)).map(|(watch, _)| *watch).collect();
                let mut found: Vec<u64> = index.at(key).collect();
                found.sort_unstable();
                prop_assert_eq!(found, expected);
            }
            for (watch, (key, range_end)) in &watches {
                index.remove(&Scope::of(key, range_end), *watch);
            }
            prop_assert!(index.keys.is_empty() && index.prefixes.is_empty() && index.lengths.is_empty() && index.ranges.is_empty());
        }
    }
}
