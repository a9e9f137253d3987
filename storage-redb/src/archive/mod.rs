//! The archive format: a snapshot as one file, used both in a store's directory and for portable backups.
//!
//! An archive is written sequentially, without seeking, so it can be piped. Numbers are little-endian.
//!
//! | Part | Fields (bytes) |
//! | --- | --- |
//! | header | magic (16), version (4), header length (4), cluster (16), node (8), group (8), term (8), |
//! | | index (8), whether the data was announced (4), announced size (8), announced checksum (4), |
//! | | membership, CRC-32C of the header (4) |
//! | blocks | length (4), CRC-32C (4), up to 64 KiB of data; all but the last block are full |
//! | trailer | `0xFFFF_FFFF` (4), data size (8), CRC-32C of the data (4), CRC-32C of the trailer (4) |
//!
//! The checksums of blocks and of the trailer also cover the header's checksum, and a block's covers its
//! position. A block from another snapshot or position is therefore detected. A file without a trailer is
//! incomplete.

mod blocks;
mod format;
mod reader;
mod writer;

pub use format::ArchiveHeader;
pub use reader::ArchiveReader;
pub use writer::ArchiveWriter;

pub(crate) use blocks::Blocks;
pub(crate) use format::{Prefix, block_at};
pub(crate) use reader::{Body, check_name};
pub(crate) use writer::header_checksum;
