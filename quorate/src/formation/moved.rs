//! The rules for a directory that runs at a new address (decision 42).
//!
//! The node cannot tell whether its directory was moved or copied. If it was copied, the original may still run under
//! the same id. So the node contacts only the peers that it lists, and asks them whether its id still answers at the
//! former address.

use quorate_core::NodeId;

use super::{
    Settings, Waiting,
    address::Address,
    local_node::LocalNode,
    protocol::{Answer, Status, statuses},
    state::State,
};
use crate::{
    error::{Result, Stopped},
    members::Record,
};

/// Returns whether the cluster last knew this directory at another address. Without a record of that, a node that
/// lists peers assumes so.
pub(super) fn has_moved(settings: &Settings, state: &State) -> bool {
    let Some(own_address) = &settings.advertise else { return false };
    if state.id == 0 {
        return false;
    }

    match state.member(state.id) {
        Some(record) if !record.peer_urls.is_empty() => !own_address.belongs_to(record),
        _ => settings.others().next().is_some(),
    }
}

/// Returns whether this node may look for member `id` at `address`.
pub(super) fn may_contact(
    settings: &Settings,
    state: &State,
    has_moved: bool,
    id: u64,
    address: &Address,
) -> bool {
    // The member that this node has replaced had the same address, and stays in its list until it has caught up.
    let is_predecessor = id != state.id && settings.advertise.as_ref() == Some(address);
    if is_predecessor {
        return false;
    }

    if settings.peers.contains(address) {
        return true;
    }

    // If this directory is a copy, an unlisted address that it has inherited leads to the original cluster.
    let is_avoided = state.avoided.iter().any(|member| member.id == id && address.belongs_to(member));
    !has_moved && !is_avoided
}

/// Stores the current member list. Until the list has this node's new address, the unlisted members in it become
/// [avoided](State::avoided). After a real move, they learn the new address from the log and connect to it.
pub(super) fn remember(settings: &Settings, state: &mut State, had_moved: bool, members: Vec<Record>) {
    if had_moved {
        let unlisted: Vec<Record> = state
            .others()
            .filter(|member| !is_listed(settings, member))
            .map(|member| Record { id: member.id, peer_urls: member.peer_urls.clone(), ..Record::default() })
            .collect();
        for member in unlisted {
            if !state.avoided.contains(&member) {
                state.avoided.push(member);
            }
        }
    }

    state.avoided.retain(|avoided| members.iter().any(|member| member.id == avoided.id));
    state.remember(members);

    // A directory that its cluster knows at this address no longer counts as a copy.
    state.is_copy &= has_moved(settings, state);
}

/// Returns the reason to stop if a peer has found this node's id at another address.
pub(super) fn found_original(state: &State, answers: &[Answer]) -> Option<Stopped> {
    let has_run = state.member(state.id).is_some_and(|own| !own.peer_urls.is_empty());
    let reports_original = |status: &Status| {
        // Of two directories with one id that have never run, neither is the original. They are two clusters.
        let is_twin = !has_run && status.stored_id == state.id;
        !status.holder.is_empty() && !is_twin
    };

    let (_, status) = statuses(answers).find(|(_, status)| reports_original(status))?;
    let original = status.holder.replace(char::is_control, " ");
    Some(Stopped::Copy { node: NodeId(state.id), original })
}

/// Refuses a known copy that still lists a member of the original cluster. A supervisor would otherwise restart it
/// until the original happens to be down.
pub(super) fn refuse_known_copy(settings: &Settings, state: &State) -> Result<()> {
    let is_known_copy = state.is_copy && has_moved(settings, state);
    let lists_original_cluster = state.members.iter().any(|member| is_listed(settings, member));
    if !is_known_copy || !lists_original_cluster {
        return Ok(());
    }

    let former_address = state.member(state.id).and_then(|record| Address::all_of(record).next());
    let Some(original) = former_address else { return Ok(()) };
    Err(Stopped::Copy { node: NodeId(state.id), original: original.to_string() }.into())
}

