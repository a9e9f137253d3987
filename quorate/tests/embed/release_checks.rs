//! What is checked before a release is given anything that a rollback could not undo.

use std::{
    collections::HashSet,
    fs,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use quorate::{
    App, Error, Node, Stopped,
    service::{Context, Service},
};
use serde::{Deserialize, Serialize, Serializer, de::DeserializeOwned};

use crate::support::{Cell, Site, leader, open, stop_all, until, within};

#[derive(Serialize, Deserialize, Clone, Debug)]
enum Full {
    Add(u64),
    BonusLater,
    Bonus,
}

#[derive(Serialize, Deserialize, Clone, Debug)]
enum NoBonus {
    Add(u64),
    BonusLater,
}

trait Commands: Serialize + DeserializeOwned + Clone + Send + 'static {
    fn run<S: Service<Command = Self>>(self, cx: &mut Context<S>) -> u64;
}

impl Commands for Full {
    fn run<S: Service<Command = Self>>(self, cx: &mut Context<S>) -> u64 {
        match self {
            Self::Add(amount) => amount,
            Self::Bonus => 1,
            Self::BonusLater => {
                cx.schedule(Duration::from_secs(3600), Self::Bonus);
                0
            }
        }
    }
}

impl Commands for NoBonus {
    fn run<S: Service<Command = Self>>(self, _: &mut Context<S>) -> u64 {
        if let Self::Add(amount) = self { amount } else { 0 }
    }
}

/// Its migration doubles the total, and then panics if that is 26.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Till<C, const V: u32> {
    total: u64,
    #[serde(skip)]
    commands: std::marker::PhantomData<C>,
}

const fn till<C, const V: u32>() -> Till<C, V> {
    Till { total: 0, commands: std::marker::PhantomData }
}

impl<C: Commands, const V: u32> Service for Till<C, V> {
    type Command = C;
    type Reply = u64;
    type Event = ();
    const VERSION: u32 = V;

    fn apply(&mut self, command: C, cx: &mut Context<Self>) -> u64 {
        self.total += command.run(cx);
        self.total
    }

    fn migrate(&mut self, _: u32, cx: &mut Context<Self>) {
        assert!(cx.now() > UNIX_EPOCH + Duration::from_secs(1 << 30), "it has no time");
        cx.emit(());
        self.total *= 2;
        assert_ne!(self.total, 26, "unlucky");
    }
}

async fn total<C: Commands, const V: u32>(node: &Node<Till<C, V>>) -> u64 {
    node.read(|till| till.total).await.unwrap()
}

/// Runs the first release alone in `dir`, for these commands.
async fn fill(dir: &Path, commands: &[Full], with_snapshot: bool) {
    let node = open(dir, till::<Full, 1>()).await.unwrap();
    for command in commands {
        node.propose(command.clone()).await.unwrap();
    }
    if with_snapshot {
        node.raft().snapshot().await.unwrap();
    }
    node.shutdown().await;
}

#[tokio::test]
async fn a_migration_that_fails_leaves_the_old_version_in_force() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path(), &[Full::Add(13)], false).await;

    for _ in 0..2 {
        let node = open(&dir, till::<Full, 2>()).await.unwrap();
        assert_eq!((node.version(), total(&node).await), (1, 13));
        assert!(node.status().await.problem.unwrap().contains("unlucky"));
        assert!(matches!(node.switch_version().await, Err(Error::Refused(_))));
        node.shutdown().await;
    }
    fill(dir.path(), &[], false).await;

    let node = open(&dir, till::<Full, 2>()).await.unwrap();
    node.propose(Full::Add(1)).await.unwrap();
    assert_eq!((node.switch_version().await.unwrap(), total(&node).await), (2, 28));
    assert_eq!(node.status().await.problem, None);
}

