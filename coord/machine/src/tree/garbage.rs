//! Frees large trees a few nodes at a time, so that deleting one does not stall a replica.

use std::{
    fmt,
    panic::{RefUnwindSafe, UnwindSafe},
    sync::Arc,
};

use super::{BTree, Node};

/// How many nodes one step frees.
const NODES_PER_STEP: usize = 16;

/// Trees that are no longer part of the state. It does not affect equality, and a clone is empty.
#[derive(Default)]
pub(crate) struct Garbage(Vec<Box<dyn Remains>>);

/// What is left of one tree.
trait Remains: Send + Sync + UnwindSafe + RefUnwindSafe {
    /// Frees one node, or returns `false` if none is left.
    fn free_node(&mut self) -> bool;
}

impl<T, L, S> Remains for Vec<Arc<Node<T, L, S>>>
where
    Self: Send + Sync + UnwindSafe + RefUnwindSafe,
{
    fn free_node(&mut self) -> bool {
        let Some(node) = self.pop() else { return false };
        // A node that a snapshot or a reader shares is freed there.
        if let Some(Node::Branch(children)) = Arc::into_inner(node) {
            self.extend(children.into_iter().map(|child| child.node));
        }
        true
    }
}

impl Garbage {
    /// A tree of at most this many items is freed at once.
    pub(crate) const FEW_ITEMS: usize = 64;

    /// Keeps the nodes of a tree that is about to be dropped.
    pub(crate) fn keep<T, L, S, const N: usize>(&mut self, tree: &BTree<T, L, S, N>)
    where
        T: Send + Sync + RefUnwindSafe + 'static,
        L: Send + Sync + RefUnwindSafe + 'static,
        S: Send + Sync + RefUnwindSafe + 'static,
    {
        if tree.len() > Self::FEW_ITEMS {
            self.0.push(Box::new(Vec::from_iter(tree.root.clone())));
        }
    }

    pub(crate) fn append(&mut self, mut other: Self) {
        self.0.append(&mut other.0);
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn free_some(&mut self) {
        for _ in 0..NODES_PER_STEP {
            self.0.pop_if(|remains| !remains.free_node());
        }
    }
}

impl Clone for Garbage {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl PartialEq for Garbage {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl fmt::Debug for Garbage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Garbage")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::Tree;

    #[test]
    fn a_step_frees_a_bounded_number_of_items() {
        let (item, mut tree, mut garbage) = (Arc::new(()), Tree::<u32, _>::default(), Garbage::default());
        for key in 0..10_000 {
            tree.insert(key, item.clone());
        }
        garbage.keep(&tree);
        drop(tree);
        let mut left = 10_001;
        while !garbage.is_empty() {
            garbage.free_some();
            assert!(left - Arc::strong_count(&item) <= 1024);
            left = Arc::strong_count(&item);
        }
        assert_eq!(left, 1);
    }
}
