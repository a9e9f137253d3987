//! Checks the specification itself: takes random steps that it allows, and evaluates the paper's five safety properties.
//!
//! tla-eval evaluates expressions, but finds no successor states. Every action is a conjunction of conditions and of
//! equations `x' = e`, so the walk draws an action's arguments, checks the conditions and evaluates the equations.

use std::collections::{BTreeMap, BTreeSet};

use tla_eval::{Evaluator, Spec, State, Value};
use tla_syntax::{Expr, Module, token::Op};

use self::When::{Always, Gets, Leaderless, Role};
use super::{
    checker::{QUORATE, VARIABLES, merge},
    node::Node,
    value::{int, pair, record},
};
use crate::{
    engine::world::id_of,
    rng::{Purpose, Rng},
};

const SAFETY: &str = include_str!("../../spec/safety.tla");

/// The actions' parameters become variables, so that a part of an action can be evaluated alone.
const ARGUMENTS: &str = "VARIABLES i, m, n, C, id, type, j, a, b, c
Drafted == Draft(type, i, j, a, b, c)
Current == InForce(log[i])
Length == Last(log[i])
IsIssued == Image(i) = (IF queue[i] = <<>> THEN disk[i] ELSE queue[i][Len(queue[i])])";

const PROPERTIES: [&str; 5] =
    ["ElectionSafety", "LeaderAppendOnly", "LogMatching", "LeaderCompleteness", "StateMachineSafety"];
const HISTORY: [&str; 4] = ["elected", "led", "decided", "learned"];

/// Nodes 1 to 3 found the cluster, and node 4 may join.
const FOUNDERS: usize = 3;
const SERVERS: usize = 4;

/// A walk has this many phases. In each, some nodes are cut off, and some actions of the others are rare or frequent.
const PHASES: usize = 16;
const TURNS_PER_PHASE: usize = 24;

/// Short logs make conflicts likely.
const MAX_LOG: i64 = 6;

/// How many undelivered messages wait for a node. Older ones are lost, or arrive much later.
const MAX_WAITING: usize = 6;

/// When an action is worth trying. Its own conditions decide whether it is taken.
#[derive(Clone, Copy)]
enum When {
    Always,
    Role(&'static str),
    /// No node of this phase leads or has a message waiting; and now and then at any other time.
    Leaderless,
    /// The node has received a message of one of these types.
    Gets(&'static [&'static str]),
}

const APPEND: When = Gets(&["Append"]);
const CANDIDATE: When = Role("candidate");
const LEADER: When = Role("leader");

/// A node's turn tries the actions in this order. Each has a chance, and that many attempts with random arguments.
const ACTIONS: &[(&str, When, f64, u32)] = &[
    ("UpdateTerm", Gets(&["Vote", "VoteReply", "Append", "Appended", "Commit", "Snapshot", "Other"]), 0.9, 1),
    ("TakeOver", Gets(&["TimeoutNow"]), 0.5, 1),
    ("StepDown", Always, 0.005, 1),
    ("Grant", Gets(&["Vote"]), 1.0, 1),
    ("LearnCommit", Gets(&["Vote", "VoteReply"]), 0.5, 1),
    ("CountPreVote", Gets(&["PreVoteReply"]), 1.0, 1),
    ("CountVote", Gets(&["VoteReply"]), 1.0, 1),
    ("Truncate", APPEND, 0.9, 5),
    ("AppendEntry", APPEND, 0.95, 3),
    ("Accept", APPEND, 0.95, 1),
    ("FollowCommit", Gets(&["Commit"]), 1.0, 1),
    ("InstallSnapshot", Gets(&["Snapshot"]), 1.0, 1),
    ("AcceptSnapshot", Gets(&["Snapshot"]), 1.0, 1),
    ("CountAck", Gets(&["Appended"]), 1.0, 1),
    ("Apply", Always, 0.2, 1),
    ("Restart", Always, 0.02, 2),
    ("Ask", Always, 0.003, 1),
    ("Timeout", Leaderless, 0.3, 1),
    ("Issue", Always, 0.95, 1),
    ("Persist", Always, 0.9, 2),
    ("Compact", Always, 0.03, 1),
    ("CountOwnVote", CANDIDATE, 1.0, 1),
    ("BecomeLeader", CANDIDATE, 1.0, 1),
    ("AdvanceCommit", LEADER, 0.9, 2),
    ("Reconfigure", LEADER, 0.25, 1),
    ("ClientRequest", LEADER, 0.12, 1),
    ("SendPreVote", Role("precandidate"), 0.3, 1),
    ("SendPreVoteReply", Gets(&["PreVote"]), 1.0, 1),
    ("SendVote", CANDIDATE, 0.9, 4),
    ("SendVoteReply", Gets(&["Vote"]), 1.0, 2),
    ("SendAppend", LEADER, 0.9, 2),
    ("SendAppended", Gets(&["Append", "Snapshot"]), 1.0, 1),
    ("SendCommit", LEADER, 0.3, 1),
    ("SendSnapshot", LEADER, 0.15, 1),
    ("SendTimeoutNow", LEADER, 0.01, 1),
    ("SendOther", Always, 0.005, 1),
];

