//! A copy-on-write ordered map.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use bytes::Bytes;

use super::range::Bounds;

/// An ordered map split into chunks of up to `N` keys.
///
/// Clones share chunks, and each side copies a chunk when it first modifies it. Cloning is therefore linear
/// in the number of chunks rather than keys, and the copying is spread over later writes.
#[derive(Clone, Debug)]
pub(super) struct CowMap<V, const N: usize = 128> {
    /// Chunks by lower bound, which is at most the chunk's first key. The first chunk's bound is the empty
    /// key. Only the first chunk may be empty.
    chunks: BTreeMap<Bytes, Chunk<V>>,
    /// Shared with every clone. While there is no clone, no chunk needs to be checked for sharing.
    clones: Arc<()>,
}

/// A sorted run of adjacent keys.
type Chunk<V> = Arc<Vec<(Bytes, V)>>;

impl<V: Clone, const N: usize> CowMap<V, N> {
    /// Creates an empty map.
    pub(super) fn new() -> Self {
        Self { chunks: BTreeMap::new(), clones: Arc::default() }
    }

    /// Returns the number of keys.
    pub(super) fn len(&self) -> usize {
        self.chunks.values().map(|chunk| chunk.len()).sum()
    }

    /// Returns whether the map has no keys.
    pub(super) fn is_empty(&self) -> bool {
        self.chunks.values().all(|chunk| chunk.is_empty())
    }

