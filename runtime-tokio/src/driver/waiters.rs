//! Maps proposal tokens to their proposers.

use std::collections::VecDeque;

use quorate_core::{Token, Tokens};

/// Waiting proposers by token. Tokens are consecutive and proposals resolve in log order, so a queue replaces
/// a map. Its length is bounded by the number of pending proposals.
#[derive(Debug)]
pub(crate) struct Waiters<W> {
    /// The token of the first slot.
    first: u64,
    /// A slot whose waiter was taken stays, empty, until all earlier ones are empty too.
    slots: VecDeque<Option<W>>,
}

impl<W> Waiters<W> {
    pub(crate) const fn new() -> Self {
        Self { first: 1, slots: VecDeque::new() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Returns the token of the next waiter.
    pub(crate) fn next(&self) -> Token {
        Token(self.first + self.slots.len() as u64)
    }

    /// Appends waiters, with consecutive tokens from [`Waiters::next`].
    pub(crate) fn extend(&mut self, waiters: impl IntoIterator<Item = W>) {
        self.slots.extend(waiters.into_iter().map(Some));
    }

    /// Removes the waiters for `tokens` and passes each to `each` with its offset in `tokens`. Skips missing
    /// ones.
    pub(crate) fn take(&mut self, tokens: Tokens, mut each: impl FnMut(u64, W)) {
        for (offset, token) in tokens.iter().enumerate() {
            let Some(position) = token.0.checked_sub(self.first) else { continue };
            let slot = usize::try_from(position).ok().and_then(|position| self.slots.get_mut(position));
            if let Some(waiter) = slot.and_then(Option::take) {
                each(offset as u64, waiter);
            }

            while let Some(None) = self.slots.front() {
                self.slots.pop_front();
                self.first += 1;
            }
        }
    }

    /// Removes all waiters.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = W> {
        self.first += self.slots.len() as u64;
        std::mem::take(&mut self.slots).into_iter().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(waiters: &mut Waiters<&'static str>, first: u64, count: u64) -> Vec<(u64, &'static str)> {
        let mut taken = Vec::new();
        waiters.take(Tokens { first: Token(first), count }, |place, waiter| taken.push((place, waiter)));
        taken
    }

    #[test]
    fn takes_each_waiter_once_and_frees_leading_slots() {
        let mut waiters = Waiters::new();
        assert_eq!(waiters.next(), Token(1));
        waiters.extend(["a", "b", "c", "d"]);
        assert_eq!(waiters.next(), Token(5));
        assert_eq!(take(&mut waiters, 2, 2), [(0, "b"), (1, "c")]);
        assert_eq!(waiters.slots.len(), 4, "a holds its place");
        assert_eq!(take(&mut waiters, 1, 2), [(0, "a")]);
        assert_eq!(waiters.slots.len(), 1, "only d is left");
        assert_eq!(take(&mut waiters, 0, 9), [(4, "d")]);
        assert!(waiters.is_empty());
        assert_eq!(waiters.next(), Token(5));
        waiters.extend(["e"]);
        assert_eq!(take(&mut waiters, 4, 1), []);
        assert_eq!(waiters.take_all().collect::<Vec<_>>(), ["e"]);
        assert_eq!(waiters.next(), Token(6));
    }
}
