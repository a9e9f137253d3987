//! Bit flips after an unclean stop are detected or harmless. The store never silently loses acknowledged data
//! or returns unwritten data. Also tests the limits stated in `docs/decisions/0001-commit-durability.md`.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    io::{BufRead, BufReader, Write as _},
    path::Path,
    process::{Command, Stdio},
    sync::Arc,
};

use quorate_core::{
    GroupId, HardState, Index, NodeId, Rebase, Run, Snapshot, SnapshotInfo, SnapshotWriter, Snapshots, Store,
    Term, Write,
};
use quorate_storage_conformance::{Disk, Rng};
use quorate_storage_redb::{Error, Options, RedbStore};

use crate::common::{
    IDENTITY,
    contents::{Contents, Files, SECTOR, contents},
    create_store,
    hooked::Hooked,
    id,
    on_disk::{OnDisk, power_failure},
    stage, voters, write,
};

const GROUP: GroupId = GroupId(1);
const STORE: &str = "quorate.store";
/// Where the journal begins, behind identity and watermarks, and redb's part of the file behind it.
const FRONT: usize = 16 << 10;
const DATABASE: usize = FRONT + JOURNAL as usize;
const JOURNAL: u32 = 64 << 10;

fn options() -> Options {
    Options::default().journal_bytes(JOURNAL)
}

/// What the newest commit does.
#[derive(Clone, Copy, Debug)]
enum Newest {
    Append,
    Compact,
    Install,
}

fn commands(term: u64, first: u64, count: u64) -> Run {
    let commands: Vec<Vec<u8>> = (first..first + count)
        .map(|index| {
            format!("{term}.{index};").bytes().cycle().take(200 + 37 * (index as usize % 7)).collect()
        })
        .collect();
    Run::commands(Term(term), Index(first), &commands).unwrap()
}

/// Some commits, with a snapshot among them; then, after `before` was called, the newest one.
fn workload(store: &mut RedbStore, newest: Newest, before: impl FnOnce()) {
    let incarnation = store.recover(GROUP).unwrap().incarnation;
    let mut seq = 0;
    let mut next = |change: &dyn Fn(&mut Write)| {
        seq += 1;
        let mut made = write(GROUP, incarnation, seq);
        change(&mut made);
        made
    };
    for n in 0..12 {
        let made = next(&|made| {
            if n == 6 {
                made.hard_state = Some(HardState { term: Term(2), vote: Some(NodeId(1)) });
            }
            let term = if n < 6 { 1 } else { 2 };
            if n == 8 {
                made.entries.push(Run::membership(Term(term), Index(1 + n * 5), &voters(&[1, 2, 3, 4])));
                made.entries.push(commands(term, 2 + n * 5, 4));
            } else {
                made.entries.push(commands(term, 1 + n * 5, 5));
            }
        });
        store.commit(&[made]).unwrap();
    }
    let membership = voters(&[1, 2, 3]);
    let at = |last| Snapshot { last, membership: membership.clone() };
    let mut taken = store.snapshots().take(GROUP, &at(id(1, 20))).unwrap();
    taken.write(&[0x5A; 150_000]).unwrap();
    taken.publish().unwrap();
    let compact = next(&|made| made.rebase = Some(Box::new(Rebase::Compact(at(id(1, 12))))));
    store.commit(&[compact]).unwrap();
    let vote = next(&|made| made.hard_state = Some(HardState { term: Term(3), vote: Some(NodeId(2)) }));
    let change = match newest {
        Newest::Append => next(&|made| made.entries.push(commands(3, 61, 1))),
        Newest::Compact => next(&|made| {
            made.rebase = Some(Box::new(Rebase::Compact(at(id(1, 18)))));
            made.entries.push(commands(3, 61, 1));
        }),
        Newest::Install => {
            let info = SnapshotInfo { snapshot: at(id(2, 70)), bytes: 5, checksum: crc32c::crc32c(b"later") };
            stage(store, GROUP, &info, b"later").publish().unwrap();
            next(&|made| made.rebase = Some(Box::new(Rebase::Install(at(id(2, 70))))))
        }
    };
    before();
    store.commit(&[vote, change]).unwrap();
}

