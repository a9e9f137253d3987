//! Keeps nodes that were restored separately from serving apart, once they have met (decision 42).
//!
//! An offline restore cannot ask anyone, so each restored node is the only voter of its own cluster. A *contender* is a
//! listed peer that may serve another such cluster. Until its first write, a restored node records its contenders, and
//! does not serve while it has one.

use super::{
    address::Address,
    presence::Presence,
    protocol::{Answer, Status, statuses},
    state::State,
};
use crate::error::Result;

/// Records what `answers` show. Returns why the node must not serve, if it has a contender.
pub(super) async fn update(presence: &Presence, answers: &[Answer]) -> Result<Option<String>> {
    let state = presence.state();
    let own = presence.lock().measured;
    // Only a restored single node without writes has contenders.
    let can_give_way = state.origin != 0 && own.members == 1 && !own.has_writes;

    let own_address = presence.settings.address();
    let is_contender = |peer: &&Address| {
        // An alias in the peer list can lead a node to itself.
        let answer =
            statuses(answers).find(|(address, status)| address == peer && status.address != own_address);
        let verdict = answer.and_then(|(_, status)| contends(&state, status));

        // A peer that is silent, or whose answer does not tell, remains what it was.
        can_give_way && verdict.unwrap_or_else(|| state.contenders.contains(&peer.to_string()))
    };
    let contenders: Vec<String> =
        presence.settings.others().filter(is_contender).map(ToString::to_string).collect();

    let why = contenders.first().map(|peer| {
        format!(
            "{peer} has data too, and may serve another cluster from the same backup. Start that peer and the other \
             members of its cluster, with empty directories if their data is not needed. If they are gone for good, \
             start this node with a peer list that omits them"
        )
    });

    presence.commit(|state| state.contenders = contenders).await?;
    Ok(why)
}

/// Returns whether a peer is a contender, or `None` if its answer does not tell.
fn contends(own: &State, peer: &Status) -> Option<bool> {
    // A peer with this node's cluster id and node id would instead run a copy of the restored directory.
    let is_former_member = peer.cluster == own.cluster && peer.stored_id != own.id;
    let is_empty = peer.token != 0;
    if is_empty || is_former_member {
        return Some(false);
    }

    match peer.standing {
        // A node reports that it has yielded only once that is durable.
        Some(standing) => Some(standing.origin == own.origin && !standing.has_yielded),
        // It has data, and may be about to serve alone.
        None if peer.is_opening && peer.cluster != 0 => Some(true),
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::{super::protocol::Standing, *};

    #[test]
    fn a_peer_contends_from_opening_its_store_until_it_has_yielded() {
        let own = State { cluster: 1, id: 1, origin: 5, ..State::default() };
        let stopping = Status { cluster: 2, stored_id: 1, ..Status::default() };
        let member = |origin, has_yielded| Status {
            id: 1,
            standing: Some(Standing { origin, has_yielded, ..Standing::default() }),
            ..stopping.clone()
        };
        for (peer, expected) in [
            (Status { is_opening: true, ..Status::default() }, None),
            (Status { token: 9, ..Status::default() }, Some(false)),
            (Status { is_opening: true, ..stopping.clone() }, Some(true)),
            (member(5, false), Some(true)),
            (Status { cluster: 1, ..member(5, false) }, Some(true)),
            (Status { cluster: 1, stored_id: 2, ..member(5, false) }, Some(false)),
            (member(5, true), Some(false)),
            (member(6, false), Some(false)),
            (stopping.clone(), None),
        ] {
            assert_eq!(contends(&own, &peer), expected, "{peer:?}");
        }
    }
}