#[tokio::test]
async fn a_manual_switch_can_be_rolled_back_and_is_tried_on_the_state_that_it_changes() {
    let site = Site::new(3);
    let manual = |builder: quorate::Builder| builder.switch_manually(true);
    let old = site.start_each(manual, |_| till::<Full, 1>()).await;
    old[0].propose(Full::Add(12)).await.unwrap();
    stop_all(&old).await;

    let new = site.start_each(manual, |_| till::<Full, 2>()).await;
    assert_eq!(new[0].propose(Full::Add(1)).await.unwrap(), 13);
    let follower = &new[(leader(&new).await + 1) % 3];
    let error = follower.switch_version().await.unwrap_err();
    assert!(matches!(&error, Error::Refused(why) if why.contains("unlucky")), "{error}");
    stop_all(&new).await;

    let old = site.start_each(manual, |_| till::<Full, 1>()).await;
    assert_eq!(old[0].propose(Full::Add(1)).await.unwrap(), 14);
    stop_all(&old).await;

    let new = site.start_each(manual, |_| till::<Full, 2>()).await;
    let mut events = new[1].subscribe();
    assert_eq!((new[1].version(), new[1].switch_version().await.unwrap()), (1, 2));
    assert_eq!(events.next().await, Some(Ok(())));
    for node in &new {
        assert_eq!(total(node).await, 28);
    }
}

#[tokio::test]
async fn a_migration_that_is_not_deterministic_is_not_offered() {
    #[derive(Clone, Default, Debug, Serialize, Deserialize)]
    struct Queue<const V: u32> {
        members: HashSet<u32>,
        order: Vec<u32>,
    }

    impl<const V: u32> App for Queue<V> {
        type Command = u32;
        type Reply = ();
        const VERSION: u32 = V;

        fn apply(&mut self, count: u32) {
            self.members.extend(0..count);
        }

        fn migrate(&mut self, _: u32) {
            self.order.extend(&self.members);
        }
    }

    let dir = tempfile::tempdir().unwrap();
    let node = open(&dir, Queue::<1>::default()).await.unwrap();
    node.propose(100).await.unwrap();
    node.shutdown().await;

    let node = open(&dir, Queue::<2>::default()).await.unwrap();
    assert_eq!(node.version(), 1);
    assert!(node.status().await.problem.unwrap().contains("not deterministic"));
}

#[tokio::test]
async fn a_new_variant_waits_for_a_pending_switch() {
    let dir = tempfile::tempdir().unwrap();
    open(&dir, till::<NoBonus, 1>()).await.unwrap().shutdown().await;

    let node =
        within(quorate::builder(dir.path()).switch_manually(true).start(till::<Full, 2>())).await.unwrap();
    let error = node.propose(Full::Bonus).await.unwrap_err();
    assert!(matches!(&error, Error::Refused(why) if why.contains("after the switch")), "{error}");

    node.switch_version().await.unwrap();
    assert_eq!(node.propose(Full::Bonus).await.unwrap(), 1);
}

#[tokio::test]
async fn a_new_cluster_does_not_wait_for_the_operator() {
    let dir = tempfile::tempdir().unwrap();
    let node =
        within(quorate::builder(dir.path()).switch_manually(true).start(till::<Full, 2>())).await.unwrap();
    assert_eq!(node.version(), 2);
    node.keep_state(node.id()).await.unwrap();
}

#[tokio::test]
async fn a_new_cluster_whose_migration_fails_does_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let unlucky = Till { total: 13, ..till::<Full, 2>() };
    let error = open(&dir, unlucky).await.unwrap_err();
    assert!(matches!(error, Error::Stopped(Stopped::Incompatible { .. })), "{error}");

    let corrected = open(&dir, till::<Full, 1>()).await.unwrap();
    assert_eq!((corrected.version(), total(&corrected).await), (1, 13));
}

#[tokio::test]
async fn a_command_that_a_member_cannot_decode_is_refused_where_it_is_proposed() {
    let site = Site::new(3);
    let old = site.start_each(|builder| builder, |_| till::<NoBonus, 1>()).await;

    let mut new = Vec::new();
    for (position, node) in old.iter().enumerate() {
        node.shutdown().await;
        new.push(within(site.builder(position).start(till::<Full, 1>())).await.unwrap());
        new[position].propose(Full::Add(1)).await.unwrap();

        match new[position].propose(Full::Bonus).await {
            Err(Error::Unavailable(why)) => assert!(position < 2 && why.contains("Bonus"), "{why}"),
            other => assert_eq!((position, other.unwrap()), (2, 4)),
        }
    }
}