/// A store that was never closed.
struct Killed {
    options: Options,
    /// As the process left it: what a SIGKILL leaves, for the page cache lives on.
    live: Files,
    /// As the disk has it if the power fails right after the newest commit was acknowledged and no page had been
    /// written that was not synced: the watermark of that commit was not.
    durable: Files,
    /// The sectors that the newest commit wrote.
    newest: BTreeSet<(String, usize)>,
    /// What is acknowledged, and what was before the newest commit.
    acknowledged: Contents,
    older: Contents,
}

fn killed(options: Options, newest: Newest, last: impl FnOnce(&mut RedbStore)) -> Killed {
    let disk = Disk::new();
    disk.record();
    let mut store = create_store(options, OnDisk(disk.clone()), GROUP);
    let mut before = Files::default();
    workload(&mut store, newest, || before = Files::of_disk(&disk));
    last(&mut store);
    let live = Files::of_disk(&disk);
    let durable = Files::of_disk(&power_failure(&disk));
    drop(store);
    let read = |files: &Files| contents(options, OnDisk(files.disk())).unwrap();
    let (acknowledged, older) = (read(&live), read(&before));
    assert_ne!(acknowledged, older);
    Killed { options, newest: live.changed_since(&before), durable, live, acknowledged, older }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Found {
    /// The damage was noticed.
    Noticed,
    /// All that was acknowledged is there.
    Harmless,
    /// What was there before the newest commit, without a word.
    SilentlyOlder,
}

fn look(killed: &Killed, disk: Disk) -> Found {
    let noticed = |error: &Error| match error {
        Error::Damaged(_) | Error::Lost(_) | Error::UnknownVersion { .. } => true,
        Error::WrongCluster { .. } | Error::WrongNode { .. } | Error::Missing { .. } => true,
        error => panic!("damage was called {error:?}"),
    };
    match contents(killed.options, OnDisk(disk.clone())) {
        // Noticed once, noticed ever after, whatever the first look has repaired.
        Err(error) if noticed(&error) => {
            let again = contents(killed.options, OnDisk(disk));
            assert!(again.as_ref().is_err_and(noticed), "the second time: {again:?}");
            Found::Noticed
        }
        Err(error) => panic!("{error}"),
        Ok(found) if found == killed.acknowledged => Found::Harmless,
        // The older one has not issued the life that this look did, if the newest commit was of a recovery; it was not.
        Ok(found) if found == killed.older => Found::SilentlyOlder,
        Ok(found) => panic!("neither the newest nor the one before: {found:?}"),
    }
}

fn flipped(files: &Files, name: &str, byte: usize, bit: u8) -> Disk {
    let disk = files.disk();
    disk.flip(name, byte as u64, 1 << bit);
    disk
}

/// Bits to flip in what the newest commit wrote: all in the first sectors of redb's header, some of all others.
fn bits(killed: &Killed, rng: &mut Rng) -> Vec<(usize, u8)> {
    let mut bits: Vec<(usize, u8)> = (DATABASE..DATABASE + 320)
        .flat_map(|byte| [(byte, (byte % 8) as u8), (byte, ((byte + 3) % 8) as u8)])
        .collect();
    // The byte with redb's flags, which no checksum covers.
    bits.extend((0..8).map(|bit| (DATABASE + 9, bit)));
    for (_, sector) in killed.newest.iter().filter(|(name, _)| name == STORE) {
        bits.extend(
            (0..40).map(|_| (sector * SECTOR + rng.below(SECTOR as u64) as usize, rng.below(8) as u8)),
        );
    }
    bits
}

#[test]
#[ignore = "slow; run by `.ci/full campaigns`"]
fn bit_flip_after_a_kill_never_causes_a_silent_rollback() {
    let cases =
        [(Newest::Append, false), (Newest::Append, true), (Newest::Compact, false), (Newest::Install, false)];
    for (newest, two_phase) in cases {
        let killed = killed(options().two_phase(two_phase), newest, |_| {});
        assert_eq!(look(&killed, killed.live.disk()), Found::Harmless);
        let mut rng = Rng::new(9);
        let (mut noticed, mut harmless) = (0, 0);
        for (byte, bit) in bits(&killed, &mut rng) {
            match look(&killed, flipped(&killed.live, STORE, byte, bit)) {
                Found::Noticed => noticed += 1,
                Found::Harmless => harmless += 1,
                Found::SilentlyOlder => panic!("{newest:?}: bit {bit} of byte {byte}: silently older"),
            }
        }
        println!("{newest:?}, two phases: {two_phase}: {noticed} noticed, {harmless} harmless");
        assert!(noticed > 100 && harmless > 10);
    }
}

/// The limit of one-phase commit: a power failure loses the newest watermark, and the newest commit is then damaged.
/// Two-phase commit detects that, except in the flag in redb's header that selects the newer commit.
#[test]
fn two_phase_commit_detects_damage_after_a_power_failure() {
    for two_phase in [false, true] {
        let killed = killed(options().two_phase(two_phase), Newest::Append, |_| {});
        assert_ne!(killed.live, killed.durable, "the watermark is not durable yet");
        assert_eq!(look(&killed, killed.durable.disk()), Found::Harmless);
        let mut rng = Rng::new(10);
        let mut older = BTreeSet::new();
        for (byte, bit) in bits(&killed, &mut rng) {
            if look(&killed, flipped(&killed.durable, STORE, byte, bit)) == Found::SilentlyOlder {
                older.insert((byte, bit));
            }
        }
        println!("two phases: {two_phase}: {} flips go unnoticed", older.len());
        if two_phase {
            assert_eq!(older, BTreeSet::from([(DATABASE + 9, 0)]), "that flag alone");
        } else {
            assert!(older.len() > 20, "the decision says that this is the limit, so it should be seen here");
        }
    }
}

/// `settle` makes the watermark durable, which closes that window.
#[test]
fn settled_store_detects_damage_after_a_power_failure() {
    let killed = killed(options(), Newest::Append, |store| store.settle().unwrap());
    let mut rng = Rng::new(11);
    for (byte, bit) in bits(&killed, &mut rng) {
        let found = look(&killed, flipped(&killed.durable, STORE, byte, bit));
        assert_ne!(found, Found::SilentlyOlder, "bit {bit} of byte {byte}");
    }
}

/// As when a virtual machine's disk is rolled back except for the front pages: the database is valid, but old.
#[test]
fn detects_a_rolled_back_database() {
    let killed = killed(options(), Newest::Append, |_| {});
    let mut older = Files::default();
    let disk = Disk::new();
    let mut store = create_store(killed.options, OnDisk(disk.clone()), GROUP);
    workload(&mut store, Newest::Append, || older = Files::of_disk(&disk));
    let live = &killed.live.0[STORE];
    let file = older.0.get_mut(STORE).unwrap();
    file[..FRONT].copy_from_slice(&live[..FRONT]);
    let error = contents(killed.options, OnDisk(older.disk())).unwrap_err();
    let Error::Lost(lost) = &error else { panic!("{error}") };
    let fact = lost.facts.iter().find(|fact| fact.group == GROUP).unwrap();
    assert_eq!((fact.last, fact.hard_state.term), (id(3, 61), Term(3)));
    assert!(lost.found < lost.acknowledged);
    let told = error.to_string();
    assert!(told.contains("has lost acknowledged data") && told.contains("a vote for node 2"), "{told}");
    assert!(told.contains("join under a new id"), "{told}");
}

const DIR: &str = "QUORATE_TEST_DAMAGE_DIR";

/// Not a test: the body of the child process that is killed.
#[test]
fn child() {
    let Ok(dir) = env::var(DIR) else { return };
    let dir = Path::new(&dir);
    let groups = [(GROUP, voters(&[1, 2, 3]))];
    let mut store = RedbStore::create_with(options(), dir, IDENTITY, &groups).unwrap();
    workload(&mut store, Newest::Append, || {
        println!("\nbefore");
        std::io::stdout().flush().unwrap();
        std::io::stdin().read_line(&mut String::new()).unwrap();
    });
    println!("acknowledged");
    std::io::stdout().flush().unwrap();
    // The parent keeps the pipe open until it has killed this process.
    std::io::stdin().read_line(&mut String::new()).unwrap();
}

/// Where a byte is, for what is said about it.
fn class(files: &Files, newest: &BTreeSet<(String, usize)>, name: &str, byte: usize) -> &'static str {
    let file = &files.0[name];
    if name != STORE {
        // Up to the membership the header has 96 bytes; the end has 20.
        return match byte {
            0..96 => "header of a snapshot",
            _ if byte + 20 >= file.len() => "end of a snapshot",
            _ => "block of a snapshot",
        };
    }
    match byte {
        0..4096 => "identity",
        4096..FRONT => "watermarks",
        FRONT..DATABASE => "journal",
        _ if byte < DATABASE + 4096 => "redb's header",
        _ if newest.contains(&(name.to_owned(), byte / SECTOR)) => "page of the newest commit",
        // The first byte of a page of redb's says what it is.
        _ => match file[byte - (byte - DATABASE) % 4096] {
            1 => "leaf",
            2 => "branch",
            _ => "within a large value, or the allocator's",
        },
    }
}