/// Returns once a node that has moved may use its id. Fails if that id still runs at the former address.
pub(super) async fn until_vacated(local: &LocalNode) -> Result<()> {
    let mut waiting = Waiting::begin(&local.settings);

    // A store that has just been restored is a single node, which probes its peers anyway, while it is pending.
    let is_restored = local.state().origin != 0 && local.state().members.is_empty();
    while local.lock().has_moved && !is_restored {
        let state = local.state();
        let answers = local.probe(local.contacts()).await;

        if let Some(copy) = found_original(&state, &answers) {
            local.commit(|state| state.is_copy = true).await?;
            return Err(copy.into());
        }

        let Some(why) = doubt(&state, &answers) else { break };
        waiting.because(&format!("its address has changed, and {why}")).await;
    }
    Ok(())
}

/// Returns why the answers do not yet show that this node's id is free.
fn doubt(state: &State, answers: &[Answer]) -> Option<String> {
    let id = state.id;
    if let Some((peer, _)) = statuses(answers).find(|(_, status)| status.is_caller_connected) {
        return Some(format!("{peer} is still connected to node {id} at the former one"));
    }

    // A witness is a member that has kept its address. Members at new addresses may be copies too, which know nothing
    // of the original.
    let is_witness = |address: &Address| state.others().any(|member| address.belongs_to(member));
    let witness_has_answered =
        statuses(answers).any(|(address, status)| is_witness(address) && status.cluster == state.cluster);
    if witness_has_answered {
        return None;
    }

    // If no witness is silent either, as when all addresses have changed, there is nobody to wait for.
    let (silent, _) = answers.iter().find(|(address, status)| is_witness(address) && status.is_err())?;
    Some(format!(
        "{silent} has yet to confirm that node {id} no longer runs at the former one. Start that peer, or correct \
         the peer list"
    ))
}

fn is_listed(settings: &Settings, member: &Record) -> bool {
    settings.others().any(|peer| peer.belongs_to(member))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(addresses: &[&str]) -> Vec<Record> {
        let record =
            |(id, url): (u64, &&str)| Record { id, peer_urls: vec![url.to_string()], ..Record::default() };
        (1..).zip(addresses).map(record).collect()
    }

    fn copy_of_node_1() -> State {
        State { cluster: 7, id: 1, members: members(&["a:1", "b:1", "c:1"]), ..State::default() }
    }

    #[test]
    fn a_copy_never_contacts_the_members_that_it_inherited() {
        let (settings, mut state) = (Settings::for_test("x:1", "x:1,y:1"), copy_of_node_1());
        let allows = |state: &State, id, address| {
            may_contact(&settings, state, has_moved(&settings, state), id, &Address::parse(address).unwrap())
        };
        assert!(allows(&state, 2, "y:1") && !allows(&state, 2, "b:1") && !allows(&state, 4, "d:1"));
        // The log of another copy reveals a member that this one never knew.
        remember(&settings, &mut state, true, members(&["a:1", "y:1", "c:1", "d:1"]));
        remember(&settings, &mut state, true, members(&["x:1", "y:1", "c:1", "d:1"]));
        remember(&settings, &mut state, false, members(&["x:1", "y:1", "z:1", "d:1", "w:1"]));
        assert!(allows(&state, 3, "z:1") && allows(&state, 5, "w:1"));
        assert!(!allows(&state, 2, "b:1") && !allows(&state, 3, "c:1") && !allows(&state, 4, "d:1"));
    }

    #[test]
    fn a_node_does_not_dial_its_predecessor_at_its_own_address() {
        let (settings, state) = (Settings::for_test("a:1", "a:1,b:1"), State { id: 4, ..copy_of_node_1() });
        let allows =
            |id, address| may_contact(&settings, &state, false, id, &Address::parse(address).unwrap());
        assert!(!allows(1, "a:1") && allows(2, "b:1"));
    }

    #[test]
    fn a_listed_member_that_has_not_moved_must_answer() {
        let member = |id| Ok(Status { cluster: 7, id, ..Status::default() });
        let waits = |answers: Vec<(&str, Result<Status, String>)>| {
            let answers = answers.into_iter().map(|(at, status)| (Address::parse(at).unwrap(), status));
            doubt(&copy_of_node_1(), &answers.collect::<Vec<_>>()).is_some()
        };
        let silent = || Err("no response".to_owned());
        assert!(waits(vec![("y:1", member(2)), ("c:1", silent())]));
        assert!(waits(vec![("b:1", member(2).map(|it| Status { is_caller_connected: true, ..it }))]));
        assert!(!waits(vec![("b:1", member(2)), ("c:1", silent())]));
        assert!(!waits(vec![("a:1", silent()), ("y:1", silent()), ("z:1", silent())]));
    }
}
