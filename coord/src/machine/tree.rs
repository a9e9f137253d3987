//! A copy-on-write B+ tree with subtree counts.

use std::{
    borrow::Borrow,
    mem,
    ops::Bound::{self, Excluded, Included, Unbounded},
    slice,
    sync::Arc,
};

/// An ordered map whose nodes have up to `N` entries or children.
///
/// Cloning takes constant time. Clones share nodes, and a write copies the shared nodes on its path.
#[derive(Clone, Debug)]
pub(super) struct Tree<K, V, const N: usize = 64> {
    root: Option<Arc<Node<K, V>>>,
    len: usize,
}

/// Never empty between operations.
#[derive(Clone, Debug)]
enum Node<K, V> {
    Leaf(Vec<(K, V)>),
    Branch(Vec<Child<K, V>>),
}

#[derive(Clone, Debug)]
struct Child<K, V> {
    /// Above every key of the previous child, and at most any key of this one. Unused in a first child.
    low: K,
    len: usize,
    node: Arc<Node<K, V>>,
}

impl<K, V, const N: usize> Default for Tree<K, V, N> {
    fn default() -> Self {
        Self { root: None, len: 0 }
    }
}

impl<K: Ord + Clone, V: Clone, const N: usize> Tree<K, V, N> {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let mut node = self.root.as_deref()?;
        loop {
            match node {
                Node::Branch(children) => node = &children[child_for(children, key)].node,
                Node::Leaf(entries) => return find(entries, key).ok().map(|at| &entries[at].1),
            }
        }
    }

    pub(super) fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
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

    pub(super) fn first(&self) -> Option<&(K, V)> {
        let mut node = self.root.as_deref()?;
        loop {
            match node {
                Node::Branch(children) => node = &children.first()?.node,
                Node::Leaf(entries) => return entries.first(),
            }
        }
    }

    /// Returns the number of keys below `key`.
    pub(super) fn rank<Q: Ord + ?Sized>(&self, key: &Q) -> usize
    where
        K: Borrow<Q>,
    {
        let Some(mut node) = self.root.as_deref() else { return 0 };
        let mut rank = 0;
        loop {
            match node {
                Node::Branch(children) => {
                    let at = child_for(children, key);
                    rank += children[..at].iter().map(|child| child.len).sum::<usize>();
                    node = &children[at].node;
                }
                Node::Leaf(entries) => return rank + find(entries, key).unwrap_or_else(|at| at),
            }
        }
    }

    /// Iterates over all entries in ascending order.
    pub(super) fn iter(&self) -> Iter<'_, K, V> {
        self.ascending::<K>(Unbounded)
    }

    /// Iterates upwards from a lower bound.
    pub(super) fn ascending<Q: Ord + ?Sized>(&self, from: Bound<&Q>) -> Iter<'_, K, V>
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
    pub(super) fn descending<Q: Ord + ?Sized>(&self, from: Bound<&Q>) -> Iter<'_, K, V>
    where
        K: Borrow<Q>,
    {
        self.seek(true, |key| match from {
            Included(from) => key.borrow() <= from,
            Excluded(from) => key.borrow() < from,
            Unbounded => true,
        })
    }

    /// Starts an iterator between the keys that are `below` and the rest.
    fn seek(&self, reverse: bool, below: impl Fn(&K) -> bool) -> Iter<'_, K, V> {
        let mut iter = Iter { reverse, branches: Vec::new(), leaf: [].iter() };
        let mut next = self.root.as_deref();
        while let Some(node) = next.take() {
            match node {
                Node::Branch(children) => {
                    let at = children[1..].partition_point(|child| below(&child.low));
                    iter.branches.push(if reverse { &children[..at] } else { &children[at + 1..] }.iter());
                    next = Some(&children[at].node);
                }
                Node::Leaf(entries) => {
                    let (lower, upper) = entries.split_at(entries.partition_point(|(key, _)| below(key)));
                    iter.leaf = if reverse { lower } else { upper }.iter();
                }
            }
        }
        iter
    }

    /// Inserts an entry and returns the value that it replaces.
    pub(super) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let root = self.root.get_or_insert_with(|| Arc::new(Node::Leaf(Vec::new())));
        let (replaced, right) = Arc::make_mut(root).insert::<N>(key, value, true);
        self.len += usize::from(replaced.is_none());
        if let Some(right) = right {
            let left = Child { low: right.low.clone(), len: self.len - right.len, node: root.clone() };
            *root = Arc::new(Node::Branch(vec![left, right]));
        }
        replaced
    }

    pub(super) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let value = Arc::make_mut(self.root.as_mut()?).remove::<Q, N>(key)?;
        self.len -= 1;
        if self.len == 0 {
            self.root = None;
        }
        while let Some(Node::Branch(children)) = self.root.as_deref()
            && let [only] = &children[..]
        {
            self.root = Some(only.node.clone());
        }
        Some(value)
    }

    pub(super) fn pop_first(&mut self) -> Option<(K, V)> {
        let key = self.first()?.0.clone();
        self.remove(&key).map(|value| (key, value))
    }
}

impl<K: Ord + Clone, V: Clone + PartialEq, const N: usize> PartialEq for Tree<K, V, N> {
    /// Compares the entries, ignoring the shape of the tree.
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().eq(other.iter())
    }
}

