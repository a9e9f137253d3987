//! Iteration over a tree.

use std::slice;

use super::{BTree, Child, Item, Node, low};

/// An iterator over a [`BTree`], in one direction.
pub(crate) struct Cursor<'a, T, L, S> {
    reverse: bool,
    /// The unvisited children on each level.
    branches: Vec<slice::Iter<'a, Child<T, L, S>>>,
    leaf: slice::Iter<'a, T>,
}

impl<T, L, S, const N: usize> BTree<T, L, S, N> {
    /// Iterates over all items in ascending order.
    pub(crate) fn iter(&self) -> Cursor<'_, T, L, S> {
        let mut cursor = Cursor { reverse: false, branches: Vec::new(), leaf: [].iter() };
        if let Some(root) = &self.root {
            cursor.enter(root);
        }
        cursor
    }
}

impl<T: Item, const N: usize> BTree<T, T::Separator, T::Summary, N> {
    /// Starts an iterator between the keys that are `below` and the rest.
    pub(crate) fn seek(
        &self,
        reverse: bool,
        below: impl Fn(&T::Key) -> bool,
    ) -> Cursor<'_, T, T::Separator, T::Summary> {
        let mut cursor = Cursor { reverse, branches: Vec::new(), leaf: [].iter() };
        let mut next = self.root.as_deref();
        while let Some(node) = next.take() {
            match node {
                Node::Branch(children) => {
                    let at = children[1..].partition_point(|child| below(low(child)));
                    cursor.branches.push(if reverse { &children[..at] } else { &children[at + 1..] }.iter());
                    next = Some(&children[at].node);
                }
                Node::Leaf(items) => {
                    let (lower, upper) = items.split_at(items.partition_point(|item| below(item.key())));
                    cursor.leaf = if reverse { lower } else { upper }.iter();
                }
            }
        }
        cursor
    }
}

impl<'a, T, L, S> Cursor<'a, T, L, S> {
    /// Returns the next item, passing over the subtrees whose summary satisfies `skip`.
    pub(crate) fn next_skipping(&mut self, skip: impl Fn(&S) -> bool) -> Option<&'a T> {
        loop {
            if let Some(item) = if self.reverse { self.leaf.next_back() } else { self.leaf.next() } {
                return Some(item);
            }
            let children = self.branches.last_mut()?;
            match if self.reverse { children.next_back() } else { children.next() } {
                Some(child) if skip(&child.total.summary) => {}
                Some(child) => self.enter(&child.node),
                None => drop(self.branches.pop()),
            }
        }
    }

    fn enter(&mut self, node: &'a Node<T, L, S>) {
        match node {
            Node::Leaf(items) => self.leaf = items.iter(),
            Node::Branch(children) => self.branches.push(children.iter()),
        }
    }
}

impl<'a, T, L, S> Iterator for Cursor<'a, T, L, S> {
    type Item = &'a T;

    fn next(&mut self) -> Option<&'a T> {
        self.next_skipping(|_| false)
    }
}