#[tokio::test]
async fn a_command_that_a_member_would_misread_is_refused_wherever_the_difference_is() {
    #[derive(Clone, Default, Debug, Serialize, Deserialize)]
    struct Route<T> {
        /// No made-up value decodes as one.
        gateway: Option<std::net::IpAddr>,
        options: T,
    }

    #[derive(Clone, Default, Debug, Serialize, Deserialize)]
    struct Old {
        mode: Option<NoBonus>,
    }

    #[derive(Clone, Default, Debug, Serialize, Deserialize)]
    #[serde(default)]
    struct New {
        mode: Option<Full>,
        weight: u32,
    }

    let site = Site::new(3);
    let old = site.start_each(|builder| builder, |_| Cell(Route::<Old>::default())).await;
    old[0].shutdown().await;
    let new = within(site.builder(0).start(Cell(Route::<New>::default()))).await.unwrap();
    let route = |mode, weight| Route { gateway: Some([10, 0, 0, 1].into()), options: New { mode, weight } };

    for (command, expected) in [(route(Some(Full::Bonus), 0), "Bonus"), (route(None, 1), "weight")] {
        let refused = new.propose(command).await;
        assert!(matches!(&refused, Err(Error::Unavailable(why)) if why.contains(expected)), "{refused:?}");
    }
    new.propose(route(Some(Full::Add(1)), 0)).await.unwrap();
    assert!(old[1].read(|cell| cell.0.gateway.is_some()).await.unwrap());
}

#[tokio::test]
async fn a_release_that_would_lose_a_value_of_a_pending_timer_does_not_start() {
    #[derive(Default, Serialize, Deserialize)]
    struct Cents {
        order: u64,
        cents: u64,
    }

    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Amount {
        order: u64,
        amount: u64,
    }

    #[derive(Debug, Serialize, Deserialize)]
    struct Refunds<R>(#[serde(skip)] std::marker::PhantomData<fn() -> R>);

    impl<R> Clone for Refunds<R> {
        fn clone(&self) -> Self {
            Self(self.0)
        }
    }

    impl<R: Serialize + DeserializeOwned + Send + 'static> Service for Refunds<R> {
        type Command = R;
        type Reply = ();
        type Event = ();

        fn apply(&mut self, refund: R, cx: &mut Context<Self>) {
            cx.schedule(Duration::from_secs(3600), refund);
        }
    }

    let dir = tempfile::tempdir().unwrap();
    let node = open(&dir, Refunds(std::marker::PhantomData)).await.unwrap();
    node.propose(Cents { order: 1, cents: 2500 }).await.unwrap();
    node.raft().snapshot().await.unwrap();
    node.shutdown().await;

    let error = open(&dir, Refunds::<Amount>(std::marker::PhantomData)).await.err().unwrap().to_string();
    assert!(error.contains("pending timer") && error.contains("`cents`"), "{error}");
    open(&dir, Refunds::<Cents>(std::marker::PhantomData)).await.unwrap();
}

#[tokio::test]
async fn a_release_that_would_schedule_another_command_does_not_start() {
    #[derive(Clone, Debug, Serialize, Deserialize)]
    struct Refunds<const FEE: u64>;

    impl<const FEE: u64> Service for Refunds<FEE> {
        type Command = u64;
        type Reply = ();
        type Event = ();

        fn apply(&mut self, cents: u64, cx: &mut Context<Self>) {
            cx.schedule(Duration::from_secs(3600), cents - FEE);
        }
    }

    let dir = tempfile::tempdir().unwrap();
    let node = open(&dir, Refunds::<0>).await.unwrap();
    node.propose(100).await.unwrap();
    node.shutdown().await;

    let error = open(&dir, Refunds::<10>).await.unwrap_err();
    assert!(matches!(error, Error::Stopped(Stopped::StateChanged { .. })), "{error}");

    // This is what `main` prints.
    assert!(format!("{error:?}").contains("run the previous release"), "{error:?}");
    open(&dir, Refunds::<0>).await.unwrap();
}