impl<K: Ord + Clone, V: Clone> Node<K, V> {
    const fn width(&self) -> usize {
        match self {
            Self::Leaf(entries) => entries.len(),
            Self::Branch(children) => children.len(),
        }
    }

    /// Returns the replaced value, and the new right sibling if the node was split. `last` is whether this is
    /// the last node of its level.
    fn insert<const N: usize>(&mut self, key: K, value: V, last: bool) -> (Option<V>, Option<Child<K, V>>) {
        match self {
            Self::Leaf(entries) => match find(entries, &key) {
                Ok(at) => (Some(mem::replace(&mut entries[at].1, value)), None),
                Err(at) => {
                    let right = insert_or_split::<_, N>(entries, at, (key, value), last).map(|right| Child {
                        low: right[0].0.clone(),
                        len: right.len(),
                        node: Arc::new(Self::Leaf(right)),
                    });
                    (None, right)
                }
            },
            Self::Branch(children) => {
                let at = child_for(children, &key);
                let last_child = last && at + 1 == children.len();
                let child = &mut children[at];
                let (replaced, split) = Arc::make_mut(&mut child.node).insert::<N>(key, value, last_child);
                child.len += usize::from(replaced.is_none());
                let Some(split) = split else { return (replaced, None) };
                child.len -= split.len;
                let right = insert_or_split::<_, N>(children, at + 1, split, last).map(|right| Child {
                    low: right[0].low.clone(),
                    len: right.iter().map(|child| child.len).sum(),
                    node: Arc::new(Self::Branch(right)),
                });
                (replaced, right)
            }
        }
    }

    fn remove<Q: Ord + ?Sized, const N: usize>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let children = match self {
            Self::Leaf(entries) => return find(entries, key).ok().map(|at| entries.remove(at).1),
            Self::Branch(children) => children,
        };
        let at = child_for(children, key);
        let value = Arc::make_mut(&mut children[at].node).remove::<Q, N>(key)?;
        children[at].len -= 1;
        let is_sparse = |right: usize| {
            let pair = right.checked_sub(1).and_then(|left| children.get(left..=right));
            pair.is_some_and(|pair| pair[0].node.width() + pair[1].node.width() <= N / 2)
        };
        if children[at].len == 0 {
            children.remove(at);
        } else if let Some(right) = [at, at + 1].into_iter().find(|right| is_sparse(*right)) {
            let removed = children.remove(right);
            children[right - 1].absorb(removed);
        }
        Some(value)
    }
}

impl<K: Clone, V: Clone> Child<K, V> {
    /// Appends the contents of the next sibling.
    fn absorb(&mut self, right: Self) {
        self.len += right.len;
        match (Arc::make_mut(&mut self.node), Arc::unwrap_or_clone(right.node)) {
            (Node::Leaf(entries), Node::Leaf(more)) => entries.extend(more),
            (Node::Branch(children), Node::Branch(mut more)) => {
                more[0].low = right.low;
                children.extend(more);
            }
            _ => unreachable!("siblings have the same height"),
        }
    }
}

/// Inserts `item`. If `items` is full, splits it and returns the upper part.
fn insert_or_split<T, const N: usize>(items: &mut Vec<T>, at: usize, item: T, last: bool) -> Option<Vec<T>> {
    if items.len() < N {
        if items.len() == items.capacity() {
            items.reserve_exact(items.len().clamp(1, N - items.len()));
        }
        items.insert(at, item);
        return None;
    }
    // Appends leave full nodes behind.
    let cut = if last && at == N { N } else { N / 2 };
    let mut upper = items.split_off(cut);
    match at.checked_sub(cut) {
        Some(at) => {
            upper.reserve_exact(1);
            upper.insert(at, item);
        }
        None => items.insert(at, item),
    }
    items.shrink_to_fit();
    Some(upper)
}

fn child_for<K: Borrow<Q>, V, Q: Ord + ?Sized>(children: &[Child<K, V>], key: &Q) -> usize {
    children[1..].partition_point(|child| child.low.borrow() <= key)
}

fn find<K: Borrow<Q>, V, Q: Ord + ?Sized>(entries: &[(K, V)], key: &Q) -> Result<usize, usize> {
    entries.binary_search_by(|(other, _)| other.borrow().cmp(key))
}

/// An iterator over a [`Tree`], in one direction.
pub(super) struct Iter<'a, K, V> {
    reverse: bool,
    /// The unvisited children on each level.
    branches: Vec<slice::Iter<'a, Child<K, V>>>,
    leaf: slice::Iter<'a, (K, V)>,
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = &'a (K, V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(entry) = if self.reverse { self.leaf.next_back() } else { self.leaf.next() } {
                return Some(entry);
            }
            let children = self.branches.last_mut()?;
            match if self.reverse { children.next_back() } else { children.next() }.map(|child| &*child.node)
            {
                Some(Node::Leaf(entries)) => self.leaf = entries.iter(),
                Some(Node::Branch(children)) => self.branches.push(children.iter()),
                None => drop(self.branches.pop()),
            }
        }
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
                for bound in [Included(&key), Excluded(&key), Unbounded] {
                    prop_assert!(tree.ascending(bound).copied().eq(model.range((bound, Unbounded)).map(pair)));
                    let downwards = model.range((Unbounded, bound)).rev().map(pair);
                    prop_assert!(tree.descending(bound).copied().eq(downwards));
                }
            }
        }
    }
}
