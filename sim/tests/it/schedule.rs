//! Recording, replaying and shrinking schedules.

use std::{fs, io::BufReader, path::Path};

use quorate_sim::{Options, Profile, Schedule, ScheduleError, Trace, run};

/// A seed of a profile in which something is to be found, and what was done in it.
fn failing(profile: Profile) -> Schedule {
    let options = |seed| Options { profile, ..Options::new(seed) };
    let seed = (0..400).find(|seed| run(&options(*seed)).is_err()).expect("something is found");
    Schedule::record(&options(seed)).expect("it is found again")
}

fn written(schedule: &Schedule) -> Vec<u8> {
    let mut bytes = Vec::new();
    schedule.write(&mut bytes).unwrap();
    bytes
}

#[test]
fn failure_replays_exactly_from_a_schedule_file() {
    let schedule = failing(Profile::Lies);
    let read = Schedule::read(written(&schedule).as_slice()).unwrap();
    assert_eq!(read, schedule);
    let replayed = read.replay(Trace::Off);
    assert!(replayed.same && replayed.to_the_bit, "{replayed:?}");
    assert_eq!(replayed.violation.as_ref(), schedule.violation());
}

#[test]
fn a_schedule_without_operations_replays_despite_a_reworded_violation() {
    let text = String::from_utf8(written(&failing(Profile::Lies))).unwrap();
    let mut header: serde_json::Value = serde_json::from_str(text.lines().next().unwrap()).unwrap();
    let same = |header: &serde_json::Value| {
        Schedule::read(header.to_string().as_bytes()).unwrap().replay(Trace::Off).same
    };
    header["violation"]["what"] = "the wording of another release".into();
    assert!(same(&header));
    header["violation"]["at"] = 1.into();
    assert!(!same(&header));
}

#[test]
fn shrinking_yields_a_minimal_schedule_with_the_same_violation() {
    let schedule = failing(Profile::Stale);
    let mut told = 0;
    let shrunk = schedule.shrink(4000, &mut |progress| {
        told += 1;
        assert_eq!(progress.runs, told);
    });
    assert!(told > 0);
    assert!(shrunk.len() * 10 < schedule.len(), "{} became {}", schedule.len(), shrunk.len());
    assert!(shrunk.nodes() <= schedule.nodes());
    let replayed = shrunk.replay(Trace::Off);
    assert!(replayed.same && replayed.to_the_bit, "{replayed:?}");
    let invariant = |schedule: &Schedule| schedule.violation().map(|violation| violation.invariant);
    assert_eq!(invariant(&shrunk), invariant(&schedule));
    // And it is the least: without any of its steps, it breaks nothing.
    let text = String::from_utf8(written(&shrunk)).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    for left_out in 1..lines.len() {
        let kept: Vec<&str> =
            lines.iter().enumerate().filter(|(n, _)| *n != left_out).map(|(_, l)| *l).collect();
        let shorter = Schedule::read(kept.join("\n").as_bytes()).unwrap();
        assert!(!shorter.replay(Trace::Off).same, "line {} is not needed", left_out + 1);
    }
}

#[test]
fn a_saved_violation_keeps_its_invariant() {
    let saved = include_str!("../schedules/earlier-term-by-counting.jsonl");
    let loaded = |id: &str| {
        let text = saved.replacen(r#""invariant":"S6""#, &format!(r#""invariant":"{id}""#), 1);
        Schedule::read(text.as_bytes()).unwrap().violation().unwrap().invariant
    };
    for id in ["quiescence", "apply_unheard", "Z9"] {
        assert_eq!(loaded(id), id);
    }
    for text in ["", r"\u001b[2J", &"long".repeat(9)] {
        assert_eq!(loaded(text), "other");
    }
}

/// Each schedule exposes the bug that it is named after. The real core must pass them all.
#[test]
fn regression_schedules_pass() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/schedules");
    let mut count = 0;
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let schedule = Schedule::read(BufReader::new(fs::File::open(&path).unwrap())).unwrap();
        assert!(!schedule.is_empty());
        let replayed = schedule.replay(Trace::Off);
        assert_eq!(replayed.violation, None, "{}", path.display());
        count += 1;
    }
    assert!(count >= 4, "only {count} schedules");
}

#[test]
fn rejects_malformed_schedules_with_the_line_number() {
    let text = String::from_utf8(written(&failing(Profile::Lies))).unwrap();
    let read = |text: &str| Schedule::read(text.as_bytes());
    assert!(matches!(read(""), Err(ScheduleError::NoSchedule)));
    assert!(matches!(read("hello\n"), Err(ScheduleError::NoSchedule)));
    assert!(matches!(read("{\"format\":\"something\",\"version\":1}"), Err(ScheduleError::NoSchedule)));
    let newer = text.replacen("\"version\":1", "\"version\":2", 1);
    assert!(matches!(read(&newer), Err(ScheduleError::Version { found: 2 })));
    // Comments and empty lines count, but are nothing.
    let broken = text.replacen('\n', "\n# a comment\n\n[0,{\"walk\":{}}]\n", 1);
    let error = read(&broken).unwrap_err();
    assert!(matches!(error, ScheduleError::Line { line: 4, .. }), "{error}");
    let impossible = text.replacen("\"slots\":", "\"slots\":0,\"was\":", 1);
    assert!(matches!(read(&impossible), Err(ScheduleError::Setup(_))));
}

/// Shrinking removes arbitrary operations, so the simulator must accept any subset.
#[test]
fn any_subset_of_a_schedule_replays() {
    let text = String::from_utf8(written(&failing(Profile::Lies))).unwrap();
    let (header, ops) = text.split_once('\n').unwrap();
    for keep in [2, 3, 5, 7] {
        let part: Vec<&str> =
            ops.lines().enumerate().filter(|(n, _)| n % keep != 0).map(|(_, op)| op).collect();
        let schedule = Schedule::read(format!("{header}\n{}", part.join("\n")).as_bytes()).unwrap();
        let broken = schedule.replay(Trace::Off).violation.map(|violation| violation.invariant);
        assert!(matches!(broken, None | Some("D3")), "{broken:?}");
    }
}
