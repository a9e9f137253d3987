//! Carries out the requests of `quorate cluster` that are about an application's state (decision 62).

use quorate_core::NodeId;

use super::shared::NodeShared;
use crate::{
    env::admin::Action,
    error::{Error, Result},
};

impl NodeShared {
    /// Returns what the action has produced.
    pub(super) async fn administer(&self, action: Action) -> Result<String> {
        let nothing = |()| String::new();
        match action {
            Action::SwitchVersion(()) => match self.switcher.switch_version().await {
                Ok(version) => Ok(version.to_string()),
                // The switch may have been proposed by then.
                Err(Error::Unavailable(why)) => Err(Error::Unknown(why)),
                Err(error) => Err(error),
            },
            Action::KeepState(id) => self.confirmer.keep_state(NodeId(id), false).await.map(nothing),
            Action::KeepStateForRollback(id) => {
                self.confirmer.keep_state(NodeId(id), true).await.map(nothing)
            }
            Action::ResetClock(()) => self.ticker.reset_clock().await.map(nothing),
            _ => Err(Error::Refused("unexpected request".into())),
        }
    }
}
