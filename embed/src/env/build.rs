//! Tells one build of an application from another (decision 67).

use std::{
    env::current_exe,
    fs::File,
    io::{self, Read as _},
    sync::LazyLock,
};

use tokio::task::spawn_blocking;

/// Beyond this, an executable is mostly debug information.
const CHECKED_BYTES: u64 = 32 << 20;

/// Returns a checksum of the running executable, or 0 if that cannot be read.
pub(crate) async fn checksum() -> u32 {
    static CHECKSUM: LazyLock<u32> = LazyLock::new(|| read().unwrap_or(0));
    spawn_blocking(|| *CHECKSUM).await.unwrap_or(0)
}

fn read() -> io::Result<u32> {
    // On Linux, this is the running file even if a deployment has replaced it.
    let file = File::open("/proc/self/exe").or_else(|_| File::open(current_exe()?))?;
    let length = file.metadata()?.len();
    let seed = crc32c::crc32c(&length.to_le_bytes());

    let mut writer = crc32c::Crc32cWriter::new_with_seed(io::sink(), seed);
    io::copy(&mut file.take(CHECKED_BYTES), &mut writer)?;
    Ok(writer.crc32c())
}
