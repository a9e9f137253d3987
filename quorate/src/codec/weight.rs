//! Estimates the size of a value, so that all releases agree on it.
//!
//! The length of its encoding would not do: a release may add fields that are empty or hold their default variant, and
//! may widen numbers. Replicas act on the estimate, so it is a format.

use std::mem;

use serde::Serialize;

use super::walk::{Error, Group, Token, Visitor, walk};

/// Returns about how many bytes `value` needs, without the fields that are empty or hold a unit variant.
pub(crate) fn of<T: Serialize>(value: &T) -> Option<u64> {
    let mut estimator = Estimator::default();
    walk(value, &mut estimator).ok()?;
    Some(estimator.total)
}

#[derive(Default)]
struct Estimator {
    total: u64,
    open: Vec<Frame>,
    /// The next map is a struct with flattened fields.
    is_flattened: bool,
}

struct Frame {
    group: Group,
    weight: u64,
    /// In a struct, the weight of the name whose value comes next.
    field: Option<u64>,
}

impl Estimator {
    /// Adds a complete value to the group that contains it.
    fn add(&mut self, weight: u64) {
        let Some(frame) = self.open.last_mut() else {
            self.total = weight;
            return;
        };

        match frame.group {
            Group::Struct(_) => match frame.field.take() {
                // This is the name of a field, which counts only if its value does.
                None => frame.field = Some(weight),
                // A release may add an empty field.
                Some(_) if weight == 0 => {}
                Some(name) => frame.weight += name + weight,
            },
            Group::Newtype(_) | Group::Tuple(_) => frame.weight += weight,
            Group::Variant { name, .. } => frame.weight += name.len() as u64 + weight,
            // Every element counts, even an empty one.
            Group::Some | Group::List | Group::Set | Group::Map => frame.weight += weight.max(1),
        }
    }
}

impl Visitor for Estimator {
    fn announce_flattened(&mut self) {
        self.is_flattened = true;
    }

    fn visit(&mut self, token: Token<'_>) -> Result<(), Error> {
        let is_field = self.open.last().is_some_and(|frame| frame.field.is_some());
        let significant_bytes = |number: u128| u64::from((u128::BITS - number.leading_zeros()).div_ceil(8));

        let weight = match token {
            Token::Open(group) => {
                let is_flattened = mem::take(&mut self.is_flattened);
                let group = if is_flattened { Group::Struct("") } else { group };
                self.open.push(Frame { group, weight: 0, field: None });
                return Ok(());
            }
            Token::Close => self.open.pop().map_or(0, |frame| frame.weight),

            Token::Unit | Token::UnitStruct(_) | Token::None => 0,
            // It may be the default of a field that a release has added.
            Token::UnitVariant { .. } if is_field => 0,
            Token::UnitVariant { name, .. } => name.len() as u64,

            // The width of a number's type does not count, because a release may widen it.
            Token::Bool(value) => value.into(),
            Token::Unsigned { value, .. } => significant_bytes(value),
            Token::Signed { value, .. } => significant_bytes(value.unsigned_abs()),
            Token::Char(value) => significant_bytes(value.into()),
            Token::F32(value) => 8 * u64::from(value != 0.0),
            Token::F64(value) => 8 * u64::from(value != 0.0),

            Token::Str(text) => text.len() as u64,
            Token::Bytes(bytes) => bytes.len() as u64,
        };

        self.add(weight);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[derive(Serialize)]
    enum Speed {
        Normal,
        Custom(u8),
    }

    #[derive(Serialize)]
    struct Old {
        count: u16,
        text: String,
    }

    #[derive(Serialize)]
    struct New {
        count: i64,
        text: String,
        speed: Speed,
        tags: Vec<String>,
        note: Option<u8>,
        size: (f32, bool),
    }

    #[derive(Serialize)]
    struct Flat<T> {
        #[serde(flatten)]
        inner: T,
    }

    #[test]
    fn the_changes_that_a_release_may_make_keep_the_weight() {
        let old = || Old { count: 300, text: "hello".into() };
        let new = || New {
            count: 300,
            text: "hello".into(),
            speed: Speed::Normal,
            tags: Vec::new(),
            note: None,
            size: (0.0, false),
        };

        let expected = Some(("count".len() + 2 + "text".len() + 5) as u64);
        assert_eq!([of(&old()), of(&new())], [expected; 2]);
        assert_eq!([of(&Flat { inner: old() }), of(&Flat { inner: new() })], [expected; 2]);
    }

    #[test]
    fn every_element_of_a_collection_counts() {
        assert_eq!(of(&vec![0_u8; 1000]), Some(1000));
        assert_eq!(of(&BTreeMap::from([("ab", ()), ("cd", ())])), Some(6));
        assert_eq!(of(&vec![Speed::Normal, Speed::Custom(7)]), Some(13));
    }
}
