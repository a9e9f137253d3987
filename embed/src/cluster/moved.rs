//! The rules for a directory that runs at a new address (decision 42).
//!
//! It cannot tell whether it was moved or copied. So it contacts only the peers that it lists, and asks them whether
//! its id still answers at the former address.

use quorate_core::NodeId;

use super::{
    Settings, Waiting,
    address::Address,
    presence::Presence,
    protocol::{Answer, statuses},
    state::State,
};
use crate::{
    error::{Result, Stopped},
    members::Record,
};

/// Returns whether the cluster last knew this directory at another address. Without a record of that, a node that
/// lists peers assumes so.
pub(super) fn has_moved(settings: &Settings, state: &State) -> bool {
    let Some(own) = settings.advertise.as_ref().filter(|_| state.id != 0) else { return false };
    match state.member(state.id).filter(|record| !record.peer_urls.is_empty()) {
        Some(record) => !own.belongs_to(record),
        None => settings.others().next().is_some(),
    }
}

pub(super) fn may_contact(
    settings: &Settings,
    state: &State,
    has_moved: bool,
    id: u64,
    address: &Address,
) -> bool {
    let is_avoided = || state.avoided.iter().any(|member| member.id == id && address.belongs_to(member));
    // The member that this node has replaced stays in its list until it has caught up.
    let is_replaced = id != state.id && settings.advertise.as_ref() == Some(address);
    !is_replaced && (settings.peers.contains(address) || !(has_moved || is_avoided()))
}

/// Stores the current member list. Until the list has this node's new address, the unlisted members in it become
/// [avoided](State::avoided). If this is no copy, they learn the new address and connect to it.
pub(super) fn remember(settings: &Settings, state: &mut State, had_moved: bool, members: Vec<Record>) {
    let unlisted = state.others().filter(|member| had_moved && !is_listed(settings, member));
    let unlisted: Vec<Record> = unlisted
        .map(|it| Record { id: it.id, peer_urls: it.peer_urls.clone(), ..Record::default() })
        .collect();
    for member in unlisted {
        if !state.avoided.contains(&member) {
            state.avoided.push(member);
        }
    }
    state.avoided.retain(|avoided| members.iter().any(|member| member.id == avoided.id));
    state.remember(members);
    state.is_copy &= has_moved(settings, state);
}

/// Returns the reason to stop if a peer has found this node's id at another address.
pub(super) fn found_original(state: &State, answers: &[Answer]) -> Option<Stopped> {
    // Of two directories with one id that have never run, neither is the original. They are rivals.
    let has_run = state.member(state.id).is_some_and(|own| !own.peer_urls.is_empty());
    let (_, status) =
        statuses(answers).find(|(_, it)| !it.holder.is_empty() && (has_run || it.stored_id != state.id))?;
    Some(Stopped::Copy { node: NodeId(state.id), original: status.holder.replace(char::is_control, " ") })
}

/// Refuses a known copy that still lists a member of the original cluster. A supervisor would otherwise restart it
/// until the original happens to be down.
pub(super) fn refuse_known_copy(settings: &Settings, state: &State) -> Result<()> {
    let original = state.member(state.id).and_then(|record| Address::all_of(record).next());
    let lists_original = state.members.iter().any(|member| is_listed(settings, member));
    match original.filter(|_| state.is_copy && has_moved(settings, state) && lists_original) {
        Some(original) => {
            Err(Stopped::Copy { node: NodeId(state.id), original: original.to_string() }.into())
        }
        None => Ok(()),
    }
}

/// Returns once a node that has moved may use its id.
pub(super) async fn until_vacated(presence: &Presence) -> Result<()> {
    let mut waiting = Waiting::begin(&presence.settings);
    // A store that has just been restored is a single node, which probes its peers anyway.
    let is_restored = presence.state().origin != 0 && presence.state().members.is_empty();
    while presence.lock().has_moved && !is_restored {
        let (state, answers) = (presence.state(), presence.probe(presence.contacts()).await);
        if let Some(copy) = found_original(&state, &answers) {
            presence.commit(|state| state.is_copy = true).await?;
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
    // Members at new addresses may be copies too, which know nothing of the original.
    let is_witness = |address: &Address| state.others().any(|member| address.belongs_to(member));
    if statuses(answers).any(|(address, status)| is_witness(address) && status.cluster == state.cluster) {
        return None;
    }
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
    use super::{super::protocol::Status, *};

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
