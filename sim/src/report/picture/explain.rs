//! The text shown for each violated invariant: the rule, and where to look for the cause.

/// The explanation of one invariant.
#[derive(Clone, Copy, Debug, serde::Serialize)]
pub(crate) struct Explained {
    /// The invariant's id.
    pub(crate) id: &'static str,
    /// The rule that must hold.
    pub(crate) rule: &'static str,
    /// Advice for debugging a violation.
    pub(crate) look: &'static str,
}

const fn explained(id: &'static str, rule: &'static str, look: &'static str) -> Explained {
    Explained { id, rule, look }
}

/// Returns the explanation of the invariant `id`.
pub(crate) fn explain(id: &str) -> Explained {
    const UNKNOWN: Explained = explained(
        "?",
        "This check has no description. See its message.",
        "Step back one event at a time, and watch the node that the message names.",
    );
    EXPLAINED.iter().copied().find(|explained| explained.id == id).unwrap_or(UNKNOWN)
}

const OWN_MACHINE: &str = "The fault is in the state machine. The violation names the method and the entry.";

const EXPLAINED: &[Explained] = &[
    explained(
        "S1",
        "At most one leader is ever elected in a term (Election Safety).",
        "Search for the term's VoteReply messages. Two quorums share a node, so either that node voted for \
         both candidates or a vote was miscounted. Check its disk at each vote.",
    ),
    explained(
        "S2",
        "A node casts at most one vote per term, even across crashes.",
        "Compare the node's votes in that term with its durable writes. Was the first vote on disk before it \
         was sent?",
    ),
    explained(
        "S3",
        "A leader never overwrites or deletes entries in its log (Leader Append-Only).",
        "The step at the cursor truncates the log. Which message caused it, and why did a leader accept it?",
    ),
    explained(
        "S4",
        "Two logs that share an entry's index and term are identical up to that entry (Log Matching).",
        "Compare the append's prev with the receiver's entry at that index. Otherwise, two leaders wrote in \
         that term (S1).",
    ),
    explained(
        "S5",
        "Every committed entry is in the log or snapshot of every later leader (Leader Completeness).",
        "Check that leader's election. At least one of its voters had the entry. Did that voter still have \
         it when it voted?",
    ),
    explained(
        "S6",
        "A node commits and applies only what the cluster has committed (State Machine Safety).",
        "Compare the commit index in the last append or heartbeat with the index up to which the logs were \
         known to match.",
    ),
    explained(
        "S7",
        "Term, commit, applied and snapshot indexes never decrease, nor does a match index within a term. \
         Next is above match, and match agrees with the peer's disk.",
        "Check the message at the cursor. Is it stale, or does it acknowledge entries that a crash has lost?",
    ),
    explained(
        "S8",
        "A leader commits only an entry of its own term that is durable on a quorum, in both voter sets if \
         the membership is joint.",
        "Compare the commit index with each node's disk and the membership in effect. Replicas of an earlier \
         term's entry must not be counted (Figure 8 of the paper).",
    ),
    explained(
        "S9",
        "Each node is well-formed: log terms never decrease or exceed the current term, snapshot ≤ commit ≤ \
         last, and a leader has voted for itself and commits as soon as it can.",
        "Compare the node's state before and after the step at the cursor.",
    ),
    explained(
        "M1",
        "A log holds at most one uncommitted membership.",
        "Look for membership entries above the leader's commit index. Why was the second one accepted?",
    ),
    explained(
        "M2",
        "The quorums of consecutive memberships intersect.",
        "Compare the two memberships. A change of more than one voter needs a joint membership in between.",
    ),
    explained(
        "M3",
        "A node uses the latest membership in its log or snapshot, and reverts when that entry is truncated.",
        "Check the node's truncations and installed snapshots. Does its membership follow the log?",
    ),
    explained(
        "M4",
        "No leader changes the membership before it has committed an entry of its own term.",
        "Compare the leader's first entry in its term with its commit index when it appended the change.",
    ),
    explained(
        "M5",
        "Learners and removed nodes count towards no quorum, and cannot depose a healthy leader.",
        "Check which nodes requested and granted votes, and which membership each of them used.",
    ),
    explained(
        "P1",
        "A snapshot holds the state and the membership at its index.",
        "Check where the snapshot was taken. The membership at that index is not always the newest.",
    ),
    explained(
        "P2",
        "Installing a snapshot rolls nothing back, and keeps the entries that follow it.",
        "Compare the commit index, applied index and log before and after the installation.",
    ),
    explained(
        "P3",
        "The log is compacted only up to a durable snapshot.",
        "Check that the snapshot became durable before the log was compacted.",
    ),
    explained(
        "R1",
        "A linearizable read sees everything that was acknowledged before it began.",
        "Check who led when the read was confirmed. Did a quorum answer a heartbeat sent after the read \
         arrived?",
    ),
    explained(
        "R2",
        "No lease read is served after another leader has committed, as long as clock drift stays within its \
         bound.",
        "The gold line is the lease as its holder sees it. Another leader was elected during it. Compare the \
         nodes' clocks in the details, and look for a node that voted despite its promise. The drift profile \
         exceeds the bound on purpose, so it is expected to fail this way.",
    ),
    explained(
        "R3",
        "A read is served only after a quorum of voters, in both sets if the membership is joint, has \
         confirmed the leader since the read arrived.",
        "List the heartbeat replies and ReadIndex requests that the leader received. Which were sent after \
         the read arrived, and which of those came from voters?",
    ),
    explained(
        "R4",
        "A leader serves a read from its lease only while a quorum of voters has answered a heartbeat that \
         is recent enough.",
        "Find the newest heartbeat that a quorum answered. Since it was sent, has the lease run out, or has \
         the leader sent TimeoutNow, asked its followers to sleep or seen its clock go back?",
    ),
    explained(
        "R5",
        "With lease reads, a node casts no vote for an election timeout after a heartbeat, even if it \
         restarts, unless the leader hands over or lets it sleep.",
        "Find the node's last heartbeat, and look for a restart or an admin request between it and the vote.",
    ),
    explained(
        "X1",
        "A session's command is applied once, and a retry gets the same reply.",
        "Search for the command's token to find each time it was proposed and applied.",
    ),
    explained(
        "D1",
        "A message is sent only after the term, vote and entries that it depends on are durable.",
        "Compare the message sent at the cursor with the node's disk.",
    ),
    explained(
        "D2",
        "A node acknowledges and applies only entries that are durable on its disk.",
        "Dashed entries in the node's log are not durable. Which write is still pending?",
    ),
    explained(
        "D3",
        "A node recovers a state between its last synced write and its last issued write, without gaps.",
        "Check which writes survived the previous crash, and what the disk held.",
    ),
    explained("D4", "A node stops after its disk fails.", "Check what the node did after the failure."),
    explained(
        "T1",
        "Each request is resolved once and correctly: done, refused or unknown.",
        "Search for its token to see where it was submitted, how it was resolved, and whether it is in the \
         log.",
    ),
    explained(
        "B1",
        "Each queue and each buffer stays within its bound.",
        "What filled it: an unresponsive peer, a slow disk or a slow state machine?",
    ),
    explained(
        "liveness",
        "After the faults end, the cluster elects a leader, commits, answers requests and converges.",
        "Check the end of the run. If terms keep rising, which nodes request and refuse votes? If nothing \
         happens, what is each node waiting for?",
    ),
    explained(
        "fence",
        "Only a node that has lost durable state is refused or stopped for it.",
        "Compare the message at the cursor with what its receiver has acknowledged and knows to be committed.",
    ),
    explained(
        "L1",
        "No Raft message passes between a node that has lost state and a peer that saw that state.",
        "Follow the greetings between the two nodes in the trace, and when each stored its history.",
    ),
    explained(
        "L2",
        "A node stops for good at the greeting of a peer that saw state that it has lost.",
        "Compare the runs and checkpoints that the peer has seen with those of the disk that the node started on.",
    ),
    explained(
        "L3",
        "A node stops when its leader commits an entry that it has acknowledged and lost.",
        "Compare the commit index of the last heartbeat with the end of the log that the node started with.",
    ),
    explained(
        "contract",
        "The core and its driver follow their contract: the driver steps valid inputs, the core accepts them, \
         and a rejection changes nothing.",
        "Check the input and the actions of the step at the cursor.",
    ),
    explained(
        "refused",
        "A node may ignore a message from a correct node, but never rejects it as invalid.",
        "Check which node and incarnation sent the message at the cursor, and what the receiver knew.",
    ),
    explained(
        "quiescence",
        "An idle group sleeps only by agreement, and a node wakes for work, for a member's request, or when \
         it loses its leader or quorum.",
        "Compare the input at the cursor with the node's last heartbeats and reports of unreachable peers.",
    ),
    explained(
        "transfer",
        "Leadership is transferred only to a voter that has the whole log.",
        "Find the TimeoutNow message, and check its receiver's log and disk.",
    ),
    explained(
        "wire",
        "A message survives encoding and decoding unchanged.",
        "The violation shows the message before and after.",
    ),
    explained(
        "coverage",
        "A full-length run must have enough commits and leader changes to be meaningful.",
        "No node misbehaved. Was there a leader most of the time? Did commits stall?",
    ),
    explained(
        "spec",
        "The specification allows every step of every node.",
        "Check the step at the cursor. The violation names the condition that does not hold.",
    ),
    explained(
        "history",
        "The clients' history is linearizable.",
        "Search for the tokens of the requests in the violation. Check when each began and ended, and which \
         entries lie between.",
    ),
    explained(
        "user",
        "The user's checker accepts every reply.",
        "Check the step at the cursor, and what that node has just applied.",
    ),
    explained("determinism", "The same state and command always give the same reply and state.", OWN_MACHINE),
    explained("apply_unheard", "apply_unheard changes the state exactly as apply does.", OWN_MACHINE),
    explained(
        "snapshot",
        "Restoring a snapshot gives exactly the state at which it was frozen.",
        OWN_MACHINE,
    ),
    explained("tidy", "Cleanup finishes, and does not affect replies or hashes.", OWN_MACHINE),
    explained("flush", "A flush succeeds, and does not affect replies or hashes.", OWN_MACHINE),
    explained("applied", "applied names the last entry in the state machine's own storage.", OWN_MACHINE),
    explained("state_hash", "state_hash depends on the whole state and on nothing else.", OWN_MACHINE),
    explained("apply_error", "The state machine can apply every command of its workload.", OWN_MACHINE),
    explained("reply", "A reply can be decoded from its own bytes.", OWN_MACHINE),
    explained("replica", "Every node's state machine matches the reference.", OWN_MACHINE),
    explained(
        "panic",
        "Neither the core nor the state machine ever panics.",
        "The panic happened in the last step shown, or in the next one, which never finished.",
    ),
];
