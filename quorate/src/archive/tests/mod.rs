//! What an archive records about times and failed steps while nodes are slow. These tests run in virtual time.

mod audit;

use std::{
    collections::{BTreeMap, BTreeSet},
    future::ready,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use quorate_core::{Index, NodeId, Run, Term};
use quorate_runtime_tokio::{BoxFuture, Host, HostBuilder};
use quorate_transport_quic::PeerAddress;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::{
    Archive, Bucket, Cipher, Extent, Listed, Moment, Reader, Segment,
    format::Mark,
    names::{BackupId, Name, SegmentName, system_time},
};
use crate::{
    app::App,
    env::{Clock, Handler, Network},
    error::Error,
    members::PeerControl,
    testing::Cluster,
};

const SECOND: Duration = Duration::from_secs(1);

/// The number of objects in a page of a listing.
const PAGE: usize = 100;

/// A short time in which listings are empty.
#[derive(Default)]
struct Outage {
    /// The folder and the extent of the listing with which it begins. It is `None` from then on.
    first: Option<(&'static str, Extent)>,
    listings_left: usize,
}

impl Outage {
    fn empties(&mut self, folder: &str, extent: Extent) -> bool {
        self.first.take_if(|first| folder.contains(first.0) && extent == first.1);
        let is_empty = self.first.is_none() && self.listings_left > 0;
        self.listings_left -= usize::from(is_empty);
        is_empty
    }
}

#[derive(Default)]
struct Memory {
    objects: Mutex<BTreeMap<String, Bytes>>,
    is_full: AtomicBool,
    /// Nothing can be stored in this folder.
    refused: Mutex<Option<&'static str>>,
    outage: Mutex<Outage>,
    /// The pages that have been listed, and the parts that have been read.
    pages: AtomicUsize,
    parts_read: AtomicUsize,
}

impl Bucket for Memory {
    fn location(&self) -> String {
        "memory".to_owned()
    }

    fn put(&self, name: &str, contents: Bytes, _: u32) -> BoxFuture<Result<(), String>> {
        if self.is_full.load(Relaxed) || self.refused.lock().unwrap().is_some_and(|it| name.contains(it)) {
            return Box::pin(ready(Err("it is full".to_owned())));
        }
        self.objects.lock().unwrap().insert(name.to_owned(), contents);
        Box::pin(ready(Ok(())))
    }

    fn get(&self, name: &str) -> BoxFuture<Result<Option<Bytes>, String>> {
        self.parts_read.fetch_add(name.contains("/parts/").into(), Relaxed);
        Box::pin(ready(Ok(self.objects.lock().unwrap().get(name).cloned())))
    }

    fn folders(&self) -> BoxFuture<Result<Vec<String>, String>> {
        let folders =
            BTreeSet::from_iter(self.objects.lock().unwrap().keys().map(|name| name[..16].to_owned()));
        Box::pin(ready(Ok(folders.into_iter().collect())))
    }

    fn list(&self, folder: &str, after: &str, extent: Extent) -> BoxFuture<Result<Vec<Listed>, String>> {
        if self.outage.lock().unwrap().empties(folder, extent) {
            return Box::pin(ready(Ok(Vec::new())));
        }

        let objects = self.objects.lock().unwrap();
        let chosen = objects.iter().filter(|(name, _)| name.starts_with(folder) && name.as_str() > after);
        let chosen = Vec::from_iter(chosen.take(if extent == Extent::Page { PAGE } else { usize::MAX }));
        self.pages.fetch_add(chosen.len().div_ceil(PAGE).max(1), Relaxed);

        let chosen = chosen.into_iter();
        let listed = chosen.map(|(name, bytes)| Listed { name: name.clone(), bytes: bytes.len() as u64 });
        Box::pin(ready(Ok(listed.collect())))
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<Result<(), String>> {
        self.objects.lock().unwrap().retain(|name, _| !names.contains(name));
        Box::pin(ready(Ok(())))
    }

    fn is_simulated(&self) -> bool {
        true
    }
}

struct Plaintext;

impl Cipher for Plaintext {
    fn keys(&self) -> &[u32] {
        &[1]
    }

    fn encrypt(&self, pieces: &[Bytes]) -> Result<Vec<u8>, String> {
        Ok(pieces.concat())
    }

    fn decrypt(&self, _: usize, object: &[u8]) -> Result<Vec<u8>, String> {
        Ok(object.to_vec())
    }
}

/// Returns where a restore to `time` ends, or `None` if that is uncertain.
fn index_at(archive: &Archive, time: SystemTime) -> Option<u64> {
    match Reader::open(archive).unwrap().index_of(Moment::Time(time)) {
        Ok(index) => Some(index),
        Err(Error::Backup(why)) if why.contains("at unknown times") => None,
        Err(error) => panic!("{error}"),
    }
}

// ---- reading ----

#[tokio::test]
async fn objects_have_format_2_and_those_of_format_1_are_read() {
    let objects = archive_of(&[]).await.objects;
    let name = Name::Segment(SegmentName { first: 2, last: 2, time: 1, key: 1, bytes: None });
    let with_format = |format: u32| Bytes::from(format!("quorate archive {format}\n{}\nx", name.text(1)));
    assert_eq!(objects.seal(1, name, vec!["x".into()]).await.unwrap(), with_format(2));

    for (format, is_known) in [(1, true), (2, true), (3, false)] {
        objects.put(1, name, with_format(format), 0).await.unwrap();
        assert_eq!(objects.get(1, name).await.is_ok(), is_known, "format {format}");
    }
}

/// Adds a full backup of `index` at `second`. Each later entry has a mark: the earliest and the latest second of its commit.
async fn add_chain(archive: &Archive, index: u64, second: u64, segments: &[&[(u64, u64)]]) {
    let put = async |name, pieces| {
        let object = archive.objects.seal(1, name, pieces).await.unwrap();
        archive.objects.put(1, name, object, 0).await.unwrap();
    };
    put(Name::Manifest(BackupId { index, time: second * 1_000_000, node: 1, key: 1 }, 0), Vec::new()).await;

    let mut first = index + 1;
    for bounds in segments {
        let mark = |(last, &(earliest, latest)): (u64, &(u64, u64))| Mark {
            last,
            time: latest * 1_000_000,
            uncertainty: (latest - earliest) * 1_000_000,
        };
        let marks: Vec<Mark> = (first..).zip(*bounds).map(mark).collect();
        let Mark { last, time, .. } = *marks.last().unwrap();

        let runs = vec![Run::commands(Term(1), Index(first), &vec!["x"; marks.len()]).unwrap()];
        let segment = Segment { runs, marks, ..Segment::default() };
        put(Name::Segment(SegmentName { first, last, time, key: 1, bytes: None }), segment.encode()).await;
        first = last + 1;
    }
}

/// Returns an archive whose chain begins with index 1 at 100 s.
async fn archive_of(segments: &[&[(u64, u64)]]) -> Archive {
    let archive = Archive::on(Arc::new(Memory::default()), Arc::new(Plaintext));
    add_chain(&archive, 1, 100, segments).await;
    archive
}

#[tokio::test]
async fn hearing_of_one_entry_late_does_not_date_the_next() {
    for (segments, second, expected) in [
        // A restarted node learns of old commits in two steps. The first is in a mark, a segment or a full backup.
        (&[&[(0, 110), (0, 111)][..]][..], 110, None),
        (&[&[(0, 110)], &[(0, 111)]], 110, None),
        (&[&[(0, 111)]], 100, None),
        // The second step has no time, or was not uploaded.
        (&[&[(0, 110)], &[(0, 0)], &[(120, 120)]], 110, None),
        (&[&[(0, 110)]], 110, None),
        // A lower bound holds for all later entries.
        (&[&[(110, 110), (0, 120)]], 111, Some(2)),
        (&[&[(110, 110), (0, 120)]], 112, None),
        (&[&[(110, 110)], &[(0, 120)]], 111, Some(2)),
        (&[&[(110, 110)], &[(0, 120)]], 112, None),
        (&[&[(0, 110)], &[(119, 120)]], 115, Some(2)),
        (&[&[(110, 110)]], 110, Some(2)),
    ] {
        let archive = archive_of(segments).await;
        assert_eq!(index_at(&archive, system_time(second * 1_000_000)), expected, "{second} in {segments:?}");
    }
}

#[tokio::test]
async fn a_damaged_segment_is_replaced_by_one_that_overlaps_it() {
    let archive = archive_of(&[&[(101, 101)], &[(102, 102)], &[(103, 103)]]).await;
    let damage = async |first, last, time: u64| {
        let name = Name::Segment(SegmentName { first, last, time: time * 1_000_000, key: 1, bytes: None });
        archive.objects.put(1, name, "damaged".into(), 0).await.unwrap();
    };
    let read = || {
        let segments = Reader::open(&archive).unwrap().segments_after(1, None).unwrap();
        segments.map(|it| it.map(|segment| segment.runs[0].last().0)).collect::<Result<Vec<_>, _>>()
    };

    damage(2, 3, 102).await;
    assert_eq!(read().unwrap(), [2, 3, 4]);
    assert_eq!(index_at(&archive, system_time(101_000_000)), Some(2));
    damage(3, 3, 102).await;
    assert!(read().unwrap_err().to_string().contains("up to index 2"));
}

#[tokio::test]
async fn a_range_that_is_dated_late_does_not_hide_the_next() {
    for (end_of_first, expected) in [(112, Some(10)), (200, None)] {
        let archive = archive_of(&[&[(105, end_of_first)]]).await;
        add_chain(&archive, 10, 110, &[&[(113, 113)]]).await;

        let found = Reader::open(&archive).unwrap().index_of(Moment::Time(system_time(111_000_000)));
        assert_eq!(found.ok(), expected);
    }
}

// ---- writing ----

#[derive(Clone, Serialize, Deserialize)]
struct Brittle;

impl App for Brittle {
    type Command = bool;
    type Reply = ();

    fn apply(&mut self, panics: bool) {
        assert!(!panics);
    }
}

/// A delay for the node at each position.
type Delays = Arc<Mutex<[Duration; 3]>>;

/// Delays a node's answers to calls, but not Raft's messages.
#[derive(Debug)]
struct SlowAnswers {
    inner: Arc<dyn Network>,
    position: usize,
    delays: Delays,
}

impl Network for SlowAnswers {
    fn serve(&self, handler: Handler) {
        let (delays, position) = (self.delays.clone(), self.position);
        self.inner.serve(Arc::new(move |request| {
            let answer = handler(request);
            let delay = delays.lock().unwrap()[position];
            Box::pin(async move {
                let answer = answer.await;
                sleep(delay).await;
                answer
            })
        }));
    }

    fn call(&self, address: &PeerAddress, request: Bytes) -> BoxFuture<Result<Bytes, String>> {
        self.inner.call(address, request)
    }

    fn transport(&self, cluster: u64, id: NodeId) -> Arc<dyn PeerControl> {
        self.inner.transport(cluster, id)
    }

    fn close(&self) -> BoxFuture<()> {
        self.inner.close()
    }
}

/// Delays a node's store and state machine.
#[derive(Debug)]
struct SlowWork {
    inner: Arc<dyn Clock>,
    position: usize,
    delays: Delays,
}

impl Clock for SlowWork {
    fn wall(&self) -> Duration {
        self.inner.wall()
    }

    fn host(&self, id: NodeId) -> Option<HostBuilder> {
        let (delays, position) = (self.delays.clone(), self.position);
        Some(Host::builder(id).in_virtual_time(move |_| delays.lock().unwrap()[position]))
    }
}

struct Site {
    cluster: Cluster<Brittle>,
    nodes: usize,
    bucket: Arc<Memory>,
    archive: Archive,
    answer_delays: Delays,
    work_delays: Delays,
    began: (SystemTime, Instant),
}

impl Site {
    async fn start() -> Self {
        Self::start_with(|archive| archive).await
    }

    async fn start_with(configure: fn(Archive) -> Archive) -> Self {
        Self::of(3, configure).await
    }

    async fn of(nodes: usize, configure: fn(Archive) -> Archive) -> Self {
        let began = (SystemTime::now(), Instant::now());
        let bucket = Arc::<Memory>::default();
        let archive = configure(Archive::on(bucket.clone(), Arc::new(Plaintext)));
        let (answer_delays, work_delays) = (Delays::default(), Delays::default());

        let shared = (archive.clone(), answer_delays.clone(), work_delays.clone());
        let cluster = Cluster::start_with(nodes, move |builder, position| {
            let (archive, answer_delays, work_delays) = shared.clone();
            let builder = builder.archive(archive).hooks(|hooks| {
                let (network, clock) = (hooks.network.take().unwrap(), hooks.clock.take().unwrap());
                let network = SlowAnswers { inner: network, position, delays: answer_delays };
                let clock = SlowWork { inner: clock, position, delays: work_delays };
                hooks.network = Some(Arc::new(network));
                hooks.clock = Some(Arc::new(clock));
            });
            builder.start(Brittle)
        });

        let site = Self {
            cluster: cluster.await.unwrap(),
            nodes,
            bucket,
            archive,
            answer_delays,
            work_delays,
            began,
        };
        (0..nodes).for_each(|position| site.cluster.set_clock(position, site.now()));
        sleep(10 * SECOND).await;
        site
    }

    fn now(&self) -> SystemTime {
        self.began.0 + self.began.1.elapsed()
    }

    /// Commits an entry, and waits until the archive goes on well after it. Returns its index and time.
    async fn write(&self) -> (u64, SystemTime) {
        let node = self.cluster.node(self.cluster.leader().await);
        node.propose(false).await.unwrap();
        let written = (node.raft().progress().borrow().last.0, self.now());

        sleep(10 * SECOND).await;
        node.propose(false).await.unwrap();
        sleep(10 * SECOND).await;
        written
    }

    /// Returns whether a restore to `time` has the entry at `index`, or `None` if it is refused.
    fn includes(&self, time: SystemTime, index: u64) -> Option<bool> {
        index_at(&self.archive, time).map(|end| end >= index)
    }

    /// Makes the leader take the time from its peers, which answer after these delays.
    async fn break_leaders_clock(&self, delays: [Duration; 2]) {
        let leader = self.cluster.leader().await;
        for (offset, delay) in (1..).zip(delays) {
            self.answer_delays.lock().unwrap()[(leader + offset) % 3] = delay;
        }
        self.cluster.set_clock(leader, self.now() - 86_400 * SECOND);
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_peer_does_not_make_the_time_of_another_old() {
    let site = Site::start().await;
    site.break_leaders_clock([Duration::ZERO, 60 * SECOND]).await;

    let (index, time) = site.write().await;
    assert_eq!(site.includes(time - SECOND / 10, index), Some(false));
    assert_eq!(site.includes(time + SECOND / 10, index), Some(true));
}

#[tokio::test(start_paused = true)]
async fn a_time_from_slow_answers_is_uncertain() {
    let site = Site::start().await;
    site.break_leaders_clock([SECOND * 19 / 10; 2]).await;

    let (index, time) = site.write().await;
    assert_eq!(site.includes(time - 3 * SECOND, index), Some(false));
    assert_eq!(index_at(&site.archive, time - SECOND * 3 / 10), None);
    assert_eq!(site.includes(time + SECOND, index), Some(true));
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_lags_does_not_date_a_commit_by_when_it_hears_of_it() {
    let site = Site::start().await;
    let leader = site.cluster.leader().await;
    let follower = (leader + 1) % 3;
    site.bucket.is_full.store(true, Relaxed);

    site.work_delays.lock().unwrap()[follower] = 3 * SECOND;
    site.cluster.node(leader).propose(false).await.unwrap();
    let time = site.now();
    sleep(SECOND).await;
    site.work_delays.lock().unwrap()[follower] = Duration::ZERO;
    sleep(10 * SECOND).await;

    // The follower uploads the entry, because the leader has given up.
    let successor = site.cluster.node(follower).id();
    site.cluster.node(leader).raft().transfer_leadership(Some(successor)).await.unwrap();
    sleep(20 * SECOND).await;
    site.bucket.is_full.store(false, Relaxed);
    site.write().await;

    assert_eq!(index_at(&site.archive, time + 2 * SECOND), None);
}

#[tokio::test(start_paused = true)]
async fn a_time_at_which_the_cluster_was_idle_or_down_can_be_restored() {
    let mut site = Site::start().await;
    let (index, time) = site.write().await;
    assert_eq!(site.includes(time + 9 * SECOND, index), Some(true));

    // The node that is elected afterwards knows that its first entry is not older than its term.
    let last = site.cluster.node(0).raft().progress().borrow().last.0;
    let leader = site.cluster.leader().await;
    let follower = (leader + 1) % 3;
    site.cluster.partition([leader]);
    site.cluster.stop(follower).await;
    sleep(60 * SECOND).await;
    let during_outage = site.now() - 30 * SECOND;

    site.cluster.heal();
    site.cluster.restart([follower]).await.unwrap();
    site.write().await;
    assert_eq!(site.includes(during_outage, last), Some(true));
}

#[tokio::test(start_paused = true)]
async fn a_step_that_fails_after_a_rebuild_is_listed_in_its_segment() {
    let site = Site::start().await;
    let leader = site.cluster.leader().await;
    let node = site.cluster.node(leader);

    // The next upload is due at once, and comes before the rebuild that the first panic causes has ended.
    site.write().await;
    site.work_delays.lock().unwrap()[leader] = SECOND / 5;
    let (first, second) = tokio::join!(node.propose(true), node.propose(true));
    assert!(first.is_err() && second.is_err());
    site.write().await;

    let reader = Reader::open(&site.archive).unwrap();
    let segments = reader.segments_after(reader.first_index().unwrap(), None).unwrap();
    assert_eq!(segments.flat_map(|segment| segment.unwrap().failed).count(), 2);
}
