//! Runs `examples/seats.rs` as real processes. Its own tests run here too.

use std::fs;

use crate::{
    process::Process,
    support::{SECRET, Site, until},
};

#[path = "../../examples/seats.rs"]
#[expect(dead_code, reason = "its `main` is not called")]
mod example;

/// A process, and the events that it has printed.
struct Seats(Process, Vec<String>);

impl Seats {
    fn start(site: &Site, node: usize, restore: Option<&str>) -> Self {
        let mut command = Process::command("seats", site, node, &SECRET);
        command.envs(restore.map(|file| ("RESTORE", file)));
        Self(Process::spawn(command, site, node), Vec::new())
    }

    async fn ask(&mut self, request: &str) -> String {
        self.0.send(request).await;
        loop {
            let line = self.0.receive().await;
            let Some(event) = line.strip_prefix("event: ") else { return line };
            self.1.push(event.split(',').next().unwrap().to_owned());
        }
    }

    async fn until(&mut self, request: &str, holds: impl Fn(&str, &[String]) -> bool) {
        until(async || holds(&self.ask(request).await, &self.1)).await;
    }
}

#[tokio::test]
async fn seats_survive_a_killed_leader_a_backup_and_a_restore() {
    let site = Site::new(3);
    let mut nodes: Vec<Seats> = (0..3).map(|node| Seats::start(&site, node, None)).collect();
    let mut leader = None;
    while leader.is_none() {
        for (position, node) in nodes.iter_mut().enumerate() {
            node.until("status", |status, _| status.starts_with("ready: true")).await;
            leader = node.ask("status").await.contains("role: Leader").then_some(position).or(leader);
        }
    }
    let mut leader = nodes.remove(leader.unwrap());
    let node = &mut nodes[0];
    for (request, reply) in [
        ("hold 1 ada 60000", "Ok(())"),
        ("hold 1 bob 60000", "Err(Taken)"),
        ("buy 1 bob", "Err(NotHeld)"),
        ("buy 1 ada", "Ok(())"),
        ("hold 2 bob 1500", "Ok(())"),
    ] {
        assert_eq!(node.ask(request).await, reply, "{request}");
    }
    leader.0.kill().await;
    node.until("seats", |hall, events| {
        hall.contains("invoices: [1]")
            && events.ends_with(&["Sold(1)", "Held(2)", "Expired(2)"].map(String::from))
    })
    .await;

    let file = site.root.path().join("backup").display().to_string();
    assert_eq!(node.ask("hold 3 cy 600000").await, "Ok(())");
    assert_eq!(node.ask("hold 4 di 4000").await, "Ok(())");
    assert_eq!(node.ask(&format!("backup {file}")).await, "saved");
    nodes[1].0.kill().await;
    nodes[0].until("status", |status, _| status.starts_with("ready: false")).await;
    nodes[0].0.kill().await;

    (0..3).for_each(|node| fs::remove_dir_all(site.dir(node)).unwrap());
    let mut nodes: Vec<Seats> =
        (0..3).map(|node| Seats::start(&site, node, (node == 1).then_some(&*file))).collect();
    assert_eq!(nodes[0].ask("buy 3 cy").await, "Ok(())");
    assert_eq!(nodes[0].ask("resume").await, "resumed");
    for node in &mut nodes {
        node.until("seats", |hall, _| {
            hall.contains("sales: [1, 3], invoices: [1, 3]") && !hall.contains("\"di\"")
        })
        .await;
    }
}

#[tokio::test]
async fn a_program_that_does_not_read_the_restore_variable_forms_no_empty_cluster() {
    let site = Site::new(3);
    let mut command = Process::command("seats", &site, 0, &SECRET);
    command.env("QUORATE_RESTORE", "nightly.backup");
    Process::spawn(command, &site, 0).until_logged("QUORATE_RESTORE, which this program does not pass").await;
}
