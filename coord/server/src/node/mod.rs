//! Runs one node as a process: its [`Settings`], its start, its listeners and its signals.

mod archive;
mod automatic;
mod certificates;
pub mod cluster_id;
#[cfg(feature = "dns")]
mod dns;
mod error;
mod listen;
mod manual;
mod protocols;
mod recording;
mod root;
mod run;
pub mod settings;
mod stop;
mod supervise;
mod systemd;
pub mod values;
mod warnings;

pub use error::Error;
use error::{Context, Result};
pub use listen::{Address, ListenUrl};
pub use run::{run, run_with};
pub use settings::{Extras, Settings};
pub use supervise::Event;
