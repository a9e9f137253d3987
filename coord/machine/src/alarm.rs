//! Alarms, which stay active until they are disarmed, and the commands they block.

use quorate_coord_api::pb::{
    command::AlarmsState,
    etcdserverpb::{
        AlarmMember, AlarmRequest, AlarmResponse, AlarmType, RequestOp, TxnRequest,
        alarm_request::AlarmAction, request_op::Request,
    },
};

use super::{command::Command, error::KvError, read::header};

/// Maximum number of active alarms.
const MAX: usize = 1024;

/// Active alarms, sorted by type and member.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Alarms(Vec<AlarmMember>);

impl Alarms {
    pub(super) const fn new() -> Self {
        Self(Vec::new())
    }

    pub(super) fn raised(&self) -> &[AlarmMember] {
        &self.0
    }

    /// Activates, deactivates or lists alarms. The response contains the alarms that the request matched.
    pub(super) fn change(&mut self, request: &AlarmRequest, revision: i64) -> Result<AlarmResponse, KvError> {
        let of = AlarmMember { member_id: request.member_id, alarm: request.alarm };
        let at = self.0.binary_search_by_key(&place(&of), place);
        let alarms = match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Get) => self.of(request.alarm()),
            Ok(AlarmAction::Activate) => {
                if AlarmType::try_from(of.alarm).map_or(true, |alarm| alarm == AlarmType::None) {
                    return Err(KvError::BadCommand(format!("there is no alarm {} to be raised", of.alarm)));
                }
                if let Err(at) = at {
                    if self.0.len() >= MAX {
                        return Err(KvError::BadCommand("there are too many alarms".into()));
                    }
                    self.0.insert(at, of);
                }
                vec![of]
            }
            Ok(AlarmAction::Deactivate) => at.map(|at| self.0.remove(at)).into_iter().collect(),
            Err(_) => return Err(KvError::BadCommand("no such thing can be done about an alarm".into())),
        };
        Ok(AlarmResponse { header: Some(header(revision)), alarms })
    }

    /// Returns the alarms of this type, or all of them for `None`.
    pub(super) fn of(&self, alarm: AlarmType) -> Vec<AlarmMember> {
        let wanted = |raised: &&AlarmMember| alarm == AlarmType::None || raised.alarm() == alarm;
        self.0.iter().filter(wanted).copied().collect()
    }

    /// Checks whether the active alarms allow `command`. NOSPACE, or a full disk, blocks commands that use more
    /// space. CORRUPT also blocks deletes, compactions and lease revocations.
    pub(super) fn admit(&self, command: &Command, is_disk_full: bool) -> Result<(), KvError> {
        let no_space = is_disk_full || self.is_raised(AlarmType::Nospace);
        let corrupt = self.is_raised(AlarmType::Corrupt);
        if !no_space && !corrupt {
            return Ok(());
        }
        let takes_space = match command {
            Command::Put(_) | Command::LeaseGrant(_) => true,
            Command::Txn(txn) => puts(txn),
            Command::DeleteRange(_) | Command::Compact(_) | Command::LeaseRevoke(_) => false,
            // Internal commands and those needed for repair are always allowed. So are renewals, which bypass
            // the log in etcd.
            Command::Recovered(_)
            | Command::Tick(_)
            | Command::LeaseRenew(_)
            | Command::Alarm(_)
            | Command::Members(_)
            | Command::Auth(_) => return Ok(()),
            // Its transaction on keys is checked when it runs.
            Command::Messaging(_) => return Ok(()),
        };
        match (corrupt, takes_space) {
            (true, _) => Err(KvError::Corrupt),
            (false, true) => Err(KvError::NoSpace),
            (false, false) => Ok(()),
        }
    }

    pub(super) fn is_raised(&self, alarm: AlarmType) -> bool {
        self.0.iter().any(|raised| raised.alarm() == alarm)
    }

    pub(super) fn to_state(&self) -> AlarmsState {
        AlarmsState { alarms: self.0.clone() }
    }

    /// Restores from a snapshot. Returns `None` if the state is invalid.
    pub(super) fn of_state(AlarmsState { alarms }: &AlarmsState) -> Option<Self> {
        let known = |raised: &AlarmMember| {
            AlarmType::try_from(raised.alarm).is_ok_and(|alarm| alarm != AlarmType::None)
        };
        let good = alarms.len() <= MAX
            && alarms.iter().all(known)
            && alarms.is_sorted_by(|a, b| place(a) < place(b));
        good.then(|| Self(alarms.clone()))
    }
}

const fn place(alarm: &AlarmMember) -> (i32, u64) {
    (alarm.alarm, alarm.member_id)
}

/// Returns whether either branch contains a put. As in etcd, it does not matter which branch would run.
fn puts(txn: &TxnRequest) -> bool {
    let puts = |op: &RequestOp| match &op.request {
        Some(Request::RequestPut(_)) => true,
        Some(Request::RequestTxn(nested)) => puts(nested),
        Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => false,
    };
    txn.success.iter().chain(&txn.failure).any(puts)
}
