//! A copy-on-write list of a key's versions, cheap to clone at any length (decision 32).

use std::{mem, sync::Arc};

use crate::tree::Tree;

/// Versions per block. `newest` reaches exactly this capacity by growing 50% at a time from one.
const BLOCK: usize = 11;

/// An append-only list, oldest first. A clone copies at most one block of the newest items and shares the
/// rest.
#[derive(Clone, Debug)]
pub(super) struct History<T> {
    /// Most keys have none.
    blocks: Option<Arc<Blocks<T>>>,
    /// Empty only if the whole list is empty.
    newest: Vec<T>,
}

#[derive(Clone, Debug)]
struct Blocks<T> {
    /// Consecutively numbered blocks. All are full, except that compaction may have shortened the first.
    tree: Tree<usize, Arc<[T]>>,
    /// The number of items dropped, counted from the start of block 0.
    dropped: usize,
}

impl<T: Clone> History<T> {
    pub(super) fn len(&self) -> usize {
        self.in_blocks() + self.newest.len()
    }

    pub(super) fn get(&self, at: usize) -> Option<&T> {
        if let Some(at) = at.checked_sub(self.in_blocks()) {
            return self.newest.get(at);
        }
        let Blocks { tree, dropped } = self.blocks.as_deref()?;
        let place = dropped + at;
        let block = tree.get(&(place / BLOCK))?;
        block.get(place % BLOCK - (BLOCK - block.len()))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        let blocks = self.blocks.iter().flat_map(|blocks| blocks.tree.iter());
        blocks.flat_map(|(_, block)| block.iter()).chain(&self.newest)
    }

    /// Returns the length of the prefix for which `before` holds, like the slice method.
    pub(super) fn partition_point(&self, before: impl Fn(&T) -> bool) -> usize {
        let (mut low, mut high) = (0, self.in_blocks());
        if self.newest.first().is_some_and(&before) {
            return high + self.newest.partition_point(before);
        }
        while low < high {
            let middle = low.midpoint(high);
            if self.get(middle).is_some_and(&before) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    pub(super) fn push(&mut self, item: T) {
        if self.newest.len() == BLOCK {
            let blocks =
                self.blocks.get_or_insert_with(|| Arc::new(Blocks { tree: Tree::default(), dropped: 0 }));
            let Blocks { tree, dropped } = Arc::make_mut(blocks);
            tree.insert(*dropped / BLOCK + tree.len(), self.newest.drain(..).collect());
        }
        // Most keys have few versions. With `Vec`'s default growth, spare capacity would dominate memory use.
        if self.newest.len() == self.newest.capacity() {
            self.newest.reserve_exact((self.len() / 2 + 1).min(BLOCK - self.newest.len()));
        }
        self.newest.push(item);
    }

    /// Drops the oldest `count` items and frees their memory. The cost does not depend on how many remain.
    pub(super) fn forget(&mut self, mut count: usize) {
        if let Some(more) = count.checked_sub(self.in_blocks()) {
            self.blocks = None;
            self.newest.drain(..more.min(self.newest.len()));
            self.newest.shrink_to_fit();
        } else if let Some(Blocks { tree, dropped }) = self.blocks.as_mut().map(Arc::make_mut) {
            *dropped += count;
            while count > 0
                && let Some((number, first)) = tree.pop_first()
            {
                if count < first.len() {
                    tree.insert(number, first[count..].into());
                }
                count = count.saturating_sub(first.len());
            }
        }
    }

    fn in_blocks(&self) -> usize {
        self.blocks.as_ref().map_or(0, |blocks| blocks.tree.len() * BLOCK - blocks.dropped % BLOCK)
    }
}

/// Leaves no spare capacity.
impl<T: Clone> From<Vec<T>> for History<T> {
    fn from(items: Vec<T>) -> Self {
        let mut history = Self { blocks: None, newest: items };
        if history.newest.len() > BLOCK {
            mem::take(&mut history.newest).into_iter().for_each(|item| history.push(item));
        }
        history.newest.shrink_to_fit();
        history
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agree(history: &History<usize>, model: &[usize]) {
        assert!(history.iter().eq(model), "{history:?}");
        assert_eq!(history.len(), model.len());
        for n in 0..6 * BLOCK {
            assert_eq!(history.get(n), model.get(n));
            assert_eq!(history.partition_point(|item| *item < n), model.partition_point(|item| *item < n));
        }
    }

    #[test]
    fn behaves_like_a_vec_and_leaves_clones_unchanged() {
        let (mut history, mut model) = (History::from(Vec::new()), Vec::new());
        for item in 0..4 * BLOCK {
            let before = history.clone();
            history.push(item);
            agree(&before, &model);
            model.push(item);
            for count in 0..=model.len() {
                let mut rest = history.clone();
                rest.forget(count);
                agree(&rest, &model[count..]);
                // The shortened list keeps working.
                (item + 1..=item + BLOCK).for_each(|more| rest.push(more));
                rest.forget(BLOCK / 2);
                agree(&rest, &Vec::from_iter(count + BLOCK / 2..=item + BLOCK));
            }
            agree(&history, &model);
        }
    }

    #[test]
    fn changing_a_shared_history_copies_at_most_one_block() {
        let item = Arc::new(());
        let mut history = History::from(vec![item.clone(); 1_000]);
        for _ in 0..2 * BLOCK {
            let _held = history.clone();
            history.push(item.clone());
            let copies = Arc::strong_count(&item) - 1 - history.len();
            assert!(copies <= BLOCK, "{copies}");
        }
        let held = history.clone();
        history.forget(BLOCK + 1);
        assert!(Arc::strong_count(&item) - 1 - held.len() <= 2 * BLOCK, "the newest, and the first");
    }
}
