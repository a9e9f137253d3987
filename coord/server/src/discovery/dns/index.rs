//! The instances, arranged so that an answer takes time in proportion to its own size.

use std::{
    collections::{HashMap, hash_map::Entry},
    hash::{BuildHasher as _, RandomState},
    net::IpAddr,
    sync::Arc,
};

use bytes::Bytes;
use quorate_coord_api::support::discovery::{Host, Instance};

#[derive(Debug)]
pub(super) struct Index {
    prefix: Arc<str>,
    /// Every key under the prefix. The bytes are shared with the store.
    values: HashMap<Bytes, Bytes>,
    /// Indexed by [`group_name`]. No group is empty.
    groups: HashMap<Vec<u8>, Group>,
    addresses: Multiset<IpAddr>,
    pub(super) malformed: usize,
}

/// The instances of a service, or those among them that have one tag.
#[derive(Debug, Default)]
pub(super) struct Group {
    pub(super) v4: Multiset<[u8; 4]>,
    pub(super) v6: Multiset<[u8; 16]>,
    pub(super) targets: Multiset<(Host, u16)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Add,
    Remove,
}

impl Index {
    pub(super) fn new(prefix: Arc<str>) -> Self {
        let (values, groups) = Default::default();
        Self { prefix, values, groups, addresses: Multiset::default(), malformed: 0 }
    }

    /// Records a key's new value, or with `None` its deletion.
    pub(super) fn set(&mut self, key: &Bytes, value: Option<&Bytes>) {
        let old = match value {
            Some(value) => self.values.insert(key.clone(), value.clone()),
            None => self.values.remove(key),
        };
        if let Some(value) = value {
            self.count(key, value, Step::Add);
        }
        if let Some(old) = old {
            self.count(key, &old, Step::Remove);
        }
    }

    /// Returns a service's instances that have `tag`, or all if `tag` is empty. Case is ignored.
    pub(super) fn group(&self, service: &[u8], tag: &[u8]) -> Option<&Group> {
        self.groups.get(&group_name(service, tag))
    }

    pub(super) fn has_address(&self, ip: IpAddr) -> bool {
        self.addresses.find(&ip).is_ok()
    }

    fn count(&mut self, key: &[u8], value: &[u8], step: Step) {
        let Ok(instance) = Instance::decode(&self.prefix, key, value) else {
            self.malformed = if step == Step::Add { self.malformed + 1 } else { self.malformed - 1 };
            return;
        };
        if let Host::Ip(ip) = instance.host {
            self.addresses.count(ip, step);
        }
        for tag in instance.tags.iter().map(String::as_bytes).chain([&b""[..]]) {
            let mut entry = match self.groups.entry(group_name(instance.service.as_bytes(), tag)) {
                Entry::Occupied(entry) => entry,
                Entry::Vacant(entry) => entry.insert_entry(Group::default()),
            };
            let group = entry.get_mut();
            match instance.host {
                Host::Ip(IpAddr::V4(ip)) => group.v4.count(ip.octets(), step),
                Host::Ip(IpAddr::V6(ip)) => group.v6.count(ip.octets(), step),
                Host::Name(_) => {}
            }
            group.targets.count((instance.host.clone(), instance.port), step);
            if group.targets.is_empty() {
                entry.remove();
            }
        }
    }
}

/// The length comes first because a label in a query may contain any separator.
fn group_name(service: &[u8], tag: &[u8]) -> Vec<u8> {
    let mut name = [&[service.len() as u8], service, tag].concat();
    name[1..].make_ascii_lowercase();
    name
}

/// Sorted, distinct items with their counts. Instances can share an address, but DNS records must differ.
#[derive(Debug)]
pub(super) struct Multiset<T>(Vec<(T, u32)>);

impl<T> Default for Multiset<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T: Ord> Multiset<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Visits each item once, from a random start and with a random stride. Every item is equally likely
    /// in every position, and taking a few of many costs no more than taking a few of a few.
    pub(super) fn shuffled(&self) -> impl Iterator<Item = &T> {
        let length = self.0.len().max(1);
        let random = RandomState::new().hash_one(0);
        let (mut at, mut stride) = (random as u32 as usize % length, (random >> 32) as usize % length);
        while gcd(stride, length) != 1 {
            stride += 1;
        }
        (0..self.0.len()).map(move |_| {
            at = (at + stride) % length;
            &self.0[at].0
        })
    }

    fn find(&self, item: &T) -> Result<usize, usize> {
        self.0.binary_search_by(|(other, _)| other.cmp(item))
    }

    fn count(&mut self, item: T, step: Step) {
        match (self.find(&item), step) {
            (Ok(at), Step::Add) => self.0[at].1 += 1,
            (Err(at), Step::Add) => self.0.insert(at, (item, 1)),
            (Ok(at), Step::Remove) if self.0[at].1 > 1 => self.0[at].1 -= 1,
            (Ok(at), Step::Remove) => _ = self.0.remove(at),
            (Err(_), Step::Remove) => {}
        }
    }
}

const fn gcd(a: usize, b: usize) -> usize {
    if b == 0 { a } else { gcd(b, a % b) }
}
