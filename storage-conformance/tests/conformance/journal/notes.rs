//! The metadata and the commit hints, in a file that is replaced whole.

use std::{collections::BTreeMap, io};

use bytes::{Buf as _, BufMut as _};
use quorate_core::{GroupId, Index};
use quorate_storage_conformance::Disk;

const NOTES: &str = "notes";
const NEW: &str = "notes.new";

#[derive(Clone, Default, PartialEq, Debug)]
pub(crate) struct Notes {
    pub(crate) hints: BTreeMap<GroupId, Index>,
    pub(crate) metadata: Vec<u8>,
}

impl Notes {
    pub(crate) fn load(disk: &Disk) -> io::Result<Self> {
        let file = match disk.open(NOTES) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            file => file?,
        };
        let mut bytes = vec![0; file.len()? as usize];
        file.read_at(0, &mut bytes)?;

        let mut rest = &bytes[..];
        let hints = (0..rest.get_u64()).map(|_| (GroupId(rest.get_u64()), Index(rest.get_u64()))).collect();
        Ok(Self { hints, metadata: rest.to_vec() })
    }

    pub(crate) fn save(&self, disk: &Disk) -> io::Result<()> {
        let mut bytes = Vec::new();
        bytes.put_u64(self.hints.len() as u64);
        for (group, index) in &self.hints {
            bytes.put_u64(group.0);
            bytes.put_u64(index.0);
        }
        bytes.put_slice(&self.metadata);

        let file = disk.create(NEW)?;
        file.write_at(0, &bytes)?;
        file.sync()?;
        disk.rename(NEW, NOTES)?;
        disk.sync()
    }
}