    /// Iterates over all entries in key order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &(Bytes, V)> {
        self.chunks.values().flat_map(|chunk| chunk.iter())
    }

    /// Returns the entry for `key`.
    pub(super) fn get(&self, key: &[u8]) -> Option<&(Bytes, V)> {
        let (_, chunk) = self.chunks.range::<[u8], _>(upto(key)).next_back()?;
        chunk.get(find(chunk, key).ok()?)
    }

    /// Returns whether a clone of this map exists.
    pub(super) fn is_cloned(&self) -> bool {
        Arc::strong_count(&self.clones) > 1
    }

    /// Returns whether writing `key` would copy its chunk because a clone shares it.
    pub(super) fn is_shared(&self, key: &[u8]) -> bool {
        if !self.is_cloned() {
            return false;
        }
        let chunk = self.chunks.range::<[u8], _>(upto(key)).next_back();
        chunk.is_some_and(|(_, chunk)| Arc::strong_count(chunk) > 1)
    }

    /// Iterates over the entries within the bounds, in key order.
    pub(super) fn range<'a, 'b>(
        &'a self,
        (begin, end): Bounds<'b>,
    ) -> impl Iterator<Item = &'a (Bytes, V)> + use<'a, 'b, V, N> {
        let first = self.chunks.range::<[u8], _>(upto(begin)).next_back();
        let first = first.map_or(begin, |(first, _)| &first[..]);
        let chunks = self.chunks.range::<[u8], _>((Bound::Included(first), Bound::Unbounded));
        let from_begin = move |chunk: &'a Chunk<V>| chunk.get(find(chunk, begin).unwrap_or_else(|at| at)..);
        chunks.flat_map(move |(_, chunk)| from_begin(chunk).into_iter().flatten()).take_while(
            move |(key, _)| match end {
                Bound::Included(end) => key <= end,
                Bound::Excluded(end) => key < end,
                Bound::Unbounded => true,
            },
        )
    }

    /// Returns an upper bound on the number of keys within the bounds, counting whole chunks.
    pub(super) fn span(&self, (begin, end): Bounds<'_>) -> usize {
        let first = self.chunks.range::<[u8], _>(upto(begin)).next_back();
        let first = first.map_or(begin, |(first, _)| &first[..]);
        self.chunks.range::<[u8], _>((Bound::Included(first), end)).map(|(_, chunk)| chunk.len()).sum()
    }

    /// Passes `item` to `change` if `key` exists, and otherwise inserts the entry that `new` builds from it.
    /// Returns the stored key.
    pub(super) fn update<T>(
        &mut self,
        key: &[u8],
        item: T,
        change: impl FnOnce(&Bytes, &mut V, T),
        new: impl FnOnce(T) -> (Bytes, V),
    ) -> Bytes {
        if self.chunks.is_empty() {
            self.chunks.insert(Bytes::new(), Arc::default());
        }
        let Some((_, shared)) = self.chunks.range_mut::<[u8], _>(upto(key)).next_back() else {
            // Unreachable: the first chunk's bound is the empty key.
            return Bytes::new();
        };
        let chunk = Arc::make_mut(shared);
        match find(chunk, key) {
            Ok(at) => {
                let Some((key, value)) = chunk.get_mut(at) else { return Bytes::new() };
                change(key, value, item);
                key.clone()
            }
            Err(at) => {
                let item = new(item);
                let key = item.0.clone();
                if chunk.len() < N {
                    if chunk.len() == chunk.capacity() {
                        // Double the capacity, but never beyond `N`.
                        chunk.reserve_exact(chunk.len().clamp(1, N - chunk.len()));
                    }
                    chunk.insert(at, item);
                    return key;
                }
                // Split before inserting, to avoid growing. Ascending inserts leave full chunks behind.
                let cut = if at == N { N } else { N / 2 };
                let mut rest = chunk.split_off(cut);
                match at.checked_sub(cut) {
                    Some(at) => rest.insert(at, item),
                    None => chunk.insert(at, item),
                }
                if let Some((first, _)) = rest.first() {
                    self.chunks.insert(first.clone(), Arc::new(rest));
                }
                key
            }
        }
    }

    /// Removes `key` and returns its value.
    pub(super) fn remove(&mut self, key: &[u8]) -> Option<V> {
        let (begin, shared) = self.chunks.range_mut::<[u8], _>(upto(key)).next_back()?;
        let at = find(shared, key).ok()?;
        let chunk = Arc::make_mut(shared);
        let (_, value) = chunk.remove(at);
        if chunk.is_empty() && !begin.is_empty() {
            let begin = begin.clone();
            self.chunks.remove(&begin);
        }
        Some(value)
    }

    /// Scans all values, lets `change` modify them, and removes those for which it returns `false`. `wanted`
    /// must return whether `change` would modify or remove a value; other chunks are not copied.
    pub(super) fn retain(
        &mut self,
        wanted: impl Fn(&V) -> bool,
        mut change: impl FnMut(&Bytes, &mut V) -> bool,
    ) {
        let mut next = Some(Bytes::new());
        while let Some(key) = next {
            next = self.retain_around(&key, &wanted, &mut change);
        }
    }

    /// Like `retain`, but only for the chunk that contains `key`. Returns the key to resume from, which stays
    /// valid across modifications, or `None` after the last chunk.
    pub(super) fn retain_around(
        &mut self,
        key: &[u8],
        wanted: impl Fn(&V) -> bool,
        mut change: impl FnMut(&Bytes, &mut V) -> bool,
    ) -> Option<Bytes> {
        let mut backwards = self.chunks.range_mut::<[u8], _>(upto(key)).rev();
        let (begin, shared) = backwards.next()?;
        if shared.iter().any(|(_, value)| wanted(value)) {
            Arc::make_mut(shared).retain_mut(|(key, value)| change(key, value));
        }
        let goes = match backwards.next() {
            Some(_) if shared.is_empty() => true,
            // Merge small adjacent chunks.
            Some((_, before)) if before.len() + shared.len() <= N / 2 => {
                Arc::make_mut(before).extend(shared.iter().cloned());
                true
            }
            Some(_) | None => false,
        };
        if goes {
            let begin = begin.clone();
            self.chunks.remove(&begin);
        }
        let mut later = self.chunks.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded));
        later.next().map(|(begin, _)| begin.clone())
    }
}