/// An action, taken apart.
#[derive(Default)]
struct Action {
    conditions: Vec<Expr>,
    equations: Vec<(String, Expr)>,
}

impl Action {
    fn of(module: &Module, name: &str) -> Self {
        let mut action = Self::default();
        action.add(module, &module.definition(name).unwrap().body, &|expr| expr.clone());
        action
    }

    /// Adds a conjunct. `in_scope` wraps a part of it in the `LET`s that surround it.
    fn add(&mut self, module: &Module, expr: &Expr, in_scope: &dyn Fn(&Expr) -> Expr) {
        match expr {
            Expr::Binary(Op::And, left, right) => {
                self.add(module, left, in_scope);
                self.add(module, right, in_scope);
            }
            Expr::Let { defs, instances, body } => self.add(module, body, &|part| {
                let body = Box::new(part.clone());
                in_scope(&Expr::Let { defs: defs.clone(), instances: instances.clone(), body })
            }),
            Expr::Unary(Op::Unchanged, _) => {}
            Expr::Binary(Op::Eq, left, right) if matches!(**left, Expr::Prime(_)) => {
                let Expr::Prime(variable) = &**left else { unreachable!() };
                self.equations.push((name_of(variable).to_owned(), in_scope(right)));
            }
            // An action such as `Sent(m)` is used with the names of its own parameters.
            Expr::Apply(name, _) if is_action(module, name) => {
                self.add(module, &module.definition(name_of(name)).unwrap().body, in_scope);
            }
            _ => self.conditions.push(in_scope(expr)),
        }
    }
}

fn name_of(expr: &Expr) -> &str {
    let Expr::Ident(name) = expr else { panic!("{expr:?} is not a name") };
    name
}

fn is_action(module: &Module, name: &Expr) -> bool {
    module.definition(name_of(name)).is_some_and(|def| def.body.mentions_next_state())
}

/// A specification that is ready for walks.
struct Model {
    spec: Spec,
    actions: Vec<Action>,
    record: Action,
}

/// A property that does not hold, and the steps that led there.
#[derive(Debug)]
struct Counterexample {
    property: &'static str,
    steps: Vec<String>,
}

impl Model {
    fn new(quorate: &str) -> Self {
        let text = merge(quorate, SAFETY).replace("\nRecord ==", &format!("\n{ARGUMENTS}\nRecord =="));
        let module = tla_syntax::parse_module(&text).unwrap();
        Self {
            spec: Spec::parse(&text).unwrap(),
            actions: ACTIONS.iter().map(|(name, ..)| Action::of(&module, name)).collect(),
            record: Action::of(&module, "Record"),
        }
    }

    /// Returns how often each action was taken.
    fn walk(&self, seed: u64) -> Result<BTreeMap<&'static str, u64>, Counterexample> {
        let constants = super::checker::constants(SERVERS, false, &founding());
        let mut walk = Walk {
            model: self,
            evaluator: Evaluator::new(&self.spec, constants).unwrap(),
            rng: Rng::new(seed, Purpose::Plan),
            state: State::new(),
            sent: BTreeSet::new(),
            inboxes: BTreeMap::new(),
            waiting: BTreeMap::new(),
            active: Vec::new(),
            steps: Vec::new(),
            taken: BTreeMap::new(),
        };

