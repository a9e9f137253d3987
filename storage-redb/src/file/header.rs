//! The file header (superblock): the store's identity and the watermark.
//!
//! | Offset | Contents |
//! | --- | --- |
//! | 0 | identity |
//! | 4096 | watermark, first slot |
//! | 8192 | watermark, second slot |
//! | 16384 | the [journal](crate::journal), if any |
//! | after the journal | the redb database |
//!
//! The header shares a file with the database so that one `fdatasync` covers both: a commit's watermark
//! becomes durable with the next commit and needs no sync of its own. Each part has its own page, so a torn
//! write of one leaves the others intact.

use std::io;

use quorate_core::{GroupId, HardState, Incarnation, Index, LogId, NodeId, Term};
use redb::StorageBackend;

use crate::{Error, Fact, Identity, legacy};

/// The size of the header. The journal and then the database follow it.
pub(crate) const HEADER_LEN: u64 = 16 << 10;

/// The file format version that this release writes. It also rises if the entries get a meaning that the previous release
/// would silently skip, so that it refuses the store instead.
const VERSION: u32 = 6;
const KNOWN: &str = "4 to 6";

const MAGIC: &[u8; 16] = b"quorate store\r\n\x1a";
const IDENTITY_LEN: usize = 16 + 4 + 16 + 8 + MAX_FORMERLY * 16 + 4 + 4;
/// The number of former cluster ids that a store remembers.
const MAX_FORMERLY: usize = 8;

// The identity fits in one sector, so overwriting it is atomic.
const _: () = assert!(IDENTITY_LEN <= 512);

const SLOTS: [u64; 2] = [4096, 8192];
const SLOT_MAGIC: &[u8; 8] = b"qtrmark\x01";
const SLOT_LEN: usize = 4096;
const FACT_LEN: usize = 6 * 8;
/// The incarnation that marks a removed group in a watermark. No real incarnation reaches it.
const REMOVED: u64 = u64::MAX;
/// The number of groups that a slot can describe. Further groups are protected only by the commit number.
const MAX_FACTS: usize = 64;

const _: () = assert!(8 + 8 + 4 + MAX_FACTS * FACT_LEN + 4 <= SLOT_LEN);

/// Writes the identity. Bootstrap does this last, because a file without an identity is not a store.
pub(crate) fn write_identity(medium: &dyn StorageBackend, owner: Owner) -> io::Result<()> {
    let Owner { identity, formerly, journal, version: _ } = owner;
    let mut page = Vec::with_capacity(IDENTITY_LEN);
    page.extend_from_slice(MAGIC);
    page.extend_from_slice(&VERSION.to_le_bytes());
    page.extend_from_slice(&identity.cluster.to_le_bytes());
    page.extend_from_slice(&identity.node.0.to_le_bytes());
    formerly.iter().for_each(|cluster| page.extend_from_slice(&cluster.to_le_bytes()));
    page.extend_from_slice(&journal.to_le_bytes());
    page.extend_from_slice(&crc32c::crc32c(&page).to_le_bytes());
    medium.write(0, &page)
}

/// The contents of the identity page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Owner {
    pub(crate) identity: Identity,
    /// The clusters that the store belonged to before
    /// [`RedbStore::force_single`](crate::RedbStore::force_single), newest first and padded with zeros.
    pub(crate) formerly: [u128; MAX_FORMERLY],
    /// The size in bytes of the journal, which lies between the header and the database.
    pub(crate) journal: u32,
    /// The file format version.
    pub(crate) version: u32,
}

impl Owner {
    pub(crate) const fn new(identity: Identity) -> Self {
        Self { identity, formerly: [0; MAX_FORMERLY], journal: 0, version: VERSION }
    }

    /// Returns the same node as a member of `cluster`.
    pub(crate) fn moved_to(mut self, cluster: u128) -> Self {
        self.formerly.rotate_right(1);
        self.formerly[0] = self.identity.cluster;
        self.identity.cluster = cluster;
        Self { version: VERSION, ..self }
    }

    /// Returns the previous cluster, if any.
    pub(crate) fn former(self) -> Option<u128> {
        self.formerly.first().copied().filter(|cluster| *cluster > 0)
    }

    /// Returns the offset of the database within the file.
    pub(crate) const fn database_offset(self) -> u64 {
        HEADER_LEN + self.journal as u64
    }

    /// Returns whether the file needs an upgrade to the current version.
    pub(crate) const fn is_old(self) -> bool {
        self.version < VERSION
    }
}

