//! Where the members were last, in a file of the node's own.
//!
//! The state says it too. But a node that starts knows only what its last snapshot says, and the rest of the log not before it is in
//! touch with a majority: which it may not find without this, when members have come since whom its configuration doesn't name.

use std::{
    io,
    path::{Path, PathBuf},
};

use quorate_transport_quic::{ClusterId, PeerAddress};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;
use tracing::warn;

use crate::{input, pb::command::MemberRecord, server::Member};

/// The format of the file that this version reads and writes.
const FORMAT: u32 = 1;

/// The file, and what it held when it was opened.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Book {
    path: PathBuf,
    cluster: u64,
    members: Vec<Member>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    format: u32,
    cluster: String,
    #[serde(default, rename = "member")]
    members: Vec<Entry>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    id: u64,
    name: String,
    peer: Vec<String>,
    client: Vec<String>,
}

impl Book {
    /// Reads it, if it is there. One that can't be read, or is of another cluster, counts as empty: it only helps.
    #[must_use]
    pub fn open(path: &Path, cluster: u64) -> Self {
        let members = read(path, cluster).unwrap_or_else(|why| {
            warn!(file = %path.display(), why, "where the members were last is not known");
            Vec::new()
        });
        Self { path: path.to_owned(), cluster, members }
    }

    /// Who was in it.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Where each of them was.
    pub fn addresses(&self) -> impl Iterator<Item = (u64, PeerAddress)> + '_ {
        self.members.iter().filter_map(|member| Some((member.id, addresses(&member.peer_urls)?)))
    }

    /// Writes down where they are now: all of it, or nothing.
    pub(super) async fn save(&self, members: &[MemberRecord]) -> io::Result<()> {
        let entry = |member: &MemberRecord| {
            let MemberRecord { id, name, peer_urls, client_urls, .. } = member.clone();
            Entry { id, name, peer: peer_urls, client: client_urls }
        };
        let cluster = ClusterId(self.cluster).to_string();
        let file = File { format: FORMAT, cluster, members: members.iter().map(entry).collect() };
        let text = toml::to_string(&file).map_err(io::Error::other)?;
        let new = self.path.with_extension("new");
        let mut file = tokio::fs::File::create(&new).await?;
        file.write_all(b"# Written by the node, for itself: where the members were last.\n").await?;
        file.write_all(text.as_bytes()).await?;
        file.sync_all().await?;
        tokio::fs::rename(&new, &self.path).await
    }
}

fn read(path: &Path, cluster: u64) -> Result<Vec<Member>, String> {
    let text = match input::file::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error.to_string()),
    };
    let file: File = input::file::from_toml(&text)?;
    if file.format != FORMAT {
        return Err(format!("it is of format {}; this version knows {FORMAT}", file.format));
    }
    if !input::trim(&file.cluster).eq_ignore_ascii_case(&ClusterId(cluster).to_string()) {
        return Ok(Vec::new());
    }
    let member = |Entry { id, name, peer, client }| Member { id, name, peer_urls: peer, client_urls: client };
    Ok(file.members.into_iter().map(member).collect())
}

/// Where these URLs of a peer lead; those that lead nowhere are left out.
pub(super) fn addresses<'a>(urls: impl IntoIterator<Item = &'a String>) -> Option<PeerAddress> {
    let mut all: Vec<PeerAddress> = Vec::new();
    for url in urls {
        let url = input::url(url);
        let place = url.split_once("://").map_or(url.as_str(), |(_, place)| place);
        if let Ok(address) = place.parse()
            && !all.contains(&address)
        {
            all.push(address);
        }
    }
    match all.len() {
        0 | 1 => all.pop(),
        _ => Some(PeerAddress::Any(all)),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn what_is_written_is_read_by_the_same_cluster_and_anything_else_is_no_book() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("members.toml");
        let book = Book::open(&path, 7);
        assert_eq!(book.members(), []);
        let record = MemberRecord {
            id: 3,
            name: "c".into(),
            peer_urls: vec!["quic://c:1".into(), "quic://c:2".into()],
            client_urls: vec![],
            format: 2,
        };
        for _twice in 0..2 {
            book.save(std::slice::from_ref(&record)).await.unwrap();
        }
        let found = Book::open(&path, 7);
        let [member] = found.members() else { panic!("{found:?}") };
        assert_eq!((member.id, &member.name, &member.peer_urls), (3, &record.name, &record.peer_urls));
        assert_eq!(addresses(&member.peer_urls).unwrap().to_string(), "c:1 or c:2");
        assert_eq!(Book::open(&path, 8).members(), []);
        let text = fs::read_to_string(&path).unwrap();
        let edited = format!("\u{feff}{}", text.replace("quic://c:1", "QUIC://c:1/").replace('\n', "\r\n"));
        fs::write(&path, edited.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
        assert!(Book::open(&path, 7).addresses().eq(found.addresses()));
        fs::write(&path, text.replace("id = 3", "id =")).unwrap();
        assert_eq!(read(&path, 7).unwrap_err(), "line 6: `id` is empty: give it a value");
        for other in ["", "format = 1", &text.replace("format = 1", "format = 2")] {
            fs::write(&path, other).unwrap();
            assert_eq!(Book::open(&path, 7).members(), [], "{other}");
        }
    }

    #[test]
    fn urls_that_lead_nowhere_are_left_out() {
        let urls = |urls: &[&str]| addresses(&urls.iter().map(ToString::to_string).collect::<Vec<_>>());
        assert_eq!(urls(&["http://a:1", "quic://a:1", "nonsense"]).unwrap().to_string(), "a:1");
        assert_eq!(urls(&["nonsense"]), None);
    }
}
