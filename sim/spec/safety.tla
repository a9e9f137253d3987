------------------------------- MODULE safety -------------------------------
(***************************************************************************)
(* The five safety properties of the paper's Figure 3, as invariants of    *)
(* quorate.tla.  Four variables record what has ever been true.            *)
(***************************************************************************)
EXTENDS quorate

VARIABLES
    elected,   \* <<term, node>> for each leader.
    led,       \* <<term, id>> for each entry that a term's leader has had.
    decided,   \* The ids that a leader has committed in their own term.
    learned    \* The ids that any node has taken to be committed.

Leaders == {i \in Server : role[i] = "leader"}
\* The ids of the entries up to n that a log still shows.
Ids(l, n) == {<<TermAt(l, k), k>> : k \in Max(l.base, 1)..Min(n, Last(l))}

Elected == {<<term[i], i>> : i \in Leaders}
Led == UNION {{<<term[i], e>> : e \in Ids(log[i], Last(log[i]))} : i \in Leaders}
Decided == UNION {{e \in Ids(log[i], commit[i]) : e[1] = term[i]} : i \in Leaders}
Learned == UNION {Ids(log[i], commit[i]) : i \in Server}

Record ==
    /\ elected' = elected \cup Elected' /\ led' = led \cup Led'
    /\ decided' = decided \cup Decided' /\ learned' = learned \cup Learned'

RecordedSpec ==
    /\ Init /\ elected = {} /\ led = {} /\ decided = {} /\ learned = {}
    /\ [][Next /\ Record]_<<vars, elected, led, decided, learned>>

----------------------------------------------------------------------------
\* At most one leader is elected in a term.
ElectionSafety == \A a \in elected : \A b \in elected : a[1] = b[1] => a = b

\* A leader never overwrites or deletes entries in its log.
LeaderAppendOnly == \A i \in Leaders : \A x \in led : x[1] = term[i] => Has(log[i], x[2])

\* Two logs that have an entry with the same index and term agree up to it.
LogMatching ==
    \A i \in Server : \A j \in Server :
        LET a == log[i]  b == log[j]
        IN  \A k \in (Max(a.base, b.base) + 1)..Min(Last(a), Last(b)) :
                TermAt(a, k) = TermAt(b, k) => TermAt(a, k - 1) = TermAt(b, k - 1)

\* An entry that is committed in a term is in the log of every later leader.
LeaderCompleteness == \A i \in Leaders : \A e \in decided : e[1] < term[i] => Has(log[i], e)

\* No two nodes ever commit, and so apply, different entries at one index.
StateMachineSafety ==
    /\ \A a \in learned : \A b \in learned : a[2] = b[2] => a = b
    /\ \A i \in Server : commit[i] <= Last(log[i])

----------------------------------------------------------------------------
(* For random walks: a message that i might try to send to j, given three  *)
(* numbers.  It may well be untrue, and then no Send action must allow it. *)

Draft(type, i, j, a, b, c) ==
    LET l == log[i]
        At(k) == l.base + (k % (Len(l.terms) + 1))
        IdAt(k) == <<TermAt(l, At(k)), At(k)>>
        head == [type |-> type, from |-> i, to |-> j, term |-> term[i]]
        first == At(a)
        last == Last(l) - (b % (Last(l) - first + 1))
    IN  CASE type = "PreVote" -> head @@ [id |-> round[i], last |-> LastId(l)]
          [] type = "PreVoteReply" -> head @@ [id |-> round[j], granted |-> a % 2 = 0]
          [] type = "Vote" -> head @@ [last |-> LastId(l), commit |-> IdAt(a)]
          [] type = "VoteReply" -> head @@ [granted |-> b % 8 < 7, commit |-> IdAt(a)]
          [] type = "Append" -> head @@
                [prev |-> IdAt(a), commit |-> IF c = 0 THEN commit[i] ELSE c % (Last(l) + 1),
                 terms |-> SubSeq(l.terms, first - l.base + 1, last - l.base),
                 members |-> {x \in l.members : x.at > first /\ x.at <= last}]
          [] type = "Appended" -> head @@ [upTo |-> IF a = 0 THEN agreed[i] ELSE a % (Last(l) + 1)]
          [] type = "Commit" -> head @@ [commit |-> IF a = 0 THEN Min(commit[i], match[i][j]) ELSE a % (Last(l) + 1)]
          [] type = "Snapshot" ->
                LET k == IF a = 0 THEN Max(commit[i], l.base) - l.base ELSE a
                IN  head @@ [last |-> IdAt(k), who |-> Latest({x \in l.members : x.at <= At(k)}).who]
          [] OTHER -> head
=============================================================================