/// Kills a real process, then flips bits in each class of the sectors that a full read of its store touches.
#[test]
fn bit_flips_in_live_pages_of_a_killed_process_are_never_served() {
    let dir = tempfile::tempdir().unwrap();
    let mut child = Command::new(env::current_exe().unwrap())
        .args(["--exact", "damage::child", "--nocapture", "--test-threads=1"])
        .env(DIR, dir.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line == "before"));
    let before = Files::of_dir(dir.path());
    child.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
    assert!(lines.any(|line| line == "acknowledged"));
    child.kill().unwrap();
    child.wait().unwrap();
    let live = Files::of_dir(dir.path());
    let newest = live.changed_since(&before);
    let options = options();
    let read = |files: &Files| contents(options, OnDisk(files.disk())).unwrap();
    let killed = Killed {
        options,
        durable: Files::default(),
        newest: newest.clone(),
        acknowledged: read(&live),
        older: read(&before),
        live,
    };
    // What it acknowledged is what the same workload leaves on a disk in memory.
    let expected = self::killed(options, Newest::Append, |_| {});
    assert_eq!(killed.acknowledged, expected.acknowledged);

    let directory = Hooked::new(OnDisk(killed.live.disk()), |_, _| Ok(()));
    let sectors = Arc::clone(&directory.read);
    contents(options, directory).unwrap();
    let live: Vec<(String, usize)> = sectors.lock().unwrap().iter().cloned().collect();
    let mut places: BTreeMap<&str, Vec<(&str, usize)>> = BTreeMap::new();
    for (name, sector) in &live {
        for byte in (sector * SECTOR..(sector + 1) * SECTOR).filter(|byte| *byte < killed.live.0[name].len())
        {
            places.entry(class(&killed.live, &newest, name, byte)).or_default().push((name, byte));
        }
    }
    let mut rng = Rng::new(12);
    let mut found: BTreeMap<(&str, Found), u64> = BTreeMap::new();
    for (class, places) in &places {
        for _ in 0..180 {
            let (name, byte) = places[rng.below(places.len() as u64) as usize];
            let result = look(&killed, flipped(&killed.live, name, byte, rng.below(8) as u8));
            assert_ne!(result, Found::SilentlyOlder, "{class}: byte {byte} of {name}");
            *found.entry((class, result)).or_default() += 1;
        }
    }
    println!("{found:#?}");
    assert!(found.values().sum::<u64>() >= 1_000);
    for class in ["identity", "watermarks", "journal", "redb's header", "leaf", "branch"] {
        assert!(places.contains_key(class), "no {class} was read");
    }
    for class in ["journal", "header of a snapshot", "block of a snapshot", "end of a snapshot", "leaf"] {
        let noticed = found.get(&(class, Found::Noticed)).copied().unwrap_or(0);
        assert!(noticed >= 60, "only {noticed} noticed in a {class}");
    }
}

/// Each incarnation crashes after its recovery is durable but before its watermark is. Unless opening writes a
/// watermark, the database's lead over it grows until it looks like damage.
#[test]
fn repeated_crashes_during_recovery_are_not_mistaken_for_damage() {
    let options = options();
    let killed = killed(options, Newest::Append, |_| {});
    let mut left = killed.durable.clone();
    for life in 1..8 {
        let disk = left.disk();
        disk.record();
        let mut store = RedbStore::open_on(options, OnDisk(disk.clone()), IDENTITY).unwrap();
        let recovered = store.recover(GROUP).unwrap();
        assert_eq!((recovered.incarnation.0, recovered.last), (1 + life, Index(61)));
        left = Files::of_disk(&power_failure(&disk));
    }
}