/// The result of reading the identity page.
pub(crate) enum IdentityPage {
    /// A valid identity.
    Valid(Owner),
    /// The page was never written.
    Blank,
    /// The page is corrupt, or the file is not a store.
    Damaged(&'static str),
}

/// Reads the identity page.
pub(crate) fn read_identity(medium: &dyn StorageBackend, file: &str) -> Result<IdentityPage, Error> {
    let io = |source| Error::Io { doing: "reading the identity of the store", source };
    if medium.len().map_err(io)? < HEADER_LEN {
        return Ok(IdentityPage::Blank);
    }
    let mut page = [0; IDENTITY_LEN];
    medium.read(0, &mut page).map_err(io)?;
    parse_identity(&page, file)
}

fn parse_identity(page: &[u8], file: &str) -> Result<IdentityPage, Error> {
    if page.iter().all(|byte| *byte == 0) {
        return Ok(IdentityPage::Blank);
    }
    let mut rest = Cursor(page);
    if rest.take() != Some(*MAGIC) {
        return Ok(IdentityPage::Damaged("it does not start with a store header"));
    }
    let version = rest.u32().unwrap_or_default();
    if !(legacy::OLDEST_STORE..=VERSION).contains(&version) {
        let (file, what) = (file.to_owned(), "the store's file");
        return Err(Error::UnknownVersion { file, what, found: version, known: KNOWN });
    }
    let mut parse = || {
        let (cluster, node) = (u128::from_le_bytes(rest.take()?), NodeId(rest.u64()?));
        let mut formerly = [0; MAX_FORMERLY];
        for cluster in &mut formerly {
            *cluster = u128::from_le_bytes(rest.take()?);
        }
        let journal = rest.u32()?;
        let sum = crc32c::crc32c(page.get(..IDENTITY_LEN - 4)?);
        let owner = Owner { identity: Identity { cluster, node }, formerly, journal, version };
        (rest.u32()? == sum).then_some(owner)
    };
    Ok(parse().map_or(
        IdentityPage::Damaged("the checksum of the store's identity does not match"),
        IdentityPage::Valid,
    ))
}

/// A record of the newest acknowledged commit. It is written before the acknowledgement and becomes durable
/// with the next commit.
///
/// After an unclean shutdown, redb's one-phase commit silently falls back to the previous commit if the
/// newest is damaged. The watermark exposes this: a database that is older than its watermark has lost data.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Watermark {
    /// The commit's number; 0 before the first commit.
    pub(crate) commit: u64,
    /// The state of each group that the commit changed.
    pub(crate) facts: Vec<Fact>,
}

/// One of the two watermark slots, which are written alternately.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Slot(usize);

impl Slot {
    /// The slot of a store's first watermark.
    pub(crate) const FIRST: Self = Self(0);

    /// Returns the other slot.
    pub(crate) const fn other(self) -> Self {
        Self(1 - self.0)
    }

    fn offset(self) -> u64 {
        SLOTS.get(self.0).copied().unwrap_or(SLOTS[0])
    }
}

/// Writes a watermark to `slot`, leaving the other slot intact.
pub(crate) fn write_watermark(
    medium: &dyn StorageBackend,
    slot: Slot,
    commit: u64,
    facts: impl ExactSizeIterator<Item = Fact>,
) -> io::Result<()> {
    let count = facts.len().min(MAX_FACTS);
    let mut page = Vec::with_capacity(8 + 8 + 4 + count * FACT_LEN + 4);
    page.extend_from_slice(SLOT_MAGIC);
    page.extend_from_slice(&commit.to_le_bytes());
    page.extend_from_slice(&u32::try_from(count).unwrap_or(0).to_le_bytes());
    for fact in facts.take(count) {
        let vote = fact.hard_state.vote.map_or(0, |vote| vote.0);
        for number in [
            fact.group.0,
            if fact.removed { REMOVED } else { fact.incarnation.0 },
            fact.hard_state.term.0,
            vote,
            fact.last.term.0,
            fact.last.index.0,
        ] {
            page.extend_from_slice(&number.to_le_bytes());
        }
    }
    page.extend_from_slice(&crc32c::crc32c(&page).to_le_bytes());
    medium.write(slot.offset(), &page)
}

/// Returns the newer valid watermark and the slot for the next one; `None` if neither is valid.
///
/// One invalid slot is expected after a power failure, which can tear the write in progress.
pub(crate) fn read_watermark(medium: &dyn StorageBackend) -> io::Result<Option<(Watermark, Slot)>> {
    let mut newest: Option<(Watermark, Slot)> = None;
    for slot in [Slot(0), Slot(1)] {
        let mut page = vec![0; SLOT_LEN];
        medium.read(slot.offset(), &mut page)?;
        let Some(watermark) = parse_watermark(&page) else {
            continue;
        };
        if newest.as_ref().is_none_or(|(newest, _)| watermark.commit > newest.commit) {
            newest = Some((watermark, slot.other()));
        }
    }
    Ok(newest)
}

