//! The versions of a key, whose copy is cheap however many they are: see `docs/decisions/0032-copy-on-write-history.md`.

use std::{collections::VecDeque, mem, sync::Arc};

/// So many versions are a block: a size that the newest come to by themselves, growing by half from one.
const BLOCK: usize = 11;

/// A list that grows at its end, oldest first. A clone copies the newest, a block of them at most, and shares all others.
#[derive(Clone, Debug)]
pub(super) struct History<T> {
    /// Full ones, but for what is forgotten of the first. Most keys have none.
    blocks: Option<Arc<VecDeque<Block<T>>>>,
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

    /// As that of a slice: how many there are at the beginning of which this is true.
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
        // Most keys have few: room for three more with the second, as a vector has it, would be most of what is in memory.
        if self.newest.len() == self.newest.capacity() {
            self.newest.reserve_exact((self.len() / 2 + 1).min(BLOCK - self.newest.len()));
        }
        self.newest.push(item);
    }

    /// Drops the oldest `count`, and gives their room back. It takes no longer however many stay.
    pub(super) fn forget(&mut self, mut count: usize) {
        if count == 0 {
            return;
        }
        if let Some(more) = count.checked_sub(self.in_blocks()) {
            self.blocks = None;
            behead(&mut self.newest, more);
        } else if let Some(blocks) = self.blocks.as_mut().map(Arc::make_mut) {
            while let Some(first) = blocks.front_mut().filter(|_| count > 0) {
                if count < first.len() {
                    behead(Arc::make_mut(first), count);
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

    /// How many are gone of the first block.
    fn missing(&self) -> usize {
        self.block(0).map_or(0, |first| BLOCK - first.len())
    }

    fn in_blocks(&self) -> usize {
        self.blocks.as_ref().map_or(0, |blocks| blocks.len() * BLOCK) - self.missing()
    }
}

fn behead<T>(items: &mut Vec<T>, count: usize) {
    items.drain(..count.min(items.len()));
    items.shrink_to_fit();
}

impl<T: Clone + PartialEq> PartialEq for History<T> {
    /// However they are cut.
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<T: Clone + Eq> Eq for History<T> {}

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
                // And on from there.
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
