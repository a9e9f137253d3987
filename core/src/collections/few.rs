//! A small vector for lists that almost always have one element.

use alloc::{boxed::Box, vec, vec::Vec};
use core::{fmt, mem::ManuallyDrop, slice};

/// A small vector that stores a single element inline, without allocating.
#[doc(alias = "SmallVec")]
#[derive(Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(from = "Vec<T>"))]
pub struct Few<T>(Repr<T>);

#[derive(Clone, PartialEq, Eq)]
enum Repr<T> {
    None,
    One(T),
    /// Boxed, so that a `Few<Run>` is a tag and a pointer and fits in two registers.
    Many(Box<Spilled<T>>),
}

/// A vector that is dropped out of line. With the drop loop inlined, dropping even a one-element list would
/// have to save registers for it.
#[derive(Clone, PartialEq, Eq)]
struct Spilled<T>(ManuallyDrop<Vec<T>>);

impl<T> Spilled<T> {
    fn new(items: Vec<T>) -> Box<Self> {
        Box::new(Self(ManuallyDrop::new(items)))
    }

    fn take(&mut self) -> Vec<T> {
        core::mem::take(&mut self.0)
    }
}

impl<T> Drop for Spilled<T> {
    #[cold]
    #[inline(never)]
    fn drop(&mut self) {
        drop(self.take());
    }
}

impl<T> Few<T> {
    /// Returns an empty list.
    #[must_use]
    pub const fn new() -> Self {
        Self(Repr::None)
    }

    /// Returns a list of one element.
    #[must_use]
    pub const fn one(item: T) -> Self {
        Self(Repr::One(item))
    }

    /// Appends an element.
    #[inline]
    pub fn push(&mut self, item: T) {
        match &mut self.0 {
            Repr::None => self.0 = Repr::One(item),
            Repr::One(_) => self.push_second(item),
            Repr::Many(items) => items.0.push(item),
        }
    }

    #[cold]
    fn push_second(&mut self, item: T) {
        let mut items = Vec::with_capacity(4);
        items.extend(core::mem::take(self));
        items.push(item);
        self.0 = Repr::Many(Spilled::new(items));
    }

    /// Returns the elements as a slice.
    #[must_use]
    #[inline]
    pub fn as_slice(&self) -> &[T] {
        // Fast path: one element.
        if let Some(item) = self.only() {
            return slice::from_ref(item);
        }
        if let Repr::Many(items) = &self.0 { &items.0 } else { &[] }
    }

    /// Iterates over the elements.
    pub fn iter(&self) -> slice::Iter<'_, T> {
        self.as_slice().iter()
    }

    /// Returns the number of elements.
    #[must_use]
    pub fn len(&self) -> usize {
        self.as_slice().len()
    }

    /// Returns whether the list is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.as_slice().is_empty()
    }

    /// Returns the first element.
    #[must_use]
    #[inline]
    pub fn first(&self) -> Option<&T> {
        self.only().or_else(|| self.as_slice().first())
    }

    /// Returns the last element.
    #[must_use]
    #[inline]
    pub fn last(&self) -> Option<&T> {
        self.only().or_else(|| self.as_slice().last())
    }

    /// Returns the element if it is stored inline. This is the common case and takes one comparison.
    #[inline]
    pub(crate) const fn only(&self) -> Option<&T> {
        if let Repr::One(item) = &self.0 { Some(item) } else { None }
    }
}

impl<T> Default for Few<T> {
    fn default() -> Self {
        Self::new()
    }
}

/// Serializes as a slice, independently of the representation.
#[cfg(feature = "serde")]
impl<T: serde::Serialize> serde::Serialize for Few<T> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.as_slice().serialize(serializer)
    }
}

impl<T: fmt::Debug> fmt::Debug for Few<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

/// Hashes as a slice, independently of the representation.
impl<T: core::hash::Hash> core::hash::Hash for Few<T> {
    fn hash<H: core::hash::Hasher>(&self, state: &mut H) {
        self.as_slice().hash(state);
    }
}

impl<T> From<Vec<T>> for Few<T> {
    fn from(mut items: Vec<T>) -> Self {
        if items.len() > 1 {
            return Self(Repr::Many(Spilled::new(items)));
        }
        match items.pop() {
            Some(item) => Self::one(item),
            None => Self::new(),
        }
    }
}

impl<T> From<Few<T>> for Vec<T> {
    fn from(few: Few<T>) -> Self {
        match few.0 {
            Repr::None => Self::new(),
            Repr::One(item) => vec![item],
            Repr::Many(mut items) => items.take(),
        }
    }
}

impl<T> FromIterator<T> for Few<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut few = Self::new();
        for item in items {
            few.push(item);
        }
        few
    }
}

impl<T> IntoIterator for Few<T> {
    type Item = T;
    type IntoIter = IntoIter<T>;

    #[inline(always)]
    fn into_iter(self) -> IntoIter<T> {
        IntoIter(match self.0 {
            Repr::None => Inner::One(None),
            Repr::One(item) => Inner::One(Some(item)),
            Repr::Many(mut items) => Inner::Many(items.take().into_iter()),
        })
    }
}

impl<'a, T> IntoIterator for &'a Few<T> {
    type Item = &'a T;
    type IntoIter = slice::Iter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// An owning iterator over a [`Few`].
#[derive(Debug)]
pub struct IntoIter<T>(Inner<T>);

#[derive(Debug)]
enum Inner<T> {
    One(Option<T>),
    Many(vec::IntoIter<T>),
}

impl<T> Iterator for IntoIter<T> {
    type Item = T;

    fn next(&mut self) -> Option<T> {
        match &mut self.0 {
            Inner::One(item) => item.take(),
            Inner::Many(items) => items.next(),
        }
    }

    #[inline(always)]
    fn fold<B, F: FnMut(B, T) -> B>(self, init: B, mut f: F) -> B {
        match self.0 {
            Inner::One(Some(item)) => f(init, item),
            Inner::One(None) => init,
            Inner::Many(items) => items.fold(init, f),
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::format;
    use core::hash::{Hash as _, Hasher};

    use super::*;

    #[test]
    fn grows_from_none_to_many_in_order() {
        let mut few = Few::new();
        assert!(few.is_empty() && few.first().is_none());
        for n in 0..4 {
            few.push(n);
            assert_eq!(few.len(), n + 1);
            assert_eq!(few.last(), Some(&n));
        }
        assert_eq!(few.as_slice(), &[0, 1, 2, 3]);
        assert_eq!(few.clone().into_iter().collect::<Vec<_>>(), Vec::from(few));
        assert_eq!(Few::from(vec![7]).only(), Some(&7));
    }

    #[test]
    fn hash_and_debug_match_the_slice() {
        for items in [vec![], vec![7], vec![7, 8]] {
            let hash = |items: &dyn Fn(&mut Fnv)| {
                let mut state = Fnv(0);
                items(&mut state);
                state.0
            };
            let few = Few::from(items.clone());
            assert_eq!(hash(&|state| few.hash(state)), hash(&|state| items.as_slice().hash(state)));
            assert_eq!(format!("{few:?}"), format!("{items:?}"));
        }
    }

    struct Fnv(u64);

    impl Hasher for Fnv {
        fn finish(&self) -> u64 {
            self.0
        }

        fn write(&mut self, bytes: &[u8]) {
            for byte in bytes {
                self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
            }
        }
    }
}
