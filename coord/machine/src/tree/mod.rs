//! A copy-on-write B+ tree with subtree counts (decision 40).

mod cursor;
mod garbage;
mod map;
mod write;

use std::{
    borrow::Borrow,
    ops::Bound::{self, Excluded, Included, Unbounded},
    sync::Arc,
};

pub(super) use cursor::Cursor;
pub(super) use garbage::Garbage;
pub(super) use map::Tree;

/// What a leaf holds: a value that contains its own key.
pub(super) trait Item: Clone {
    type Key: Ord + ?Sized;
    /// A key as branches store it. It can outlive its item, so it must not keep the item's memory alive.
    type Separator: Clone + Borrow<Self::Key>;
    type Summary: Summary;

    fn key(&self) -> &Self::Key;
    fn separator(&self) -> Self::Separator;
    fn summary(&self) -> Self::Summary;
}

/// An aggregate that the tree maintains for each subtree.
pub(super) trait Summary: Copy + Default {
    fn add(&mut self, other: Self);
    /// Takes back an earlier `add`. A field that is only a bound may stay unchanged.
    fn subtract(&mut self, other: Self);
}

impl Summary for () {
    fn add(&mut self, (): Self) {}
    fn subtract(&mut self, (): Self) {}
}

/// An ordered set of items `T` with separators `L` and summaries `S`. A node has up to `N` items or children.
///
/// Cloning takes constant time. Clones share nodes, and a write copies the shared nodes on its path.
#[derive(Clone, Debug)]
pub(super) struct BTree<T, L, S, const N: usize = 64> {
    root: Option<Arc<Node<T, L, S>>>,
    total: Total<S>,
}

/// Never empty between operations.
#[derive(Clone, Debug)]
enum Node<T, L, S> {
    Leaf(Vec<T>),
    Branch(Vec<Child<T, L, S>>),
}

#[derive(Clone, Debug)]
struct Child<T, L, S> {
    /// Above every key of the previous child, and at most any key of this one. Unused in a first child.
    low: L,
    total: Total<S>,
    node: Arc<Node<T, L, S>>,
}

/// The number and the summary of some items.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Total<S> {
    pub(super) len: usize,
    pub(super) summary: S,
}

impl<T, L, S: Default, const N: usize> Default for BTree<T, L, S, N> {
    fn default() -> Self {
        Self { root: None, total: Total::default() }
    }
}

impl<T, L, S, const N: usize> BTree<T, L, S, N> {
    pub(super) const fn len(&self) -> usize {
        self.total.len
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.total.len == 0
    }

    pub(super) fn first(&self) -> Option<&T> {
        let mut node = self.root.as_deref()?;
        loop {
            match node {
                Node::Branch(children) => node = &children.first()?.node,
                Node::Leaf(items) => return items.first(),
            }
        }
    }
}

impl<T: Item, const N: usize> BTree<T, T::Separator, T::Summary, N> {
    pub(super) fn item<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&T>
    where
        T::Key: Borrow<Q>,
    {
        let (items, _) = self.leaf(key);
        find(items, key).ok().map(|at| &items[at])
    }

    /// Returns the items of the leaf in which `key` belongs, and a key that belongs in the next leaf. That
    /// key is above all these items and at most any later one.
    pub(super) fn leaf<Q: Ord + ?Sized>(&self, key: &Q) -> (&[T], Option<&T::Separator>)
    where
        T::Key: Borrow<Q>,
    {
        let Some(mut node) = self.root.as_deref() else { return (&[], None) };
        let mut next = None;
        loop {
            match node {
                Node::Branch(children) => {
                    let at = child_for(children, key);
                    next = children.get(at + 1).map(|child| &child.low).or(next);
                    node = &children[at].node;
                }
                Node::Leaf(items) => return (items, next),
            }
        }
    }

    /// Returns the number of items from `from` up to `to`, in logarithmic time.
    pub(super) fn count<Q: Ord + ?Sized>(&self, from: Option<&Q>, to: Bound<&Q>) -> usize
    where
        T::Key: Borrow<Q>,
    {
        self.measure(from, to, &|total| Some(total.len), &<[T]>::len)
    }

    /// Adds up a quantity over the items from `from` up to `to`. `of_subtree` computes it for a subtree within
    /// those bounds, or returns `None` to have the subtree visited. `of_items` computes it for part of a leaf.
    pub(super) fn measure<Q: Ord + ?Sized>(
        &self,
        from: Option<&Q>,
        to: Bound<&Q>,
        of_subtree: &impl Fn(&Total<T::Summary>) -> Option<usize>,
        of_items: &impl Fn(&[T]) -> usize,
    ) -> usize
    where
        T::Key: Borrow<Q>,
    {
        self.root.as_deref().map_or(0, |root| root.measure(from, to, of_subtree, of_items))
    }
}

impl<T: PartialEq, L, S, const N: usize> PartialEq for BTree<T, L, S, N> {
    /// Compares the items, ignoring the shape of the tree.
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.iter().eq(other.iter())
    }
}

impl<T: Item> Node<T, T::Separator, T::Summary> {
    fn measure<Q: Ord + ?Sized>(
        &self,
        from: Option<&Q>,
        to: Bound<&Q>,
        of_subtree: &impl Fn(&Total<T::Summary>) -> Option<usize>,
        of_items: &impl Fn(&[T]) -> usize,
    ) -> usize
    where
        T::Key: Borrow<Q>,
    {
        let is_open = matches!(to, Unbounded);
        let within = |key: &T::Key| is_within(key.borrow(), to);
        match self {
            Self::Leaf(items) => {
                let items = &items[from.map_or(0, |from| find(items, from).unwrap_or_else(|at| at))..];
                let end =
                    if is_open { items.len() } else { items.partition_point(|item| within(item.key())) };
                of_items(&items[..end])
            }
            Self::Branch(children) => {
                let children = &children[from.map_or(0, |from| child_for(children, from))..];
                let rest = &children[1..];
                let last =
                    if is_open { rest.len() } else { rest.partition_point(|child| within(low(child))) };
                let mut sum = 0;
                for (at, child) in children[..=last].iter().enumerate() {
                    // Only the outermost children can reach beyond the bounds.
                    let (from, to) = (from.filter(|_| at == 0), if at == last { to } else { Unbounded });
                    let is_whole = matches!((from, to), (None, Unbounded));
                    let known = if is_whole { of_subtree(&child.total) } else { None };
                    sum += known.unwrap_or_else(|| child.node.measure(from, to, of_subtree, of_items));
                }
                sum
            }
        }
    }
}

/// Returns whether `key` is within an upper bound.
pub(super) fn is_within<Q: Ord + ?Sized>(key: &Q, end: Bound<&Q>) -> bool {
    match end {
        Included(end) => key <= end,
        Excluded(end) => key < end,
        Unbounded => true,
    }
}

type ChildOf<T> = Child<T, <T as Item>::Separator, <T as Item>::Summary>;

fn low<T: Item>(child: &ChildOf<T>) -> &T::Key {
    <T::Separator as Borrow<T::Key>>::borrow(&child.low)
}

fn child_for<T: Item, Q: Ord + ?Sized>(children: &[ChildOf<T>], key: &Q) -> usize
where
    T::Key: Borrow<Q>,
{
    children[1..].partition_point(|child| low(child).borrow() <= key)
}

fn find<T: Item, Q: Ord + ?Sized>(items: &[T], key: &Q) -> Result<usize, usize>
where
    T::Key: Borrow<Q>,
{
    items.binary_search_by(|item| item.key().borrow().cmp(key))
}
