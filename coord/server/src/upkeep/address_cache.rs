//! The peer address cache: a local file with the members' last known addresses.
//!
//! The replicated state has the addresses too, but a restarted node knows only its last snapshot until it
//! reaches a majority. Without this file it might never reach one, if members have joined that its
//! configuration does not list.

use std::{
    io,
    path::{Path, PathBuf},
};

use quorate::{
    members::{Record, addresses},
    settings::replace_file,
};
use quorate_coord_api::support::input;
use quorate_transport_quic::{ClusterId, PeerAddress};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tracing::warn;

use crate::{Member, text_file};

/// The file format that this release reads and writes.
const FORMAT: u32 = 1;

/// The peer address cache: a file of last known member addresses, and its contents when it was opened.
#[doc(alias = "address cache")]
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
    /// Reads the file if it exists. It is only a cache, so a file that is unreadable or belongs to another
    /// cluster is treated as empty.
    #[must_use]
    pub fn open(path: &Path, cluster: u64) -> Self {
        let members = read(path, cluster).unwrap_or_else(|why| {
            warn!(file = %path.display(), why, "ignoring the unreadable peer address cache");
            Vec::new()
        });
        Self { path: path.to_owned(), cluster, members }
    }

    /// Returns the members that the file listed when it was opened.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns the id and peer address of each of those members.
    pub fn addresses(&self) -> impl Iterator<Item = (u64, PeerAddress)> + '_ {
        self.members.iter().filter_map(|member| Some((member.id, addresses(&member.peer_urls)?)))
    }

    /// Atomically replaces the file.
    pub(super) async fn save(&self, members: &[Record]) -> io::Result<()> {
        let entry = |member: &Record| {
            let Record { id, name, peer_urls, client_urls, .. } = member.clone();
            Entry { id, name, peer: peer_urls, client: client_urls }
        };
        let cluster = ClusterId(self.cluster).to_string();
        let file = File { format: FORMAT, cluster, members: members.iter().map(entry).collect() };
        let text = toml::to_string(&file).map_err(io::Error::other)?;
        let text = format!("# Written by the node, for itself: where the members were last.\n{text}");

        let path = self.path.clone();
        spawn_blocking(move || replace_file(&path, text.as_bytes())).await?
    }
}

fn read(path: &Path, cluster: u64) -> Result<Vec<Member>, String> {
    let text = match text_file::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error.to_string()),
    };
    let file: File = text_file::from_toml(&text)?;
    if file.format != FORMAT {
        return Err(format!("unsupported format {}: this release supports {FORMAT}", file.format));
    }
    if !input::trim(&file.cluster).eq_ignore_ascii_case(&ClusterId(cluster).to_string()) {
        return Ok(Vec::new());
    }
    let member = |Entry { id, name, peer, client }| Member { id, name, peer_urls: peer, client_urls: client };
    Ok(file.members.into_iter().map(member).collect())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn the_cache_round_trips_and_ignores_foreign_or_invalid_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("members.toml");
        let book = Book::open(&path, 7);
        assert_eq!(book.members(), []);
        let record = Record {
            id: 3,
            name: "c".into(),
            peer_urls: vec!["quic://c:1".into(), "quic://c:2".into()],
            client_urls: vec![],
            ..Record::default()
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
}
