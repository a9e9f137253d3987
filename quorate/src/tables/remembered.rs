//! Keeps the idempotency keys as rows, so that a checkpoint writes only the new ones (decision 60).
//!
//! A row of [`BY_KEY`] holds the command's hash and the expiry, as 8 little-endian bytes each, and the reply. The rows of
//! [`BY_EXPIRY`] are empty, and their keys are the expiry as 8 big-endian bytes and the key.

use bytes::Buf as _;
use quorate_core::StateError;

use super::{Tx, key, row, scan::RawScan};
use crate::{
    app::Damaged,
    once::{KeyId, KeyStore, Remembered},
};

/// It is not UTF-8, so no table of the application starts with it.
const MARK: u8 = 0xfc;

const BY_KEY: [u8; 4] = [MARK, b'k', 0, 0];
const BY_EXPIRY: [u8; 4] = [MARK, b'e', 0, 0];

/// Returns whether a stored key, or the name of a table, belongs to this module.
pub(super) fn is_own(key: &[u8]) -> bool {
    key.first() == Some(&MARK)
}

fn key_row(key: &KeyId) -> Vec<u8> {
    [&BY_KEY[..], key].concat()
}

fn expiry_row(expiry: u64, key: &KeyId) -> Vec<u8> {
    [&BY_EXPIRY[..], &expiry.to_be_bytes(), key].concat()
}

fn damaged() -> Damaged {
    Damaged("the row of an idempotency key is malformed".into())
}

impl Tx {
    /// Runs writes that belong to no command. A full disk refuses the command instead.
    fn write_keys(
        &mut self,
        write: impl FnOnce(&mut Self) -> Result<(), StateError>,
    ) -> Result<(), StateError> {
        self.rules.refuses_growth = false;
        self.run(write)?
    }

    /// Returns the first `limit` keys that have expired at `now`, and when the next one does.
    fn expired(&self, now: u64, limit: usize) -> Result<(Vec<(u64, KeyId)>, u64), StateError> {
        let mut rows = RawScan::of_prefix(self, BY_EXPIRY.to_vec());
        let mut expired = Vec::new();

        while let Some((stored, _)) = rows.next()? {
            let (_, rest) = key::split(stored);
            let (expiry, key) = rest.split_first_chunk().ok_or_else(damaged)?;
            let expiry = u64::from_be_bytes(*expiry);

            if expiry > now || expired.len() == limit {
                return Ok((expired, expiry));
            }
            expired.push((expiry, key.try_into().map_err(|_| damaged())?));
        }
        Ok((expired, u64::MAX))
    }
}

impl KeyStore for Tx {
    fn count(&self) -> u64 {
        self.summary.len(&BY_KEY)
    }

    fn get(&self, key: &KeyId) -> Result<Option<Remembered>, StateError> {
        let Some(row) = self.row(&key_row(key))? else { return Ok(None) };

        let mut rest = row::encoded_value(&row);
        let command_hash = rest.try_get_u64_le().map_err(|_| damaged())?;
        let expiry = rest.try_get_u64_le().map_err(|_| damaged())?;
        Ok(Some(Remembered { command_hash, expiry, reply: rest.into() }))
    }

    fn set_adding(&mut self, is_adding: bool) {
        self.rules.adds_key = is_adding;
    }

    fn insert(&mut self, key: KeyId, remembered: Remembered) -> Result<(), StateError> {
        let Remembered { command_hash, expiry, reply } = &remembered;
        let value = [&command_hash.to_le_bytes()[..], &expiry.to_le_bytes(), reply].concat();
        self.first_expiry = self.first_expiry.min(*expiry);

        self.write_keys(|tx| {
            let by_key = (key_row(&key), &value[..]);
            let by_expiry = (expiry_row(*expiry, &key), &[][..]);
            for (stored, value) in [by_key, by_expiry] {
                let row = row::new(&stored, remembered.hash(&key), value);
                tx.change_row(stored.into(), None, Some(row), row::encoded_len);
            }
            Ok(())
        })
    }

    fn remove(&mut self, key: &KeyId, expiry: u64) -> Result<(), StateError> {
        self.write_keys(|tx| {
            tx.write(key_row(key).into(), None)?;
            tx.write(expiry_row(expiry, key).into(), None)
        })
    }

    fn remove_expired(&mut self, now: u64, limit: usize) -> Result<(), StateError> {
        if now < self.first_expiry {
            return Ok(());
        }

        self.write_keys(|tx| {
            let (expired, next_expiry) = tx.expired(now, limit)?;
            for (_, key) in &expired {
                tx.write(key_row(key).into(), None)?;
            }

            // As one range, so that the next scan need not pass each removed row.
            if let Some((expiry, key)) = expired.last() {
                let end = [expiry_row(*expiry, key), vec![0]].concat();
                tx.remove_rows((BY_EXPIRY.to_vec(), end), row::encoded_len)?;
            }

            tx.first_expiry = next_expiry;
            Ok(())
        })
    }
}