fn parse_watermark(page: &[u8]) -> Option<Watermark> {
    let mut rest = Cursor(page);
    if rest.take() != Some(*SLOT_MAGIC) {
        return None;
    }
    let (commit, count) = (rest.u64()?, rest.u32()? as usize);
    if count > MAX_FACTS {
        return None;
    }
    let mut facts = Vec::with_capacity(count);
    for _ in 0..count {
        let (group, incarnation) = (GroupId(rest.u64()?), Incarnation(rest.u64()?));
        let fact = Fact {
            group,
            incarnation,
            hard_state: HardState { term: Term(rest.u64()?), vote: rest.vote()? },
            last: LogId::new(Term(rest.u64()?), Index(rest.u64()?)),
            removed: false,
        };
        facts.push(if incarnation.0 == REMOVED { Fact::removed(group) } else { fact });
    }
    let body = page.len().saturating_sub(rest.0.len());
    (rest.u32()? == crc32c::crc32c(page.get(..body)?)).then_some(Watermark { commit, facts })
}

/// Reads little-endian values from the start of a byte slice.
pub(crate) struct Cursor<'a>(pub(crate) &'a [u8]);

impl Cursor<'_> {
    pub(crate) fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*head)
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_le_bytes)
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }

    /// Reads a vote. 0 stands for none, because it is not a valid node id.
    pub(crate) fn vote(&mut self) -> Option<Option<NodeId>> {
        self.u64().map(|id| (id > 0).then_some(NodeId(id)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use redb::backends::InMemoryBackend;

    fn medium() -> InMemoryBackend {
        let medium = InMemoryBackend::new();
        medium.set_len(HEADER_LEN).unwrap();
        medium
    }

    fn fact(n: u64) -> Fact {
        Fact {
            group: GroupId(n),
            incarnation: Incarnation(2),
            hard_state: HardState { term: Term(n), vote: (n % 2 == 1).then_some(NodeId(n)) },
            last: LogId::new(Term(1), Index(n)),
            removed: false,
        }
    }

    #[test]
    fn watermark_round_trips_a_removed_group() {
        let medium = medium();
        let facts = vec![fact(1), Fact::removed(GroupId(2)), fact(3)];
        write_watermark(&medium, Slot(0), 1, facts.clone().into_iter()).unwrap();
        assert_eq!(read_watermark(&medium).unwrap(), Some((Watermark { commit: 1, facts }, Slot(1))));
    }

    #[test]
    fn identity_round_trips_and_detects_every_bit_flip() {
        let medium = medium();
        assert!(matches!(read_identity(&medium, "file"), Ok(IdentityPage::Blank)));
        let identity = Identity { cluster: 0xABCD << 100, node: NodeId(7) };
        let owner =
            Owner::new(Identity { cluster: 0xFE << 90, ..identity }).moved_to(3).moved_to(identity.cluster);
        assert_eq!((owner.identity, owner.former(), owner.formerly[1]), (identity, Some(3), 0xFE << 90));
        write_identity(&medium, owner).unwrap();
        assert!(matches!(read_identity(&medium, "file"), Ok(IdentityPage::Valid(found)) if found == owner));
        let mut page = [0; IDENTITY_LEN];
        medium.read(0, &mut page).unwrap();
        for bit in 0..page.len() * 8 {
            let mut flipped = page;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(
                !matches!(parse_identity(&flipped, "file"), Ok(IdentityPage::Valid(_) | IdentityPage::Blank)),
                "bit {bit}"
            );
        }
    }

    #[test]
    fn newest_intact_watermark_wins() {
        let medium = medium();
        assert_eq!(read_watermark(&medium).unwrap(), None);
        let facts = |n: u64| (0..n).map(fact).collect::<Vec<_>>();
        write_watermark(&medium, Slot(0), 1, facts(1).into_iter()).unwrap();
        assert_eq!(
            read_watermark(&medium).unwrap(),
            Some((Watermark { commit: 1, facts: facts(1) }, Slot(1)))
        );
        write_watermark(&medium, Slot(1), 2, facts(3).into_iter()).unwrap();
        assert_eq!(
            read_watermark(&medium).unwrap(),
            Some((Watermark { commit: 2, facts: facts(3) }, Slot(0)))
        );
        // Any damage to the newer watermark makes the older one count.
        let mut page = vec![0; 8 + 8 + 4 + 3 * FACT_LEN + 4];
        medium.read(SLOTS[1], &mut page).unwrap();
        for bit in 0..page.len() * 8 {
            page[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(parse_watermark(&page), None, "bit {bit}");
            page[bit / 8] ^= 1 << (bit % 8);
        }
        medium.write(SLOTS[1] + 100, &[0xFF]).unwrap();
        assert_eq!(
            read_watermark(&medium).unwrap(),
            Some((Watermark { commit: 1, facts: facts(1) }, Slot(1)))
        );
    }

    #[test]
    fn watermark_omits_groups_beyond_its_capacity() {
        let medium = medium();
        let facts: Vec<Fact> = (0..MAX_FACTS as u64 + 9).map(fact).collect();
        write_watermark(&medium, Slot(1), 5, facts.clone().into_iter()).unwrap();
        let (watermark, next) = read_watermark(&medium).unwrap().unwrap();
        assert_eq!((watermark.commit, next), (5, Slot(0)));
        assert_eq!(watermark.facts, facts[..MAX_FACTS]);
    }
}
