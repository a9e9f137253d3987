//! Generates small files in etcd's formats: databases with tiny pages, and log segments.

use prost::Message;
use quorate_coord::pb::{
    authpb::{Permission, Role, User},
    etcdserverpb::{LeaseGrantRequest, PutRequest},
    mvccpb::KeyValue,
};

pub(crate) const PAGE: usize = 128;

type Pair = (Vec<u8>, Vec<u8>);

/// Returns valid databases of increasing size, then valid log segments.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    (0..8).map(database).chain((1..4).map(segment)).collect()
}

/// Returns a database with this many changes. It has a branch, overflow pages, inline buckets, a key whose
/// lease is missing, an unfinished compaction, a bumped revision, and permissions that need normalizing.
pub(crate) fn database(changes: i64) -> Vec<u8> {
    let revision = |main: i64| [&main.to_be_bytes()[..], b"_", &[0; 8]].concat();
    let change = |main: i64| {
        let key = vec![b'a' + (main % 3) as u8].into();
        if main == 5 {
            return (
                [revision(main), b"t".into()].concat(),
                KeyValue { key, ..Default::default() }.encode_to_vec(),
            );
        }
        let (value, lease) = (vec![b'v'; 10 * main as usize].into(), main % 3);
        let kv = KeyValue { key, value, lease, create_revision: main, mod_revision: main, version: 1 };
        (revision(main), kv.encode_to_vec())
    };
    let keys: Vec<Pair> = (2..2 + changes).map(change).chain([(revision(20), vec![])]).collect();
    let mut file = vec![0; 2 * PAGE];
    let child = |pairs: &[Pair]| (pairs[0].0.clone(), append(&mut file, page(2, pairs)).to_le_bytes().into());
    let children: Vec<Pair> = keys.chunks(2).map(child).collect();
    let keys = append(&mut file, page(1, &children));

    let pair = |key: &str, value: &[u8]| (key.as_bytes().to_vec(), value.to_vec());
    let inline = |pairs: &[Pair]| [vec![0; 16], page(2, pairs)].concat();
    let permission = |perm_type, key: &'static str, range_end: &'static str| Permission {
        perm_type,
        key: key.into(),
        range_end: range_end.into(),
    };
    let key_permission =
        vec![permission(0, "a", ""), permission(1, "a", ""), permission(0, "", "b"), permission(2, "b", "a")];
    let role = Role { name: "r".into(), key_permission }.encode_to_vec();
    let roles = ["gone", "r", "root"].map(String::from).into();
    let user = User { name: "root".into(), password: "hash".into(), roles, options: None }.encode_to_vec();
    let auth = [pair("authEnabled", &[(changes % 2) as u8]), pair("authRevision", &5_u64.to_be_bytes())];
    let meta =
        [pair("consistent_index", &9_u64.to_be_bytes()), pair("scheduledCompactRev", &revision(changes))];
    let buckets = [
        pair("auth", &inline(&auth)),
        pair("authRoles", &inline(&[pair("r", &role)])),
        pair("authUsers", &inline(&[pair("root", &user)])),
        pair("key", &[keys.to_le_bytes(), [0; 8]].concat()),
        pair("lease", &inline(&[pair("1", &[8, 1, 16, 60])])),
        pair("meta", &inline(&meta)),
    ];
    let root = append(&mut file, page(2, &buckets));

    for id in 0..2 {
        let fields = [2 << 32 | 0xed0c_daed, PAGE as u64, root, 0, u64::MAX, (file.len() / PAGE) as u64, id];
        let fields = fields.map(u64::to_le_bytes).concat();
        let fnv = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        let checksum = fields.iter().fold(0xcbf2_9ce4_8422_2325, fnv);
        let meta = [&id.to_le_bytes()[..], &4_u64.to_le_bytes(), &fields, &checksum.to_le_bytes()].concat();
        file[id as usize * PAGE..][..meta.len()].copy_from_slice(&meta);
    }
    file
}

/// Encodes a leaf (kind 2), or a branch (kind 1) whose values are page ids.
fn page(kind: u16, pairs: &[Pair]) -> Vec<u8> {
    let mut page = [&[0; 8][..], &kind.to_le_bytes(), &(pairs.len() as u16).to_le_bytes(), &[0; 4]].concat();
    let mut data: Vec<u8> = Vec::new();
    for (index, (key, value)) in pairs.iter().enumerate() {
        let fields = [16 * (pairs.len() - index) + data.len(), key.len(), value.len()];
        let [offset, key_len, value_len] = fields.map(|field| (field as u32).to_le_bytes());
        data.extend(key);
        if kind == 2 {
            page.extend([[0; 4], offset, key_len, value_len].concat());
            data.extend(value);
        } else {
            page.extend([&offset[..], &key_len, value].concat());
        }
    }
    [page, data].concat()
}

/// Appends a page and returns its id.
fn append(file: &mut Vec<u8>, mut page: Vec<u8>) -> u64 {
    let (id, count) = ((file.len() / PAGE) as u64, page.len().div_ceil(PAGE));
    page.resize(count * PAGE, 0);
    page[..8].copy_from_slice(&id.to_le_bytes());
    page[12..16].copy_from_slice(&(count as u32 - 1).to_le_bytes());
    file.extend(page);
    id
}

/// Returns a log segment with this many entries.
fn segment(entries: u8) -> Vec<u8> {
    let field = |tag: u8, bytes: &[u8]| [&[tag << 3 | 2, bytes.len() as u8], bytes].concat();
    let put = PutRequest { key: "a".into(), lease: 1, ..PutRequest::default() };
    let grant = LeaseGrantRequest { id: 1, ttl: 5 };
    let requests = [field(8, &grant.encode_to_vec()), field(4, &put.encode_to_vec())];
    let entry = |index: u8| (2, [vec![3 << 3, index], field(4, &requests[usize::from(index % 2)])].concat());
    let (mut file, mut crc) = (Vec::new(), 0);
    for (kind, data) in [(4, vec![]), (5, vec![8, 0])].into_iter().chain((1..=entries).map(entry)) {
        crc = crc32c::crc32c_append(crc, &data);
        let mut record = vec![8, kind, 16];
        prost::encoding::encode_varint(crc.into(), &mut record);
        record.extend(field(3, &data));
        let (len, padding) = (record.len() as u64, (8 - record.len() as u64 % 8) % 8);
        file.extend((len | if padding > 0 { (0x80 | padding) << 56 } else { 0 }).to_le_bytes());
        record.resize((len + padding) as usize, 0);
        file.extend(record);
    }
    file
}
