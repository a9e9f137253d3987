//! The versions of a key, whose copy is cheap however many they are: see `docs/decisions/0032-a-snapshot-shares-history.md`.

use std::{mem, sync::Arc};

/// So many versions are a block: a size that the newest come to by themselves, growing by half from one.
pub(super) const BLOCK: usize = 11;

/// A list that grows at its end, oldest first. A clone copies the newest, a block of them at most, and shares all others.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct History<T> {
    /// Full ones, which never change. Most keys have none.
    blocks: Option<Arc<Vec<Block<T>>>>,
    /// Empty only if there is nothing at all.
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
        match self.blocks().get(at / BLOCK) {
            Some(block) => block.get(at % BLOCK),
            None => self.newest.get(at - self.in_blocks()),
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.blocks().iter().flat_map(|block| block.iter()).chain(&self.newest)
    }

    /// As that of a slice: how many there are at the beginning of which this is true.
    pub(super) fn partition_point(&self, before: impl Fn(&T) -> bool) -> usize {
        let whole = self.blocks().partition_point(|block| block.last().is_some_and(&before));
        let part = self.blocks().get(whole).map_or(&self.newest, |block| block);
        whole * BLOCK + part.partition_point(before)
    }

    pub(super) fn push(&mut self, item: T) {
        if self.newest.len() == BLOCK {
            Arc::make_mut(self.blocks.get_or_insert_default()).push(Arc::new(mem::take(&mut self.newest)));
        }
        // Most keys have few: room for three more with the second, as a vector has it, would be most of what is in memory.
        if self.newest.len() == self.newest.capacity() {
            self.newest.reserve_exact((self.len() / 2 + 1).min(BLOCK - self.newest.len()));
        }
        self.newest.push(item);
    }

    /// Drops the oldest `count`, and gives their room back. All that stay are moved, unless it is whole blocks that go.
    pub(super) fn forget(&mut self, count: usize) {
        if count == 0 {
            return;
        }
        if let Some(blocks) = &mut self.blocks
            && count.is_multiple_of(BLOCK)
            && count / BLOCK < blocks.len()
        {
            let blocks = Arc::make_mut(blocks);
            blocks.drain(..count / BLOCK);
            blocks.shrink_to_fit();
            return;
        }
        let blocks = self.blocks.take().map(Arc::unwrap_or_clone).unwrap_or_default();
        // Those that go as a whole are not copied first, should a clone have them.
        let whole = (count / BLOCK).min(blocks.len());
        let rest =
            blocks.into_iter().skip(whole).flat_map(Arc::unwrap_or_clone).chain(mem::take(&mut self.newest));
        *self = rest.skip(count - whole * BLOCK).collect::<Vec<_>>().into();
    }

    fn blocks(&self) -> &[Block<T>] {
        self.blocks.as_deref().map_or(&[], Vec::as_slice)
    }

    fn in_blocks(&self) -> usize {
        self.blocks().len() * BLOCK
    }
}

/// Without room to spare.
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
    }
}
