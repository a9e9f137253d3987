//! Tells one build of an application from another (decision 67).

use std::{
    env::current_exe,
    fs::File,
    io::{self, Read as _},
    sync::LazyLock,
};

use tokio::task::spawn_blocking;

use super::{Random as _, random::SystemRandom};

/// Beyond this, an executable is mostly debug information.
const CHECKED_BYTES: u64 = 32 << 20;

/// Returns a checksum of the running executable. One that cannot be read counts as different from all others.
pub(crate) async fn checksum() -> u32 {
    static CHECKSUM: LazyLock<u32> = LazyLock::new(|| read().unwrap_or_else(|_| SystemRandom.next() as u32));
    spawn_blocking(|| *CHECKSUM).await.unwrap_or_else(|_| *CHECKSUM)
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