#[tokio::test]
async fn a_release_that_cannot_decode_a_pending_timer_does_not_start() {
    for with_snapshot in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        fill(dir.path(), &[Full::Add(1), Full::BonusLater], with_snapshot).await;

        let error = open(&dir, till::<NoBonus, 2>()).await.unwrap_err();
        assert!(!with_snapshot || error.to_string().contains("pending timer"), "{error}");
        assert_eq!(open(&dir, till::<Full, 1>()).await.unwrap().version(), 1);
    }
}

#[tokio::test]
async fn a_switch_leaves_a_backup_and_no_old_command() {
    let site = Site::new(3);
    let alone = || site.builder(0).peers([&site.addresses[0]]);
    let node = within(alone().start(till::<Full, 1>())).await.unwrap();
    node.propose(Full::Bonus).await.unwrap();
    let old_command = node.raft().progress().borrow().applied;
    node.shutdown().await;

    let node = within(alone().start(till::<Full, 2>())).await.unwrap();
    until(async || node.raft().status().await.unwrap().raft.base.index >= old_command).await;
    node.shutdown().await;

    let _first = within(alone().start(till::<NoBonus, 2>())).await.unwrap();
    let joiner = within(site.builder(1).start(till::<NoBonus, 2>())).await.unwrap();
    assert_eq!(total(&joiner).await, 2);

    let restore = quorate::builder(site.dir(2)).restore(site.dir(0).join("before-version-2.backup"));
    let restored = within(restore.start(till::<Full, 1>())).await.unwrap();
    assert_eq!((restored.version(), total(&restored).await), (1, 1));
}

#[tokio::test]
async fn the_states_before_the_last_two_switches_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path(), &[Full::Add(1)], false).await;
    open(&dir, till::<Full, 2>()).await.unwrap().shutdown().await;
    open(&dir, till::<Full, 3>()).await.unwrap().shutdown().await;

    let is_kept =
        || [2, 3, 4].map(|version| dir.path().join(format!("before-version-{version}.backup")).exists());
    assert_eq!(is_kept(), [true, true, false]);
    open(&dir, till::<Full, 4>()).await.unwrap().shutdown().await;
    assert_eq!(is_kept(), [false, true, true]);
}

#[tokio::test]
async fn a_switch_waits_until_its_backup_can_be_written() {
    let (dir, backups) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    fill(dir.path(), &[Full::Add(1)], false).await;
    fs::create_dir(dir.path().join("before-version-2.backup")).unwrap();

    let node = open(&dir, till::<Full, 2>()).await.unwrap();
    assert_eq!(node.version(), 1);
    assert!(node.status().await.problem.unwrap().contains("Builder::backups"));
    node.shutdown().await;

    let builder = quorate::builder(dir.path()).backups(backups.path(), Duration::from_secs(3600), 1);
    assert_eq!(within(builder.start(till::<Full, 2>())).await.unwrap().version(), 2);
    let mut files = fs::read_dir(&backups).unwrap().map(|file| file.unwrap().file_name());
    assert!(files.any(|name| name.to_string_lossy().ends_with("-before-version-2.backup")));
}

#[tokio::test]
async fn a_lost_field_is_refused_until_the_operator_accepts_it() {
    #[derive(Clone, Default, Debug, Serialize, Deserialize)]
    struct Both {
        kept: u64,
        lost: u64,
    }

    #[derive(Clone, Default, Debug, Serialize, Deserialize)]
    struct One {
        kept: u64,
    }

    let dir = tempfile::tempdir().unwrap();
    let node = open(&dir, Cell(Both::default())).await.unwrap();
    node.propose(Both { kept: 1, lost: 2 }).await.unwrap();
    node.raft().snapshot().await.unwrap();
    node.shutdown().await;

    let error = open(&dir, Cell(One::default())).await.unwrap_err();
    assert!(error.to_string().contains("keep-state --dir"), "{error}");

    quorate::backup::keep_state(dir.path()).unwrap();
    for _ in 0..2 {
        let node = open(&dir, Cell(One::default())).await.unwrap();
        assert_eq!(node.read(|cell| cell.0.kept).await.unwrap(), 1);
        node.shutdown().await;
    }
}

