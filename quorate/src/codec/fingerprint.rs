//! Tells whether two values are equal, as far as serde shows them, and where they differ.
//!
//! Unlike a [state hash](super::hash), a fingerprint covers every detail but the sign of a [zero], and is never stored.

use std::mem;

use serde::Serialize;
use smallvec::SmallVec;

use super::{
    hash::{mix, mix_bytes},
    walk::{Error, Group, Token, Visitor, walk},
    zero,
};

/// A map key in a path is cut to this many characters.
const KEY_CHARS: usize = 40;

/// What one pass over a value reveals.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    hash: u64,
    /// The value contains a `Some` around `None` or `()`, which MessagePack would turn into `None`.
    pub(super) has_empty_some: bool,
}

impl Fingerprint {
    pub(crate) fn of<T: Serialize>(value: &T) -> Result<Self, Error> {
        Self::with(Hasher::new(), value)
    }

    /// Treats every list as a set.
    pub(crate) fn ignoring_order<T: Serialize>(value: &T) -> Result<Self, Error> {
        Self::with(Hasher { lists: Order::Any, ..Hasher::new() }, value)
    }

    fn with<T: Serialize>(mut hasher: Hasher, value: &T) -> Result<Self, Error> {
        walk(value, &mut hasher)?;
        Ok(Self { hash: hasher.current.hash, has_empty_some: hasher.has_empty_some })
    }
}

struct Hasher {
    /// The innermost open group, and those around it.
    current: Frame,
    outer: SmallVec<[Frame; 8]>,
    lists: Order,
    /// The hash of the value that the last token completed.
    last: u64,
    /// No token that MessagePack writes has followed the last `Some`.
    after_some: bool,
    has_empty_some: bool,
}

struct Frame {
    order: Order,
    hash: u64,
}

#[derive(Clone, Copy)]
enum Order {
    Fixed,
    Any,
    /// A map, before a key.
    Key,
    /// A map, after the key that has this hash.
    Value(u64),
}

impl Hasher {
    #[inline]
    fn new() -> Self {
        let current = Frame { order: Order::Fixed, hash: 0 };
        Self {
            current,
            outer: SmallVec::new(),
            lists: Order::Fixed,
            last: 0,
            after_some: false,
            has_empty_some: false,
        }
    }

    #[inline]
    const fn add(&mut self, value: u64) {
        self.last = value;

        // Where the order must not count, the hashes are summed.
        let Frame { order, hash } = &mut self.current;
        match *order {
            Order::Fixed => *hash = mix(*hash, value),
            Order::Any => *hash = hash.wrapping_add(mix(0, value)),
            Order::Key => *order = Order::Value(value),
            Order::Value(key) => {
                *hash = hash.wrapping_add(mix(key, value));
                *order = Order::Key;
            }
        }
    }

    #[inline]
    fn open(&mut self, group: Group) {
        // Each kind of group has its own seed.
        let frame = match group {
            Group::Some => Frame { order: Order::Fixed, hash: 1 },
            Group::List => Frame { order: self.lists, hash: 2 },
            Group::Set => Frame { order: Order::Any, hash: 3 },
            Group::Map => Frame { order: Order::Key, hash: 4 },
            Group::Newtype(name) => Frame { order: Order::Fixed, hash: text(5, name) },
            Group::Tuple(name) => Frame { order: Order::Fixed, hash: text(6, name) },
            Group::Struct(name) => Frame { order: Order::Fixed, hash: text(7, name) },
            Group::Variant { of, name } => Frame { order: Order::Fixed, hash: text(text(8, of), name) },
        };

        let outer = mem::replace(&mut self.current, frame);
        self.outer.push(outer);
    }
}

#[inline]
fn text(seed: u64, text: &str) -> u64 {
    bytes(seed, text.as_bytes())
}

#[inline]
fn bytes(seed: u64, bytes: &[u8]) -> u64 {
    mix_bytes(mix(seed, bytes.len() as u64), bytes)
}

#[inline]
const fn integer(seed: u32, value: u128) -> u64 {
    mix(((seed as u64) << 32) ^ (value >> 64) as u64, value as u64)
}

impl Visitor for Hasher {
    // Inlined into the walker, where the kind of token is known.
    #[inline(always)]
    fn visit(&mut self, token: Token<'_>) -> Result<(), Error> {
        self.has_empty_some |= self.after_some && matches!(token, Token::Unit | Token::None);

        // MessagePack writes nothing for a newtype, so `Some(Newtype(()))` is an empty `Some` too.
        if !matches!(token, Token::Open(Group::Newtype(_))) {
            self.after_some = matches!(token, Token::Open(Group::Some));
        }

        let hash = match token {
            Token::Open(group) => {
                self.open(group);
                return Ok(());
            }
            Token::Close => {
                let outer = self.outer.pop().expect("the walker closes only open groups");
                let closed = mem::replace(&mut self.current, outer);
                closed.hash
            }
            Token::Unit => 9,
            Token::None => 10,
            Token::Bool(value) => mix(11, value.into()),
            Token::F32(value) => mix(12, value.to_bits().into()),
            Token::F64(value) => mix(13, value.to_bits()),
            Token::Char(value) => mix(14, value.into()),
            Token::Str(value) => text(15, zero::unsigned(value)),
            Token::Bytes(value) => bytes(16, value),
            Token::UnitStruct(name) => text(17, name),
            Token::UnitVariant { of, name } => text(text(18, of), name),
            Token::Unsigned { value, bits } => integer(bits, value),
            Token::Signed { value, bits } => integer(bits + 1, value.cast_unsigned()),
        };

        self.add(hash);
        Ok(())
    }
}

