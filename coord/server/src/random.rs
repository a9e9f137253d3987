//! Unpredictable bytes, for keys and ids.

use quorate_coord_api::support::system;
use ring::rand::{SecureRandom as _, SystemRandom};
use tonic::Status;

pub(crate) fn bytes<const N: usize>() -> Result<[u8; N], Status> {
    if system::is_simulated() {
        return Ok([(); N].map(|()| system::random() as u8));
    }
    let mut bytes = [0; N];
    let failed = |_| Status::internal("quorate: the system random number generator failed");
    SystemRandom::new().fill(&mut bytes).map_err(failed)?;
    Ok(bytes)
}
