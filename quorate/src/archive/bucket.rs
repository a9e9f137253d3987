//! [`Bucket`]: the place where an archive's objects are stored.

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use quorate_runtime_tokio::BoxFuture;

/// Stores objects under names such as `a/b/c`. Not a stable interface.
///
/// Each call must fail by itself once it makes no progress, and not before.
pub trait Bucket: Send + Sync + 'static {
    /// Returns its location, for messages.
    fn location(&self) -> String;

    /// Returns its absolute path, if it is a directory.
    fn directory(&self) -> Option<&Path> {
        None
    }

    /// Returns a handle for another runtime, unless this one will do. It must not depend on the runtime of this one, whose
    /// only thread may be waiting for it.
    fn detached(&self) -> Option<Arc<dyn Bucket>> {
        None
    }

    /// Creates a top-level `folder`, or with an empty name only the root, if that is possible and necessary.
    fn prepare(&self, _folder: &str) -> BoxFuture<Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    /// Stores a whole object in a prepared folder, or nothing. After an error it may still appear.
    ///
    /// Data may be moving unseen in buffers, so the time that a silence may last doubles with each of `doublings`.
    fn put(&self, name: &str, contents: Bytes, doublings: u32) -> BoxFuture<Result<(), String>>;

    /// Returns an object, or `None` if it does not exist.
    fn get(&self, name: &str) -> BoxFuture<Result<Option<Bytes>, String>>;

    /// Returns the names of the top-level folders.
    fn folders(&self) -> BoxFuture<Result<Vec<String>, String>>;

    /// Returns the objects below `folder` whose names sort after `after`, in any order.
    fn list(&self, folder: &str, after: &str, extent: Extent) -> BoxFuture<Result<Vec<Listed>, String>>;

    /// Deletes these objects, if they exist.
    fn delete(&self, names: Vec<String>) -> BoxFuture<Result<(), String>>;

    /// Returns whether objects should be small, and no thread may be used, because a run must be reproducible.
    fn is_simulated(&self) -> bool {
        false
    }
}

/// How much of a folder is listed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Extent {
    /// The first objects by name, about as many as one request returns. It is empty only if there are none.
    Page,
    /// All of them.
    All,
}

/// An object in a listing.
#[derive(Clone, Debug)]
pub struct Listed {
    /// Its whole name.
    pub name: String,
    /// Its size.
    pub bytes: u64,
}