impl<V: Clone + PartialEq, const N: usize> PartialEq for CowMap<V, N> {
    /// Compares the contents, ignoring chunk boundaries.
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<V: Clone + Eq, const N: usize> Eq for CowMap<V, N> {}

fn upto(key: &[u8]) -> (Bound<&[u8]>, Bound<&[u8]>) {
    (Bound::Unbounded, Bound::Included(key))
}

fn find<V>(chunk: &[(Bytes, V)], key: &[u8]) -> Result<usize, usize> {
    chunk.binary_search_by(|(other, _)| other.as_ref().cmp(key))
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    type Small = CowMap<u32, 4>;

    /// Returns the entries from `a` up to, but excluding, `b`.
    fn range(map: &Small, a: &[u8], b: &[u8]) -> Vec<(Bytes, u32)> {
        map.range((a, Bound::Excluded(b))).cloned().collect()
    }

    impl Small {
        fn check(&self) {
            for (n, (begin, chunk)) in self.chunks.iter().enumerate() {
                assert_eq!(n == 0, begin.is_empty());
                assert!(chunk.len() <= 4 && (n == 0 || !chunk.is_empty()));
                assert!(chunk.capacity() <= 4, "room for {} keys", chunk.capacity());
                assert!(chunk.first().is_none_or(|(first, _)| begin <= first));
            }
            assert!(self.iter().is_sorted_by(|a, b| a.0 < b.0));
        }
    }

    proptest! {
        /// Behaves as an ordered map, and clones are unaffected by later writes.
        #[test]
        fn behaves_as_a_map_does(
            steps in vec((vec(0_u8..4, 0..4), 0_u32..24), 0..120),
            bounds in vec((vec(0_u8..4, 0..4), vec(0_u8..4, 0..4)), 10),
        ) {
            let (mut map, mut model) = (Small::new(), BTreeMap::<Vec<u8>, u32>::new());
            let mut kept = Vec::new();
            for (key, number) in steps {
                if number == 0 {
                    // Remove odd values and halve even ones. Zero is unchanged.
                    let wanted = |value: &u32| *value > 0;
                    let change = |value: &mut u32| {
                        let stays = value.is_multiple_of(2);
                        *value /= 2;
                        stays
                    };
                    map.retain(wanted, |_, value| change(value));
                    model.retain(|_, value| change(value));
                } else if number >= 20 {
                    prop_assert_eq!(map.remove(&key), model.remove(&key));
                } else {
                    map.update(&key, number, |_, value, more| *value += more, |number| (key.clone().into(), number));
                    model.entry(key).and_modify(|value| *value += number).or_insert(number);
                }
                map.check();
                kept.push((map.clone(), model.clone()));
            }
            for (map, model) in &kept {
                prop_assert_eq!(map.len(), model.len());
                let entry = |(key, value): (&Vec<u8>, &u32)| (key.clone().into(), *value);
                prop_assert!(map.iter().cloned().eq(model.iter().map(entry)));
                for (key, value) in model {
                    prop_assert_eq!(map.get(key), Some(&(key.clone().into(), *value)));
                }
                for (a, b) in &bounds {
                    let (a, b) = (a.min(b), a.max(b));
                    let expected = model.range(a.clone()..b.clone()).map(entry);
                    prop_assert_eq!(range(map, a, b), expected.collect::<Vec<_>>());
                    prop_assert_eq!(map.get(a).is_some(), model.contains_key(a));
                }
            }
        }
    }

    #[test]
    fn a_clone_shares_all_but_what_is_changed_and_keys_in_order_leave_full_pieces() {
        let mut map = Small::new();
        for key in 0..40_u8 {
            map.update(&[key], 0, |_, _, _| (), |zero| (vec![key].into(), zero));
        }
        assert_eq!(map.chunks.len(), 10);
        assert!(!map.is_shared(&[17]));
        let clone = map.clone();
        assert!(map.is_shared(&[17]));
        map.update(&[17], 1, |_, value, one| *value += one, |_| unreachable!("it is there"));
        assert!(!map.is_shared(&[17]) && map.is_shared(&[20]));
        let shared = map.chunks.values().zip(clone.chunks.values()).filter(|(a, b)| Arc::ptr_eq(a, b));
        assert_eq!(shared.count(), 9);
        assert_ne!(map, clone);
        // An operation that changes nothing copies nothing.
        let mut other = clone.clone();
        other.retain(|_| false, |_, _| false);
        assert!(other.chunks.values().zip(clone.chunks.values()).all(|(a, b)| Arc::ptr_eq(a, b)));
        other.update(&[17], 1, |_, value, one| *value += one, |_| unreachable!("it is there"));
        assert_eq!(map, other);
        drop((clone, other));
        assert!(!map.is_cloned() && !map.is_shared(&[20]), "nobody else has it any more");
    }
}
