//! Keys as the branches of the store's tree hold them.

use std::{borrow::Borrow, ops::Deref, sync::Arc};

/// The longest key that is stored inline. It makes a [`Separator`] 32 bytes, and a branch entry 64.
const INLINE: usize = 30;

/// A copy of a key. A short one is inline, which saves a cache miss for each comparison during a lookup.
#[derive(Clone, Debug)]
pub(crate) enum Separator {
    Inline(u8, [u8; INLINE]),
    Shared(Arc<[u8]>),
}

impl Separator {
    pub(super) fn new(key: &[u8]) -> Self {
        let mut inline = [0; INLINE];
        let Some(prefix) = inline.get_mut(..key.len()) else { return Self::Shared(key.into()) };
        prefix.copy_from_slice(key);
        Self::Inline(key.len() as u8, inline)
    }
}

impl Deref for Separator {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Inline(len, bytes) => &bytes[..usize::from(*len)],
            Self::Shared(bytes) => bytes,
        }
    }
}

impl Borrow<[u8]> for Separator {
    #[inline]
    fn borrow(&self) -> &[u8] {
        self
    }
}
