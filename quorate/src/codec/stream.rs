//! Reads and writes snapshots through `std::io`.

use std::io::{self, BufWriter, Read, Write};

use quorate_core::{Sink, Source, StateError};

/// The size of the buffer between a state and its snapshot.
pub(crate) const BUFFER_BYTES: usize = 64 * 1024;

/// Lets `write` fill `out` without holding all the bytes in memory.
pub(crate) fn stream(
    out: &mut dyn Sink,
    write: impl FnOnce(&mut BufWriter<&mut Stream<&mut dyn Sink>>) -> Result<(), StateError>,
) -> Result<(), StateError> {
    let mut stream = Stream::new(out);
    let mut buffered = BufWriter::with_capacity(BUFFER_BYTES, &mut stream);

    let written = write(&mut buffered);
    let flushed = buffered.flush();
    drop(buffered);

    // The sink's own error comes first, because it is the cause of the others.
    stream.finish()?;
    written?;
    Ok(flushed?)
}

/// Adapts a [`Sink`] or [`Source`] to `std::io`. It keeps the first error, so that a storage failure is not
/// reported as a problem with the application's types.
pub(crate) struct Stream<T> {
    inner: T,
    error: Option<StateError>,
}

impl<T> Stream<T> {
    pub(crate) const fn new(inner: T) -> Self {
        Self { inner, error: None }
    }

    fn call(&mut self, call: impl FnOnce(&mut T) -> Result<usize, StateError>) -> io::Result<usize> {
        if self.error.is_some() {
            return Err(io::ErrorKind::Other.into());
        }

        match call(&mut self.inner) {
            Ok(len) => Ok(len),
            Err(error) => {
                self.error = Some(error);
                Err(io::ErrorKind::Other.into())
            }
        }
    }

    pub(crate) fn finish(self) -> Result<(), StateError> {
        self.error.map_or(Ok(()), Err)
    }
}

impl<S: Source + ?Sized> Read for Stream<&mut S> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.call(|source| Source::read(&mut **source, out))
    }
}

impl<S: Sink + ?Sized> Write for Stream<&mut S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.call(|sink| sink.put(bytes).map(|()| bytes.len()))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
