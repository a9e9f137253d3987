//! Roles and their permissions on key ranges.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_coord_api::pb::authpb::{Permission, permission::Type};

/// The kind of access that a request needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Access {
    Read,
    Write,
}

/// A set of permissions, each for a key or a key range.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Role {
    /// By key and `range_end`.
    permissions: BTreeMap<(Bytes, Bytes), Type>,
    /// The permissions merged into disjoint ranges, for each kind of access.
    read: Spans,
    write: Spans,
}

/// A validated permission.
pub(super) struct Grant {
    place: (Bytes, Bytes),
    kind: Type,
}

impl Grant {
    /// Returns `None` if the key or the range is empty, or the permission type is unknown.
    pub(super) fn parse(permission: &Permission) -> Option<Self> {
        let Permission { key, range_end, perm_type } = permission;
        let some = range_end.is_empty() || key < range_end || range_end.as_ref() == [0];
        let place = (!key.is_empty() && some).then(|| (key.clone(), range_end.clone()))?;
        Some(Self { place, kind: Type::try_from(*perm_type).ok()? })
    }
}

impl Role {
    /// Returns `None` if any permission is invalid.
    pub(super) fn of(permissions: &[Permission]) -> Option<Self> {
        let grant = |permission| Grant::parse(permission).map(|Grant { place, kind }| (place, kind));
        let permissions = permissions.iter().map(grant).collect::<Option<_>>()?;
        let mut role = Self { permissions, ..Self::default() };
        role.merge();
        Some(role)
    }

    pub(super) fn permissions(&self) -> Vec<Permission> {
        let permission = |((key, range_end), kind): (&(Bytes, Bytes), &Type)| Permission {
            perm_type: (*kind).into(),
            key: key.clone(),
            range_end: range_end.clone(),
        };
        self.permissions.iter().map(permission).collect()
    }

    /// Adds a permission, replacing any with the same key and `range_end`.
    pub(super) fn grant(&mut self, Grant { place, kind }: Grant) {
        self.permissions.insert(place, kind);
        self.merge();
    }

    /// Removes a permission. Returns `false` if the role did not have it.
    pub(super) fn revoke(&mut self, key: &Bytes, range_end: &Bytes) -> bool {
        let there = self.permissions.remove(&(key.clone(), range_end.clone())).is_some();
        self.merge();
        there
    }

    pub(super) const fn spans(&self, access: Access) -> &Spans {
        match access {
            Access::Read => &self.read,
            Access::Write => &self.write,
        }
    }

    fn merge(&mut self) {
        let of = |kind| {
            let granted = self.permissions.iter().filter(|(_, is)| **is == kind || **is == Type::Readwrite);
            Spans::of(granted.map(|(place, _)| place))
        };
        (self.read, self.write) = (of(Type::Read), of(Type::Write));
    }
}

/// The end of a key range.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum End {
    /// Exclusive upper bound.
    Before(Bytes),
    /// No upper bound.
    Never,
}

/// Key ranges that neither overlap nor touch, sorted by start.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Spans(Vec<(Bytes, End)>);

impl Spans {
    /// Merges sorted `(key, range_end)` pairs.
    fn of<'a>(places: impl Iterator<Item = &'a (Bytes, Bytes)>) -> Self {
        let mut spans: Vec<(Bytes, End)> = Vec::new();
        for (key, range_end) in places {
            let end = match range_end.as_ref() {
                // The smallest key after `key`.
                [] => End::Before([key, &[0][..]].concat().into()),
                [0] => End::Never,
                _ => End::Before(range_end.clone()),
            };
            match spans.last_mut() {
                Some((_, last)) if *last >= End::Before(key.clone()) => *last = end.max(last.clone()),
                _ => spans.push((key.clone(), end)),
            }
        }
        Self(spans)
    }

    /// Returns the end of the range that contains `key`.
    fn end(&self, key: &[u8]) -> Option<&End> {
        let after = self.0.partition_point(|(begin, _)| begin.as_ref() <= key);
        let (_, end) = self.0.get(after.checked_sub(1)?)?;
        match end {
            End::Before(end) if end.as_ref() <= key => None,
            End::Before(_) | End::Never => Some(end),
        }
    }
}

/// Returns whether `spans` together cover every key of a request's `key` and `range_end`. For an empty range,
/// checks `key` alone.
pub(super) fn cover<'a>(
    spans: &(impl Iterator<Item = &'a Spans> + Clone),
    key: &'a [u8],
    range_end: &[u8],
) -> bool {
    let mut at = key;
    // Each iteration moves past the end of one range, so the number of ranges bounds the loop.
    while let Some(reached) = spans.clone().filter_map(|spans| spans.end(at)).max() {
        match reached {
            End::Before(end) if range_end == [0] || (!range_end.is_empty() && end.as_ref() < range_end) => {
                at = end;
            }
            End::Before(_) | End::Never => return true,
        }
    }
    false
}
