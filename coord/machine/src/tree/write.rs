//! Changes to a tree: inserting, editing, splitting and merging.

use std::{borrow::Borrow, sync::Arc};

use super::{BTree, Child, ChildOf, Item, Node, Summary, Total, child_for, find};

/// How a write changed the total of a subtree.
#[derive(Clone, Copy, Default)]
struct Delta<S> {
    removed: Total<S>,
    added: Total<S>,
}

impl<T: Item, const N: usize> BTree<T, T::Separator, T::Summary, N> {
    /// Passes the item with this key to `write`, which may change anything but the key. If there is none,
    /// inserts the item that `write` returns, which must have this key.
    pub(crate) fn upsert<K: Borrow<T::Key>>(
        &mut self,
        key: K,
        write: impl FnOnce(Option<&mut T>, K) -> Option<T>,
    ) {
        let root = self.root.get_or_insert_with(|| Arc::new(Node::Leaf(Vec::new())));
        let mut delta = Delta::default();
        let right = Arc::make_mut(root).upsert::<K, N>(key, write, true, &mut delta);
        self.total.apply(delta);
        if let Some(right) = right {
            let left = Child { low: right.low.clone(), total: root.total(), node: root.clone() };
            *root = Arc::new(Node::Branch(vec![left, right]));
        } else if self.is_empty() {
            self.root = None;
        }
    }

    /// Passes the leaf in which `key` belongs to `edit`, which may remove items and change anything but their
    /// keys. Returns `None` if the tree is empty.
    pub(crate) fn edit_leaf<Q: Ord + ?Sized, R>(
        &mut self,
        key: &Q,
        edit: impl FnOnce(&mut Vec<T>) -> R,
    ) -> Option<R>
    where
        T::Key: Borrow<Q>,
    {
        let (result, delta) = Arc::make_mut(self.root.as_mut()?).edit_leaf::<Q, R, N>(key, self.total, edit);
        self.total.apply(delta);
        if self.is_empty() {
            self.root = None;
        }
        while let Some(Node::Branch(children)) = self.root.as_deref()
            && let [only] = &children[..]
        {
            self.root = Some(only.node.clone());
        }
        Some(result)
    }
}

impl<T: Item> Node<T, T::Separator, T::Summary> {
    const fn width(&self) -> usize {
        match self {
            Self::Leaf(items) => items.len(),
            Self::Branch(children) => children.len(),
        }
    }

    fn total(&self) -> Total<T::Summary> {
        let mut total = Total::default();
        match self {
            Self::Leaf(items) => items.iter().for_each(|item| total.add(total_of(item))),
            Self::Branch(children) => children.iter().for_each(|child| total.add(child.total)),
        }
        total
    }

    fn into_child(self) -> ChildOf<T> {
        let low = match &self {
            Self::Leaf(items) => items[0].separator(),
            Self::Branch(children) => children[0].low.clone(),
        };
        Child { low, total: self.total(), node: Arc::new(self) }
    }

    /// Returns the new right sibling if the node was split. `last` is whether this is the last node of its
    /// level.
    fn upsert<K: Borrow<T::Key>, const N: usize>(
        &mut self,
        key: K,
        write: impl FnOnce(Option<&mut T>, K) -> Option<T>,
        last: bool,
        delta: &mut Delta<T::Summary>,
    ) -> Option<ChildOf<T>> {
        let right = match self {
            Self::Leaf(items) => match find::<T, T::Key>(items, key.borrow()) {
                Ok(at) => {
                    let item = &mut items[at];
                    delta.removed = total_of(item);
                    write(Some(item), key);
                    delta.added = total_of(item);
                    return None;
                }
                Err(at) => {
                    let item = write(None, key)?;
                    delta.added = total_of(&item);
                    Self::Leaf(insert_or_split::<_, N>(items, at, item, last)?)
                }
            },
            Self::Branch(children) => {
                let at = child_for::<T, T::Key>(children, key.borrow());
                let last_child = last && at + 1 == children.len();
                let child = &mut children[at];
                let split = Arc::make_mut(&mut child.node).upsert::<K, N>(key, write, last_child, delta);
                child.total.apply(*delta);
                let split = split?;
                child.total = child.node.total();
                Self::Branch(insert_or_split::<_, N>(children, at + 1, split, last)?)
            }
        };
        Some(right.into_child())
    }

    /// `before` is this node's total.
    fn edit_leaf<Q: Ord + ?Sized, R, const N: usize>(
        &mut self,
        key: &Q,
        before: Total<T::Summary>,
        edit: impl FnOnce(&mut Vec<T>) -> R,
    ) -> (R, Delta<T::Summary>)
    where
        T::Key: Borrow<Q>,
    {
        let children = match self {
            Self::Leaf(items) => {
                let result = edit(items);
                if items.capacity() - items.len() > N / 4 {
                    items.shrink_to_fit();
                }
                return (result, Delta { removed: before, added: self.total() });
            }
            Self::Branch(children) => children,
        };
        let at = child_for(children, key);
        let child = &mut children[at];
        let (result, delta) = Arc::make_mut(&mut child.node).edit_leaf::<Q, R, N>(key, child.total, edit);
        child.total.apply(delta);
        let is_sparse = |right: usize| {
            let pair = right.checked_sub(1).and_then(|left| children.get(left..=right));
            pair.is_some_and(|pair| pair[0].node.width() + pair[1].node.width() <= N / 2)
        };
        if children[at].total.len == 0 {
            children.remove(at);
        } else if children[at].node.width() < N / 2
            && let Some(right) = [at, at + 1].into_iter().find(|right| is_sparse(*right))
        {
            let removed = children.remove(right);
            absorb(&mut children[right - 1], removed);
        }
        (result, delta)
    }
}

impl<S: Summary> Total<S> {
    fn add(&mut self, other: Self) {
        self.len += other.len;
        self.summary.add(other.summary);
    }

    fn apply(&mut self, Delta { removed, added }: Delta<S>) {
        self.len -= removed.len;
        self.summary.subtract(removed.summary);
        self.add(added);
    }
}

fn total_of<T: Item>(item: &T) -> Total<T::Summary> {
    Total { len: 1, summary: item.summary() }
}

/// Appends the contents of the next sibling to `left`.
fn absorb<T: Item>(left: &mut ChildOf<T>, right: ChildOf<T>) {
    left.total.add(right.total);
    match (Arc::make_mut(&mut left.node), Arc::unwrap_or_clone(right.node)) {
        (Node::Leaf(items), Node::Leaf(more)) => {
            items.reserve_exact(more.len());
            items.extend(more);
        }
        (Node::Branch(children), Node::Branch(mut more)) => {
            more[0].low = right.low;
            children.extend(more);
        }
        _ => unreachable!("siblings have the same height"),
    }
}

/// Inserts `item`. If `items` is full, splits it and returns the upper part.
fn insert_or_split<T, const N: usize>(items: &mut Vec<T>, at: usize, item: T, last: bool) -> Option<Vec<T>> {
    if items.len() < N {
        // Growing in small steps makes a half-full node cost half the memory.
        if items.len() == items.capacity() {
            items.reserve_exact(items.len().min(N / 8).clamp(1, N - items.len()));
        }
        items.insert(at, item);
        return None;
    }
    // Appends leave full nodes behind.
    let cut = if last && at == N { N } else { N / 2 };
    let mut upper = Vec::with_capacity(N - cut + usize::from(at >= cut));
    upper.extend(items.drain(cut..));
    match at.checked_sub(cut) {
        Some(at) => upper.insert(at, item),
        None => items.insert(at, item),
    }
    items.shrink_to_fit();
    Some(upper)
}