/// Returns the path of the innermost part of `a` that differs from `b`, such as `jobs[3].price`.
///
/// Each step down takes a pass over both values, so that neither has to be copied.
pub(crate) fn difference<T: Serialize>(a: &T, b: &T) -> String {
    let mut path = String::new();
    let mut in_a = vec![0];
    let mut in_b = vec![0];

    while let Some(step) = Parts::of(a, &in_a).first_difference(&Parts::of(b, &in_b)) {
        path.push_str(&step.name);
        in_a.push(step.ours);
        in_b.push(step.theirs);
    }

    path.trim_start_matches('.').to_owned()
}

/// A step from two groups down to a part in which they differ.
struct Step {
    /// What it adds to a path, such as `.price` or `[3]`.
    name: String,
    /// The part's position in each of the groups.
    ours: usize,
    theirs: usize,
}

/// Collects the parts of the group at one position in a value.
struct Parts<'a> {
    /// The group's position, and that of the next token: at each level, the number of earlier parts.
    target: &'a [usize],
    position: Vec<usize>,
    hasher: Hasher,
    /// `None` if the value at the position is no group.
    group: Option<Group>,
    hashes: Vec<u64>,
    /// The text of each key of a map or struct.
    keys: Vec<String>,
}

impl<'a> Parts<'a> {
    fn of<T: Serialize>(value: &T, target: &'a [usize]) -> Self {
        let mut parts = Self {
            target,
            position: vec![0],
            hasher: Hasher::new(),
            group: None,
            hashes: Vec::new(),
            keys: Vec::new(),
        };

        let walked = walk(value, &mut parts as &mut dyn Visitor);
        if walked.is_err() {
            parts.group = None;
        }
        parts
    }

    /// Returns the step to a part that differs from its counterpart in `other`.
    fn first_difference(&self, other: &Self) -> Option<Step> {
        if self.group != other.group {
            return None;
        }

        match self.group? {
            Group::Some | Group::Newtype(_) => Some(Step { name: String::new(), ours: 0, theirs: 0 }),
            Group::Variant { name, .. } => Some(Step { name: format!(".{name}"), ours: 0, theirs: 0 }),
            // Without an order, an element has no counterpart.
            Group::Set => None,
            Group::List | Group::Tuple(_) => {
                let at = self.hashes.iter().zip(&other.hashes).position(|(a, b)| a != b)?;
                Some(Step { name: format!("[{at}]"), ours: at, theirs: at })
            }
            Group::Map | Group::Struct(_) => {
                let (key, name) =
                    self.entry_missing_from(other).or_else(|| other.entry_missing_from(self))?;
                let ours = self.value_position(key);
                let theirs = other.value_position(key);
                Some(Step { name: format!(".{name}"), ours, theirs })
            }
        }
    }

    /// Returns the key's hash and text of an entry that `other` lacks, or has with another value.
    fn entry_missing_from(&self, other: &Self) -> Option<(u64, &str)> {
        let mut theirs = other.hashes.as_chunks::<2>().0.to_vec();
        theirs.sort_unstable();

        let mut ours = self.hashes.as_chunks::<2>().0.iter().zip(&self.keys);
        let ([key, _], name) = ours.find(|(entry, _)| theirs.binary_search(entry).is_err())?;
        Some((*key, name))
    }

    /// Returns the position of the value of `key`, or one at which there is no part.
    fn value_position(&self, key: u64) -> usize {
        let entry = self.hashes.iter().step_by(2).position(|hash| *hash == key);
        entry.map_or(usize::MAX, |entry| 2 * entry + 1)
    }
}

impl Visitor for Parts<'_> {
    fn visit(&mut self, token: Token<'_>) -> Result<(), Error> {
        self.hasher.visit(token)?;

        match token {
            Token::Open(group) => {
                if self.position == self.target {
                    self.group = Some(group);
                }
                self.position.push(0);
                return Ok(());
            }
            Token::Close => {
                self.position.pop();
            }
            _ => {}
        }

        // The token has completed a value.
        let Some((count, parent)) = self.position.split_last_mut() else { return Ok(()) };
        if parent == self.target {
            self.hashes.push(self.hasher.last);

            let is_key = matches!(self.group, Some(Group::Map | Group::Struct(_))) && count.is_multiple_of(2);
            if is_key {
                self.keys.push(key_text(token));
            }
        }

        *count += 1;
        Ok(())
    }
}

fn key_text(token: Token<'_>) -> String {
    match token {
        Token::Str(name) | Token::UnitVariant { name, .. } => name.chars().take(KEY_CHARS).collect(),
        Token::Unsigned { value, .. } => value.to_string(),
        Token::Signed { value, .. } => value.to_string(),
        _ => "?".to_owned(),
    }
}