        walk.begin();
        for _ in 0..PHASES {
            let habits = walk.draw_habits();
            for _ in 0..TURNS_PER_PHASE {
                let (node, chances) = &habits[walk.rng.index(habits.len())];
                walk.turn(*node, chances)?;
            }
        }
        Ok(walk.taken)
    }
}

fn field(record: &Value, name: &str) -> Value {
    record.apply(&Value::string(name)).unwrap()
}

fn founding() -> quorate_core::Membership {
    quorate_core::Membership::of_voters((0..FOUNDERS).map(id_of))
}

struct Walk<'a> {
    model: &'a Model,
    evaluator: Evaluator<'a>,
    rng: Rng,
    /// Its `msgs` has only the message of the current step, which is faster and makes no difference to any action.
    state: State,
    sent: BTreeSet<Value>,
    /// The messages for each node: all of them, and those that were not delivered yet.
    inboxes: BTreeMap<u64, Vec<Value>>,
    waiting: BTreeMap<u64, Vec<Value>>,
    /// The nodes that take part in this phase.
    active: Vec<u64>,
    steps: Vec<String>,
    taken: BTreeMap<&'static str, u64>,
}

impl Walk<'_> {
    /// Draws initial states until one satisfies `Init`. A node sometimes has any membership at all.
    fn begin(&mut self) {
        loop {
            let nodes: Vec<_> = (0..SERVERS)
                .map(|slot| {
                    let any = (0..SERVERS).filter(|_| self.rng.chance(0.5)).map(id_of).collect::<Vec<_>>();
                    let any = quorate_core::Membership::of_voters(any);
                    Node::new(slot as u64 + 1, SERVERS, if self.rng.chance(0.3) { any } else { founding() })
                })
                .collect();

            for variable in VARIABLES.into_iter().filter(|variable| *variable != "msgs") {
                let parts = nodes.iter().map(|node| (int(node.id), node.part(variable).1));
                self.set(variable, Value::function(parts.collect()));
            }
            for variable in HISTORY.into_iter().chain(["msgs"]) {
                self.set(variable, Value::set([]));
            }
            if self.evaluator.holds_at("Init", &self.state).unwrap() {
                return;
            }
        }
    }

    /// Returns the nodes that take part in a phase, each with its chance for every action.
    fn draw_habits(&mut self) -> Vec<(u64, Vec<f64>)> {
        let founders = self.rng.pick(&[2, 2, 3]);
        self.active = self.rng.sample(FOUNDERS, founders).into_iter().map(|slot| slot as u64 + 1).collect();
        self.active.extend(self.rng.chance(0.3).then_some(SERVERS as u64));

        let mut factor = || if self.rng.chance(0.1) { self.rng.pick(&[0.1, 8.0]) } else { 1.0 };
        let mut chances = || ACTIONS.iter().map(|(_, _, chance, _)| chance * factor()).collect();
        self.active.iter().map(|node| (*node, chances())).collect()
    }

    fn turn(&mut self, node: u64, chances: &[f64]) -> Result<(), Counterexample> {
        self.set("i", int(node));
        let received = self.receive(node);
        let kind = received.as_ref().map(|message| field(message, "type"));

        for (at, (_, when, _, attempts)) in ACTIONS.iter().enumerate() {
            let is_worth_trying = match when {
                Always => true,
                Role(role) => self.has_role(node, role),
                Leaderless => self.active.iter().all(|node| self.is_idle(*node)) || self.rng.chance(0.02),
                Gets(kinds) => kinds.iter().any(|wanted| kind == Some(Value::string(*wanted))),
            };
            if is_worth_trying && self.rng.chance(chances[at]) {
                let received = received.as_ref().filter(|_| matches!(when, Gets(_)));
                (0..*attempts).try_for_each(|_| self.attempt(at, node, received))?;
            }
        }
        Ok(())
    }

    fn has_role(&self, node: u64, role: &str) -> bool {
        self.state["role"].apply(&int(node)) == Some(Value::string(role))
    }

    fn is_idle(&self, node: u64) -> bool {
        !self.has_role(node, "leader") && self.waiting.get(&node).is_none_or(Vec::is_empty)
    }

    /// Usually takes a waiting message, and otherwise repeats any that the node was ever sent.
    fn receive(&mut self, node: u64) -> Option<Value> {
        let waiting = self.waiting.get_mut(&node)?;
        if !waiting.is_empty() && self.rng.chance(0.9) {
            return Some(waiting.remove(self.rng.index(waiting.len())));
        }

        let inbox = &self.inboxes[&node];
        let recent = self.rng.pick(&[1, 2, MAX_WAITING, usize::MAX]).min(inbox.len());
        Some(inbox[inbox.len() - 1 - self.rng.index(recent)].clone())
    }

    /// Takes an action with random arguments, if it is enabled and changes something.
    fn attempt(&mut self, at: usize, node: u64, received: Option<&Value>) -> Result<(), Counterexample> {
        let name = ACTIONS[at].0;
        let model = self.model;
        let action = &model.actions[at];
        if !self.draw_arguments(name, node, received) {
            return Ok(());
        }
        if !action.conditions.iter().all(|condition| self.evaluate(name, condition) == Value::Bool(true)) {
            return Ok(());
        }

        let changes: Vec<_> =
            action.equations.iter().map(|(x, e)| (x.as_str(), self.evaluate(name, e))).collect();
        if changes.iter().all(|(variable, value)| self.state[*variable] == *value) {
            return Ok(());
        }
        let changed: Vec<_> = changes.iter().map(|(variable, _)| *variable).collect();
        changes.into_iter().for_each(|(variable, value)| self.set(variable, value));
        self.note_step(name, node, &changed);

        if changed.iter().any(|variable| ["role", "log", "commit"].contains(variable)) {
            self.check()?;
        }
        Ok(())
    }

    /// Returns `false` if the step would add nothing to the walk.
    fn draw_arguments(&mut self, name: &str, node: u64, received: Option<&Value>) -> bool {
        if let Some(kind) = name.strip_prefix("Send") {
            return self.draw_message(kind, received);
        }
        if let Some(message) = received {
            self.set("msgs", Value::set([message.clone()]));
            self.set("m", message.clone());
        }

        let Value::Int(length) = self.value_of("Length") else { panic!("a length is a number") };
        let index = if self.rng.chance(0.4) { length as u64 } else { self.rng.below(length as u64 + 1) };
        self.set("n", int(index));

        match name {
            "Ask" => self.set("id", pair(node, self.steps.len() as u64)),
            "Reconfigure" => self.draw_membership(),
            "Issue" => return self.value_of("IsIssued") == Value::Bool(false),
            _ => {}
        }
        length < MAX_LOG || !matches!(name, "ClientRequest" | "Reconfigure")
    }

    /// Draws a reply to `received`, or else a message to any node. Returns whether it is new.
    fn draw_message(&mut self, kind: &str, received: Option<&Value>) -> bool {
        self.set("type", Value::string(kind));
        let to = received.map_or_else(|| int(self.rng.pick(&self.active)), |message| field(message, "from"));
        self.set("j", to);
        // Zero gives the message that a correct node would most likely send.
        for variable in ["a", "b", "c"] {
            let number = if self.rng.chance(0.6) { 0 } else { self.rng.below(840) };
            self.set(variable, int(number));
        }

        let message = self.value_of("Drafted");
        let is_new = !self.sent.contains(&message);
        self.set("msgs", Value::set([]));
        self.set("m", message);
        is_new
    }

    /// Draws the current membership, a simple one or a joint one.
    fn draw_membership(&mut self) {
        let current = self.value_of("Current");
        let voters = field(&current, "new");
        let any = Value::set((1..=SERVERS as u64).filter(|_| self.rng.chance(0.7)).map(int));

        let nobody = Value::set([]);
        let (new, old) = match self.rng.below(4) {
            _ if self.value_of("Length") == int(0) => (voters, nobody.clone()),
            0 | 1 => (voters, nobody.clone()),
            2 => (any, nobody.clone()),
            _ => (any, voters),
        };
        self.set("C", record([("new", new), ("old", old), ("learners", nobody)]));
    }

    fn note_step(&mut self, name: &'static str, node: u64, changed: &[&str]) {
        *self.taken.entry(name).or_default() += 1;
        if name.starts_with("Send") {
            let message = self.state["m"].clone();
            let Value::Int(to) = self.state["j"] else { panic!("an id is a number") };
            self.steps.push(format!("{name} {message}"));
            self.sent.insert(message.clone());
            self.inboxes.entry(to as u64).or_default().push(message.clone());

            let waiting = self.waiting.entry(to as u64).or_default();
            waiting.push(message);
            waiting.drain(..waiting.len().saturating_sub(MAX_WAITING));
            return;
        }

        let part =
            |variable: &&str| format!("{variable} = {}", self.state[*variable].apply(&int(node)).unwrap());
        let parts: Vec<_> = changed.iter().filter(|variable| **variable != "queue").map(part).collect();
        self.steps.push(format!("{name}({node}): {}", parts.join(", ")));
    }

    fn check(&mut self) -> Result<(), Counterexample> {
        let model = self.model;
        for (variable, equation) in &model.record.equations {
            // The history is still that from before the step, and the other variables are only read primed.
            let value = self.evaluator.eval_at(equation, &self.state, Some(&self.state)).unwrap();
            self.set(variable, value);
        }

        let holds = |property: &&str| self.evaluator.holds_at(property, &self.state).unwrap();
        match PROPERTIES.into_iter().find(|property| !holds(property)) {
            Some(property) => Err(Counterexample { property, steps: std::mem::take(&mut self.steps) }),
            None => Ok(()),
        }
    }

    fn set(&mut self, variable: &str, value: Value) {
        self.state.insert(variable.to_owned(), value);
    }

    fn value_of(&self, name: &str) -> Value {
        self.evaluator.value_of(name, &self.state).unwrap()
    }

    fn evaluate(&self, action: &str, expr: &Expr) -> Value {
        let value = self.evaluator.eval_at(expr, &self.state, None);
        value.unwrap_or_else(|error| panic!("`{action}` cannot be evaluated: {error}\n{:?}", self.state))
    }
}