/// Would decode any struct, and has no hash to tell it from its own.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
struct GuestList {
    names: Vec<String>,
}

impl App for GuestList {
    type Command = String;
    type Reply = ();

    fn apply(&mut self, name: String) {
        self.names.push(name);
    }

    fn state_hash(&self) -> Option<u64> {
        None
    }
}

#[track_caller]
fn assert_foreign(started: quorate::Result<Node<GuestList>>) {
    let error = started.unwrap_err();
    assert!(error.to_string().contains("belongs to another application"), "{error}");
}

#[tokio::test]
async fn a_directory_a_backup_and_a_cluster_refuse_another_application() {
    for with_snapshot in [false, true] {
        let site = Site::new(3);
        let alone = || site.builder(0).peers([&site.addresses[0]]);
        let node = within(alone().start(till::<Full, 1>())).await.unwrap();
        node.propose(Full::Add(7)).await.unwrap();
        if with_snapshot {
            node.raft().snapshot().await.unwrap();
        }

        let file = site.root.path().join("backup");
        node.backup(&file).await.unwrap();
        assert_foreign(
            within(quorate::builder(site.dir(2)).restore(&file).start(GuestList::default())).await,
        );
        assert_foreign(within(site.builder(1).start(GuestList::default())).await);
        fs::remove_dir_all(site.dir(1)).unwrap();

        node.shutdown().await;
        let error = within(alone().start(GuestList::default())).await.unwrap_err();
        assert!(matches!(error, Error::Stopped(Stopped::OtherApplication { .. })), "{error}");

        // These are other Rust types.
        assert_eq!(total(&within(alone().start(till::<NoBonus, 1>())).await.unwrap()).await, 7);
    }
}

/// Serializes element by element, as third-party vectors do.
#[derive(Clone, Default, Debug, Deserialize)]
#[serde(transparent)]
struct SmallList(Vec<u32>);

impl Serialize for SmallList {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        use serde::ser::SerializeSeq as _;

        let mut items = serializer.serialize_seq(Some(self.0.len()))?;
        self.0.iter().try_for_each(|item| items.serialize_element(item))?;
        items.end()
    }
}

impl AsMut<Vec<u32>> for SmallList {
    fn as_mut(&mut self) -> &mut Vec<u32> {
        &mut self.0
    }
}

/// Adds each job at the front or at the back.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
struct Jobs<L, const AT_FRONT: bool = false> {
    jobs: L,
}

impl<L, const AT_FRONT: bool> App for Jobs<L, AT_FRONT>
where
    L: AsMut<Vec<u32>> + Clone + Serialize + DeserializeOwned + Send + 'static,
{
    type Command = u32;
    type Reply = ();

    fn apply(&mut self, job: u32) {
        let jobs = self.jobs.as_mut();
        jobs.insert(if AT_FRONT { 0 } else { jobs.len() }, job);
    }
}

#[tokio::test]
async fn another_list_type_is_harmless_and_another_order_is_not() {
    for with_snapshot in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let node = open(&dir, Jobs::<Vec<u32>>::default()).await.unwrap();
        node.propose(1).await.unwrap();
        if with_snapshot {
            node.raft().snapshot().await.unwrap();
        }
        node.propose(2).await.unwrap();
        node.shutdown().await;

        let reversed = open(&dir, Jobs::<Vec<u32>, true>::default()).await.unwrap_err();
        assert!(matches!(reversed, Error::Stopped(Stopped::StateChanged { .. })), "{reversed}");

        let node = open(&dir, Jobs::<SmallList>::default()).await.unwrap();
        node.propose(3).await.unwrap();
        node.shutdown().await;
        let node = open(&dir, Jobs::<Vec<u32>>::default()).await.unwrap();
        assert_eq!(node.read(|state| state.jobs.clone()).await.unwrap(), [1, 2, 3]);
    }
}
