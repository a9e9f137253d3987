//! Asks the members with another build whether they read a command as this node does, before it is proposed
//! (decision 67).

use std::time::Duration;

use bytes::Bytes;
use quorate_core::NodeId;
use quorate_runtime_tokio::{self as runtime, AnyMachine};
use tokio::{task::JoinSet, time::timeout};

use crate::{
    apply::Recoder,
    codec::{batch, markers::CONTROL},
    confirm::{Count, STOPPING},
    error::Error,
    once::Header,
    task::Call,
};

pub(crate) struct OtherBuilds {
    raft: runtime::Node<AnyMachine>,
    recoder: Recoder,
    build: u64,
    /// How long a member may take to answer.
    patience: Duration,
}

impl OtherBuilds {
    /// Also begins to answer the other members.
    pub(crate) fn new(
        raft: runtime::Node<AnyMachine>,
        recoder: Recoder,
        build: u64,
        patience: Duration,
    ) -> Self {
        raft.answer_peers(Box::new(move |question| {
            let commands = batch::split(question).unwrap_or_default();
            let answers: Vec<Bytes> = commands.into_iter().map(recoder.answer).collect();
            batch::join(&[], answers.iter()).unwrap_or_default()
        }));
        Self { raft, recoder, build, patience }
    }

    /// Refuses and removes the calls that a member would read as something else.
    ///
    /// # Errors
    /// Unless a majority of the voters is known to read the others alike.
    pub(crate) async fn check(&self, calls: &mut Vec<Call>, count: &Count) -> Result<(), String> {
        let build_of = |member: &u64| count.verdicts.builds.get(member).copied().filter(|it| *it != STOPPING);
        let members = count.voters.iter().chain(&count.learners).copied();
        let (mut agreeing, others): (Vec<u64>, Vec<u64>) =
            members.partition(|member| *member == self.raft.id().0 || build_of(member) == Some(self.build));
        let is_majority = |agreeing: &[u64]| {
            agreeing.iter().filter(|member| count.voters.contains(member)).count() * 2 > count.voters.len()
        };

        // A member without a build is probably down, and would only delay each command.
        let (running, unknown): (Vec<u64>, Vec<u64>) =
            others.into_iter().partition(|it| build_of(it).is_some());
        agreeing.extend(self.ask(&running, calls).await);
        if !is_majority(&agreeing) {
            agreeing.extend(self.ask(&unknown, calls).await);
        }

        calls.retain(|call| call.caller.is_some());
        if is_majority(&agreeing) {
            return Ok(());
        }
        Err("the members may run different builds, and no majority has said that it can read the command"
            .into())
    }

    /// Returns those of `members` that have answered.
    async fn ask(&self, members: &[u64], calls: &mut [Call]) -> Vec<u64> {
        let mut asked: Vec<(Bytes, &mut Call)> =
            calls.iter_mut().filter_map(|call| Some((command_in(&call.command)?, call))).collect();
        if asked.is_empty() || members.is_empty() {
            return members.to_vec();
        }
        let Some(question) = batch::join(&[], asked.iter().map(|(command, _)| command)) else {
            return Vec::new();
        };

        let mut requests = JoinSet::new();
        for &member in members {
            let answer = timeout(self.patience, self.raft.ask_peer(NodeId(member), &question));
            requests.spawn(async move { Some((member, answer.await.ok()??)) });
        }

        let mut answering = Vec::new();
        for (member, answer) in requests.join_all().await.into_iter().flatten() {
            let Some(answers) = batch::split(&answer).filter(|it| it.len() == asked.len()) else { continue };
            answering.push(member);

            for ((command, call), answer) in asked.iter_mut().zip(answers) {
                if let Err(why) = (self.recoder.check)(command, answer) {
                    call.answer(Err(Error::Unavailable(format!(
                        "the command was not proposed, because the build on node {member} {why}. Repeat it once every \
                         member has been upgraded"
                    ))));
                }
            }
        }
        answering
    }
}

/// Returns the application's command in what a call submits, unless that is a tick or another entry of this crate.
fn command_in(submitted: &Bytes) -> Option<Bytes> {
    let command = Header::open(submitted).map_or(&submitted[..], |(_, command)| command);
    command.first().is_some_and(|first| *first != CONTROL).then(|| submitted.slice_ref(command))
}
