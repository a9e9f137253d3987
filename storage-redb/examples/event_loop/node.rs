//! The event loop. It owns the driver and the state machine, and has the store on a second thread.

use std::{
    collections::HashMap,
    sync::mpsc::{Receiver, Sender, channel},
    thread,
    time::{Duration, Instant as Clock},
};

use quorate_core::{
    Event, Instant, Outcome, Store, Token,
    driver::{Action, Applier, Driver, Input, Options, SnapshotJob, StoreJob},
    sessions::{Limits, Sessions},
};
use quorate_storage_redb::RedbStore;

use crate::{
    Result,
    counter::Counter,
    net::{Client, Incoming, Net},
    protocol::{Request, Response},
};

pub(crate) struct Node {
    driver: Driver,
    applier: Applier<Sessions<Counter>>,
    net: Net,
    store_jobs: Sender<StoreJob>,
    snapshot_jobs: Sender<SnapshotJob>,
    finished_jobs: Receiver<Input>,
    /// The clients that wait for a response.
    clients: HashMap<Token, Client>,
    last_token: Token,
    started: Clock,
}

impl Node {
    pub(crate) fn start(options: &Options, mut store: RedbStore, net: Net) -> Result<Self> {
        let machine = Sessions::new(Counter::default(), Limits::default())?;
        let (driver, applier) = Driver::open(options, &mut store, machine, Instant(0))?;

        // Snapshots have a thread of their own, so that writing a large one delays no commit.
        let (finished, finished_jobs) = channel();
        let snapshots = store.snapshots();
        let snapshot_jobs = spawn_worker(&net, &finished, move |job: SnapshotJob| job.run(&snapshots));
        let store_jobs = spawn_worker(&net, &finished, move |job: StoreJob| job.run(&mut store));

        Ok(Self {
            driver,
            applier,
            net,
            store_jobs,
            snapshot_jobs,
            finished_jobs,
            clients: HashMap::new(),
            last_token: Token(0),
            started: Clock::now(),
        })
    }

    /// Runs until the node stops, and returns why.
    pub(crate) fn run(mut self) -> Result<()> {
        loop {
            while let Some(action) = self.driver.poll(self.now()) {
                self.perform(action)?;
            }

            let timeout = self.driver.deadline().map(|at| Duration::from_micros(at.since(self.now())));
            for incoming in self.net.wait(timeout)? {
                match incoming {
                    Incoming::Peer(input) => self.driver.step(self.now(), input)?,
                    Incoming::Request(client, request) => self.submit(client, request),
                }
            }
            for input in self.finished_jobs.try_iter() {
                self.driver.step(self.now(), input)?;
            }
        }
    }

    fn perform(&mut self, action: Action) -> Result<()> {
        match action {
            Action::Send { to, packet } => self.net.send(to, &packet),
            Action::Store(job) => self.store_jobs.send(job).or(Err("the store's thread has ended"))?,
            Action::Snapshot(job) => self.snapshot_jobs.send(job).or(Err("the snapshot thread has ended"))?,
            Action::Apply(job) => {
                let mut replies = Vec::new();
                let finished = self.applier.run(job, |token, reply| replies.push((token, reply)));
                replies.into_iter().for_each(|(token, reply)| self.respond(token, &reply.into()));
                self.driver.step(self.now(), finished)?;
            }
            Action::Resolve { tokens, outcome } => {
                let response = match outcome {
                    Outcome::Read { .. } => Response::Done(self.applier.machine()?.machine().total),
                    Outcome::Changed { index } => Response::Done(index.0),
                    // The client's session makes it safe to repeat a command whose outcome is unknown.
                    _ => Response::Retry(self.driver.raft().leader()),
                };
                tokens.iter().for_each(|token| self.respond(token, &response));
            }
            Action::Event(Event::Leader { term, leader: Some(leader) }) => {
                println!("node {leader} leads term {term}");
            }
            Action::Event(Event::Membership { membership: new, .. }) => println!("voters {:?}", new.voters()),
            Action::Event(Event::Installed { last }) => println!("installed the leader's snapshot at {last}"),
            Action::Warning(warning) => eprintln!("{warning}"),
            Action::Stop(error) => return Err(error.into()),
            _ => {}
        }
        Ok(())
    }

    fn submit(&mut self, client: Client, request: Request) {
        self.last_token.0 += 1;
        let token = self.last_token;
        self.clients.insert(token, client);

        if let Err(rejected) = self.driver.step(self.now(), request.into_input(token)) {
            self.respond(token, &rejected.into());
        }
    }

    fn respond(&mut self, token: Token, response: &Response) {
        if let Some(client) = self.clients.remove(&token) {
            self.net.respond(client, response);
        }
    }

    fn now(&self) -> Instant {
        Instant::from(self.started.elapsed())
    }
}

/// Starts a thread that runs jobs, and wakes the loop with each result.
fn spawn_worker<Job: Send + 'static>(
    net: &Net,
    finished: &Sender<Input>,
    mut run: impl FnMut(Job) -> Input + Send + 'static,
) -> Sender<Job> {
    let (jobs, queue) = channel();
    let finished = finished.clone();
    let waker = net.waker();
    thread::spawn(move || -> Option<()> {
        loop {
            finished.send(run(queue.recv().ok()?)).ok()?;
            waker.wake().ok()?;
        }
    });
    jobs
}