/// Walks these seeds, and returns how often each action was taken.
fn assert_safe(seeds: std::ops::Range<u64>) -> BTreeMap<&'static str, u64> {
    let model = Model::new(QUORATE);
    let mut total = BTreeMap::new();
    for seed in seeds {
        let taken = model.walk(seed).unwrap_or_else(|Counterexample { property, steps }| {
            panic!("{}\nseed {seed} violates {property}", steps.join("\n"));
        });
        taken.into_iter().for_each(|(action, count)| *total.entry(action).or_default() += count);
    }
    println!("{} steps: {total:?}", total.values().sum::<u64>());
    total
}

#[test]
fn the_safety_properties_hold_on_a_few_walks() {
    let taken = assert_safe(0..4);
    assert!(taken["BecomeLeader"] > 4 && taken["AdvanceCommit"] > 4, "{taken:?}");
}

#[test]
#[ignore = "slow; run by `.ci/full campaigns`"]
fn the_safety_properties_hold_on_many_walks() {
    let walks = std::env::var("QUORATE_SEEDS").map_or(300, |walks| walks.parse().unwrap());
    assert_eq!(assert_safe(0..walks).len(), ACTIONS.len(), "every action is taken");
}

/// Each property must fail without a rule that it depends on.
#[test]
#[ignore = "slow; run by `.ci/full campaigns`"]
fn the_walks_find_a_rule_that_is_missing() {
    let mistakes = [
        ("vote[i] \\in {0, m.from}", "TRUE", "ElectionSafety"),
        ("    /\\ m.term = term[i] /\\ role[i] = \"follower\"\n", "", "LeaderAppendOnly"),
        (
            "        /\\ Has(log[i], m.prev)\n        /\\ n > m.prev[2] /\\ n <= End(m)[2]\n        /\\ Has(log[i], <<Carries(m, n - 1), n - 1>>)\n",
            "        /\\ n > m.prev[2] /\\ n <= End(m)[2]\n",
            "LogMatching",
        ),
        ("    /\\ UpToDate(m.last, LastId(log[i]))\n", "", "LeaderCompleteness"),
        (
            "n <= Max(applied[i], disk[i].log.base)",
            "n <= Max(commit[i], disk[i].log.base)",
            "StateMachineSafety",
        ),
    ];
    for (rule, replacement, property) in mistakes {
        assert_eq!(QUORATE.matches(rule).count(), 1, "{rule}");
        let model = Model::new(&QUORATE.replace(rule, replacement));
        let found = (0..300).find(|seed| model.walk(*seed).is_err_and(|found| found.property == property));
        println!("{property} without `{}`: {found:?}", rule.trim());
        assert!(found.is_some(), "{property} holds without `{rule}`");
    }
}
