//! Short event labels for the diagram. Its search relies on this notation: `T5` for a term, `n3` for a node,
//! `t45` for a token and `12@T5` for an entry.

use std::fmt::Write as _;

use quorate_core::{
    Action, Apply, Body, Done, Event, Few, Input, Loaded, Membership, Message, NodeId, Outcome, Proposal,
    Rebase, Run, Token, Tokens, Write,
};

use crate::cluster::op::Kind;

/// Labels are truncated to this many bytes, to keep the page small.
const LONGEST: usize = 600;

/// Returns the name of a message's kind.
pub(crate) fn kind(message: &Message) -> String {
    format!("{:?}", Kind::of(&message.body))
}

/// Describes a message's fields other than its kind and term.
pub(crate) fn message(message: &Message) -> String {
    let yes = |granted: bool| if granted { "granted" } else { "refused" };
    cut(match &message.body {
        Body::PreVote { id, last } => format!("last {last}, request {}", id.number),
        Body::PreVoteReply { id, granted } => format!("{}, request {}", yes(*granted), id.number),
        Body::Vote { last, commit, transfer } => {
            format!("last {last}, commit {commit}{}", if *transfer { ", for a transfer" } else { "" })
        }
        Body::VoteReply { granted, commit } => format!("{}, commit {commit}", yes(*granted)),
        Body::Append { prev, commit, entries } => {
            format!("prev {prev}, commit {commit}, {}", runs(entries))
        }
        Body::Appended { up_to } => format!("up to {up_to}"),
        Body::Conflict { prev, hint } => format!("mismatch at prev {prev}, hint {hint}"),
        Body::Heartbeat { commit, round, quiesce } => {
            format!("round {round}, commit {commit}{}", if *quiesce { ", quiesce" } else { "" })
        }
        Body::HeartbeatReply { round, asleep } => {
            format!("round {round}{}", if *asleep { ", quiesced" } else { "" })
        }
        Body::Commit { commit } => format!("{commit}"),
        Body::ReadIndex { id } => format!("request {}", id.number),
        Body::ReadIndexReply { id, index } => match index {
            Some(index) => format!("{index}, request {}", id.number),
            None => format!("not the leader, request {}", id.number),
        },
        Body::TimeoutNow => String::new(),
        Body::InstallSnapshot { snapshot } => {
            format!("at {}, {}", snapshot.last, membership(&snapshot.membership))
        }
    })
}

/// Describes entries by index and term, and lists their memberships.
pub(crate) fn runs(entries: &Few<Run>) -> String {
    if entries.is_empty() {
        return "no entries".to_owned();
    }
    let mut text = String::from("entries");
    for run in entries {
        let (first, last) = (run.first(), run.last());
        let _infallible = if first == last {
            write!(text, " {first}@T{}", run.term())
        } else {
            write!(text, " {first}..{last}@T{}", run.term())
        };
        if run.has_membership() {
            for (index, found) in run.memberships() {
                let _infallible = write!(text, " ({index}: {})", membership(&found));
            }
        }
    }
    text
}

/// Describes a membership.
pub(crate) fn membership(membership: &Membership) -> String {
    let list = |ids: &[NodeId]| ids.iter().map(|id| format!("n{id}")).collect::<Vec<_>>().join(" ");
    let mut text = format!("voters {}", list(membership.voters()));
    let others = [
        ("joint with", membership.outgoing()),
        ("learners", membership.learners()),
        ("joining", membership.joining()),
    ];
    for (name, ids) in others.into_iter().filter(|(_, ids)| !ids.is_empty()) {
        let _infallible = write!(text, ", {name} {}", list(ids));
    }
    if membership.is_held() {
        text.push_str(", held");
    }
    text
}

/// Returns an input's category, which selects its marker, and its label.
pub(crate) fn input(input: &Input) -> (&'static str, String) {
    match input {
        Input::Tick => ("tick", "tick".to_owned()),
        Input::Receive { from, message: received } => {
            let (kind, said) = (kind(received), message(received));
            ("receive", format!("{kind} T{} from n{from}: {said}", received.term))
        }
        Input::Propose(Proposal { first_token, batch, term }) => {
            let tokens = tokens(first_token.0, batch.count());
            let only = term.map_or_else(String::new, |term| format!(", only in T{term}"));
            ("request", format!("propose {tokens}{only}"))
        }
        Input::Read { token: Token(token), kind } => ("request", format!("read t{token}, {kind:?}")),
        Input::CancelRead { token: Token(token) } => ("request", format!("cancel read t{token}")),
        Input::ChangeMembership { token: Token(token), change } => (
            "request",
            cut(format!("change the membership t{token}: {:?}, {:?}", change.ops, change.transition)),
        ),
        Input::TransferLeadership { token: Token(token), to } => {
            let to = to.map_or_else(|| "anyone".to_owned(), |to| format!("n{to}"));
            ("request", format!("transfer leadership t{token} to {to}"))
        }
        Input::AbortTransfer => ("request", "abort the transfer".to_owned()),
        Input::StepDown => ("request", "step down".to_owned()),
        Input::Campaign => ("request", "campaign".to_owned()),
        Input::ForgetLeader => ("request", "forget the leader".to_owned()),
        Input::Compact { snapshot, keep } => {
            ("snapshot", format!("compact: snapshot at {snapshot}, keep {keep}"))
        }
        Input::SnapshotSent { arrived, .. } => {
            ("snapshot", format!("a snapshot {}", if *arrived { "has arrived" } else { "failed to arrive" }))
        }
        Input::Unreachable { peer } => ("fault", format!("n{peer} is unreachable")),
        Input::Reachable { peer } => ("fault", format!("n{peer} is reachable again")),
        Input::Persisted(receipt) => ("persisted", format!("durable up to write w{}", receipt.seq())),
        Input::Loaded { result: Loaded::Entries(entries), .. } => {
            ("loaded", format!("loaded {}", runs(entries)))
        }
        Input::Loaded { result: Loaded::Compacted, .. } => ("loaded", "loaded: compacted".to_owned()),
        Input::Applied { up_to } => ("applied", format!("applied up to {up_to}")),
        Input::StorageFailed => ("fault", "the store has failed".to_owned()),
    }
}

