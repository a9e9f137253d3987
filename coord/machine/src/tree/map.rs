//! The tree as an ordered map.

use std::{
    borrow::Borrow,
    mem,
    ops::Bound::{self, Excluded, Included, Unbounded},
    sync::Arc,
};

use super::{BTree, Cursor, Item, Node, child_for, find};

/// An ordered map that clones in constant time. See [`BTree`].
pub(crate) type Tree<K, V, const N: usize = 64> = BTree<(K, V), K, (), N>;

/// An iterator over a [`Tree`], in one direction.
pub(crate) type Iter<'a, K, V> = Cursor<'a, (K, V), K, ()>;

impl<K: Ord + Clone, V: Clone> Item for (K, V) {
    type Key = K;
    type Separator = K;
    type Summary = ();

    fn key(&self) -> &K {
        &self.0
    }

    fn separator(&self) -> K {
        self.0.clone()
    }

    fn summary(&self) {}
}

impl<K: Ord + Clone, V: Clone, const N: usize> Tree<K, V, N> {
    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.item(key).map(|(_, value)| value)
    }

    pub(crate) fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let mut node = self.root.as_mut()?;
        loop {
            match Arc::make_mut(node) {
                Node::Branch(children) => {
                    let at = child_for(children, key);
                    node = &mut children[at].node;
                }
                Node::Leaf(entries) => return find(entries, key).ok().map(|at| &mut entries[at].1),
            }
        }
    }

    /// Returns the number of keys below `key`.
    pub(crate) fn rank<Q: Ord + ?Sized>(&self, key: &Q) -> usize
    where
        K: Borrow<Q>,
    {
        self.count(None, Excluded(key))
    }

    /// Iterates upwards from a lower bound.
    pub(crate) fn ascending<Q: Ord + ?Sized>(&self, from: Bound<&Q>) -> Iter<'_, K, V>
    where
        K: Borrow<Q>,
    {
        self.seek(false, |key| match from {
            Included(from) => key.borrow() < from,
            Excluded(from) => key.borrow() <= from,
            Unbounded => false,
        })
    }

    /// Iterates downwards from an upper bound.
    pub(crate) fn descending<Q: Ord + ?Sized>(&self, from: Bound<&Q>) -> Iter<'_, K, V>
    where
        K: Borrow<Q>,
    {
        self.seek(true, |key| super::is_within(key.borrow(), from))
    }

    /// Inserts an entry and returns the value that it replaces.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let mut replaced = None;
        self.upsert(key, |entry, key| match entry {
            Some((_, old)) => {
                replaced = Some(mem::replace(old, value));
                None
            }
            None => Some((key, value)),
        });
        replaced
    }

    pub(crate) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.edit_leaf(key, |entries| find(entries, key).ok().map(|at| entries.remove(at).1))?
    }

    pub(crate) fn pop_first(&mut self) -> Option<(K, V)> {
        let key = self.first()?.0.clone();
        self.remove(&key).map(|value| (key, value))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_tree_and_its_clones_behave_as_maps(steps in vec((0_u8..80, 0_u8..10), 0..400)) {
            let (mut tree, mut model) = (Tree::<u8, usize, 4>::default(), BTreeMap::new());
            let mut clones = Vec::new();
            for (step, (key, action)) in steps.into_iter().enumerate() {
                // The tree grows, shrinks and grows again.
                match action + if step / 100 == 2 { 4 } else { 0 } {
                    0..6 => prop_assert_eq!(tree.insert(key, step), model.insert(key, step)),
                    6 => prop_assert_eq!(tree.pop_first(), model.pop_first()),
                    7 => prop_assert_eq!(
                        tree.get_mut(&key).map(mem::take),
                        model.get_mut(&key).map(mem::take)
                    ),
                    _ => prop_assert_eq!(tree.remove(&key), model.remove(&key)),
                }
                clones.push((key, tree.clone(), model.clone()));
            }
            for (key, tree, model) in clones {
                let pair = |(key, value): (&u8, &usize)| (*key, *value);
                prop_assert_eq!((tree.len(), tree.get(&key)), (model.len(), model.get(&key)));
                prop_assert_eq!(tree.rank(&key), model.range(..key).count());
                prop_assert_eq!(tree.count(Some(&(key / 2)), Included(&key)), model.range(key / 2..=key).count());
                for bound in [Included(&key), Excluded(&key), Unbounded] {
                    prop_assert!(tree.ascending(bound).copied().eq(model.range((bound, Unbounded)).map(pair)));
                    let downwards = model.range((Unbounded, bound)).rev().map(pair);
                    prop_assert!(tree.descending(bound).copied().eq(downwards));
                }
            }
        }
    }
}
