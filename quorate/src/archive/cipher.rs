//! [`Cipher`]: encrypts an archive's objects.

use bytes::Bytes;

/// A list of keys, each with an id that reveals nothing about it. Not a stable interface.
pub trait Cipher: Send + Sync + 'static {
    /// Returns the ids. There is at least one.
    fn keys(&self) -> &[u32];

    /// Joins `pieces`, and encrypts them with the first key.
    ///
    /// # Errors
    /// If the system has no random numbers.
    fn encrypt(&self, pieces: &[Bytes]) -> Result<Vec<u8>, String>;

    /// Decrypts an object with the key at this `position`.
    ///
    /// # Errors
    /// If any byte of it has changed.
    fn decrypt(&self, position: usize, object: &[u8]) -> Result<Vec<u8>, String>;
}
