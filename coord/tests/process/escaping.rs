//! Names can't add lines to the output or control the terminal.

use std::fs;

use serde_json::Value;

use crate::{
    common::Cluster,
    input::{assert_fails, client},
    program::output_of,
};

const NAME: &str = "a\x1b[31m\u{9b}\u{202e}\nroot";
const SHOWN: &str = r"a\x1b[31m\u{9b}\u{202e}\nroot";

#[tokio::test]
async fn lists_and_errors_escape_names() {
    let cluster = Cluster::start(1).await;
    let run = |args: &[&str]| output_of(client(&cluster, args));
    run(&["role", "add", NAME]);
    run(&["user", "add", NAME, "--no-password"]);
    run(&["user", "grant-role", NAME, NAME]);
    run(&["role", "grant-permission", NAME, "read", NAME, "--prefix"]);
    for list in [&["role", "list"][..], &["user", "list"], &["user", "get", NAME]] {
        assert_eq!(run(list), format!("{SHOWN}\n"));
    }
    assert_eq!(run(&["role", "get", NAME]), format!("read {SHOWN} --prefix\n"));
    assert_fails(&mut client(&cluster, &["member", "remove", NAME]), 1, SHOWN);
    for usage in [&[NAME][..], &["compact", NAME], &["status", NAME], &["status", "--timeout", NAME]] {
        assert_fails(&mut client(&cluster, usage), 2, SHOWN);
    }

    let json: Value = serde_json::from_str(&run(&["role", "list", "--json"])).unwrap();
    assert_eq!(json["roles"][0], NAME);
    run(&["put", NAME, NAME]);
    assert_eq!(run(&["get", NAME]), format!("{NAME}\n{NAME}\n"));
}

#[tokio::test]
async fn logs_and_reports_escape_paths() {
    let mut cluster = Cluster::manual(1);
    let node = &mut cluster.nodes[0];
    let data = node.dir.join(NAME);
    fs::create_dir(&data).unwrap();
    fs::write(data.join("members.toml"), "damaged").unwrap();
    node.edit_config(|config| config.replace("\"store\"", r#""a\u001b[31m\u009b\u202e\nroot""#));
    node.start();
    cluster.wait_for_leader().await;
    let backup = data.join("backup");
    let written = output_of(client(&cluster, &["backup"]).arg(&backup));
    cluster.nodes[0].kill();
    let [of_store, of_backup] =
        [data, backup].map(|path| output_of(client(&cluster, &["inspect"]).arg(path)));
    for text in [cluster.nodes[0].log_text(), written, of_store, of_backup] {
        assert!(text.contains(SHOWN) && !text.contains("\nroot"), "{text}");
    }
}