/// Describes an action, except for messages, which are drawn, and events, which [`headline`] describes.
pub(crate) fn action(action: &Action) -> Option<String> {
    let text = match action {
        Action::Send { .. } | Action::Event(_) => return None,
        Action::Write(write) => format!("write {}", self::write(write)),
        Action::Apply(apply) => applying(apply),
        Action::Restore(snapshot) => format!("restore the snapshot at {}", snapshot.last),
        Action::SendSnapshot(send) => format!("send n{} a snapshot", send.to),
        Action::Load(load) => format!("load {}..{}", load.first, load.last),
        Action::Resolve { tokens: Tokens { first, count }, outcome } => {
            format!("{}: {}", tokens(first.0, *count), self::outcome(outcome))
        }
    };
    Some(cut(text))
}

/// Describes an event action, for the step's label.
pub(crate) fn headline(action: &Action) -> Option<String> {
    let Action::Event(event) = action else { return None };
    Some(match event {
        Event::Role { term, role } => format!("{role:?} of T{term}"),
        Event::Leader { term, leader: Some(leader) } => format!("n{leader} leads T{term}"),
        Event::Leader { term, leader: None } => format!("no known leader in T{term}"),
        Event::Truncated { from, last } => format!("truncates {from}, up to {last}"),
        Event::Membership { index, membership: new } => format!("membership at {index}: {}", membership(new)),
        Event::Compacted { base } => format!("compacts up to {base}"),
        Event::Installed { last } => format!("installs the snapshot at {last}"),
        Event::Peer { id, mode } => format!("sends to n{id}: {mode:?}"),
        Event::Transfer { to: Some(to) } => format!("transfers leadership to n{to}"),
        Event::Transfer { to: None } => "leadership transfer ends".to_owned(),
        Event::Asleep => "quiesces".to_owned(),
        Event::Awake => "wakes".to_owned(),
        Event::Stopped => "stopped".to_owned(),
    })
}

/// Describes a write.
pub(crate) fn write(write: &Write) -> String {
    let mut text = format!("w{}:", write.seq());
    if let Some(state) = write.hard_state {
        let vote = state.vote.map_or_else(|| "no vote".to_owned(), |vote| format!("vote n{vote}"));
        let _infallible = write!(text, " T{}, {vote};", state.term);
    }
    match write.rebase.as_deref() {
        None => {}
        Some(Rebase::Compact(at)) => {
            let _infallible = write!(text, " compact up to {};", at.last);
        }
        Some(Rebase::Install(at)) => {
            let _infallible = write!(text, " install the snapshot at {};", at.last);
        }
    }
    if let Some(from) = write.truncate {
        let _infallible = write!(text, " truncate from {from};");
    }
    if !write.entries.is_empty() {
        let _infallible = write!(text, " append {}", runs(&write.entries));
    }
    cut(text)
}

/// Calls `end` with the first token, count and outcome of the requests that an action resolves.
pub(crate) fn ends(action: &Action, mut end: impl FnMut(u64, u64, String)) {
    match action {
        Action::Apply(apply) => {
            for Done { first, tokens: Tokens { first: token, count } } in &apply.done {
                end(token.0, *count, format!("done at {first}"));
            }
        }
        Action::Resolve { tokens: Tokens { first, count }, outcome: how } => {
            end(first.0, *count, outcome(how));
        }
        Action::Send { .. }
        | Action::Write(_)
        | Action::Restore(_)
        | Action::SendSnapshot(_)
        | Action::Load(_)
        | Action::Event(_) => {}
    }
}

fn applying(apply: &Apply) -> String {
    let mut text = format!("apply {}", runs(&apply.entries));
    for Done { first, tokens: Tokens { first: token, count } } in &apply.done {
        let _infallible = write!(text, "; {} done at {first}", tokens(token.0, *count));
    }
    text
}

fn outcome(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Read { index } => format!("read at {index}"),
        Outcome::Changed { index } => format!("changed at {index}"),
        Outcome::Transferred { to } => format!("transferred to n{to}"),
        Outcome::Refused { leader: Some(leader) } => format!("refused, ask n{leader}"),
        Outcome::Refused { leader: None } => "refused".to_owned(),
        Outcome::Unknown => "unknown".to_owned(),
    }
}

fn tokens(first: u64, count: u64) -> String {
    if count == 1 { format!("t{first}") } else { format!("t{first}..t{}", first.saturating_add(count - 1)) }
}

fn cut(mut text: String) -> String {
    if text.len() > LONGEST {
        let end = (0..=LONGEST).rev().find(|at| text.is_char_boundary(*at)).unwrap_or(0);
        text.truncate(end);
        text.push('…');
    }
    text
}
