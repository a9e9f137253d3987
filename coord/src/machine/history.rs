//! A copy-on-write list of a key's versions, cheap to clone at any length (decision 32).

use std::{collections::VecDeque, mem, sync::Arc};

/// Versions per block. `newest` reaches exactly this capacity by growing 50% at a time from one.
const BLOCK: usize = 11;

/// An append-only list, oldest first. A clone copies at most one block of the newest items and shares the
/// rest.
#[derive(Clone, Debug)]
pub(super) struct History<T> {
    /// Full blocks, except that compaction may have shortened the first. Most keys have none.
    blocks: Option<Arc<VecDeque<Block<T>>>>,
    /// Empty only if the whole list is empty.
    newest: Vec<T>,
}

type Block<T> = Arc<Vec<T>>;

impl<T: Clone> History<T> {
    pub(super) fn len(&self) -> usize {
        self.in_blocks() + self.newest.len()
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.newest.is_empty()
    }

    pub(super) fn last(&self) -> Option<&T> {
        self.newest.last()
    }

    pub(super) fn get(&self, at: usize) -> Option<&T> {
        let place = at + self.missing();
        match self.block(place / BLOCK) {
            Some(first) if place < BLOCK => first.get(at),
            Some(block) => block.get(place % BLOCK),
            None => self.newest.get(at - self.in_blocks()),
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.blocks.as_deref().into_iter().flatten().flat_map(|block| block.iter()).chain(&self.newest)
    }

    /// Returns the length of the prefix for which `before` holds, like the slice method.
    pub(super) fn partition_point(&self, before: impl Fn(&T) -> bool) -> usize {
        let all_before = |block: &Block<T>| block.last().is_some_and(&before);
        let whole = self.blocks.as_ref().map_or(0, |blocks| blocks.partition_point(all_before));
        let part = self.block(whole).map_or(&self.newest, |block| block);
        (whole * BLOCK).saturating_sub(self.missing()) + part.partition_point(before)
    }

    pub(super) fn push(&mut self, item: T) {
        if self.newest.len() == BLOCK {
            Arc::make_mut(self.blocks.get_or_insert_default())
                .push_back(Arc::new(mem::take(&mut self.newest)));
        }
        // Most keys have few versions. With `Vec`'s default growth, spare capacity would dominate memory use.
        if self.newest.len() == self.newest.capacity() {
            self.newest.reserve_exact((self.len() / 2 + 1).min(BLOCK - self.newest.len()));
        }
        self.newest.push(item);
    }

    /// Drops the oldest `count` items and frees their memory. The cost does not depend on how many remain.
    pub(super) fn forget(&mut self, mut count: usize) {
        if count == 0 {
            return;
        }
        if let Some(more) = count.checked_sub(self.in_blocks()) {
            self.blocks = None;
            drop_front(&mut self.newest, more);
        } else if let Some(blocks) = self.blocks.as_mut().map(Arc::make_mut) {
            while let Some(first) = blocks.front_mut().filter(|_| count > 0) {
                if count < first.len() {
                    drop_front(Arc::make_mut(first), count);
                    break;
                }
                count -= first.len();
                blocks.pop_front();
            }
            if blocks.len() < blocks.capacity() / 4 {
                blocks.shrink_to_fit();
            }
        }
    }

    fn block(&self, at: usize) -> Option<&Block<T>> {
        self.blocks.as_ref()?.get(at)
    }

    /// Returns how many items have been dropped from the first block.
    fn missing(&self) -> usize {
        self.block(0).map_or(0, |first| BLOCK - first.len())
    }

    fn in_blocks(&self) -> usize {
        self.blocks.as_ref().map_or(0, |blocks| blocks.len() * BLOCK) - self.missing()
    }
}

fn drop_front<T>(items: &mut Vec<T>, count: usize) {
    items.drain(..count.min(items.len()));
    items.shrink_to_fit();
}

impl<T: Clone + PartialEq> PartialEq for History<T> {
    /// Compares the contents, ignoring block boundaries.
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<T: Clone + Eq> Eq for History<T> {}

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
        assert_eq!((history.len(), history.is_empty()), (model.len(), model.is_empty()));
        assert_eq!(history.last(), model.last());
        for n in 0..6 * BLOCK {
            assert_eq!(history.get(n), model.get(n));
            assert_eq!(history.partition_point(|item| *item < n), model.partition_point(|item| *item < n));
        }
        assert_eq!(*history, model.to_vec().into(), "equal, however it came about");
    }

    #[test]
    fn it_is_a_list_and_a_clone_stays_as_it_was() {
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
    fn a_change_beside_a_clone_copies_no_more_than_a_block() {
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
