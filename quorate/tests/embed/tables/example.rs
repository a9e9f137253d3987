//! The example `tables`, as three processes.

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::{
    process::Process,
    support::{SECRET, Site, within},
};

fn spawn(site: &Site, node: usize) -> Process {
    let mut command = Process::command("tables", site, node, &SECRET);
    command.env("HTTP", "127.0.0.1:0");
    Process::spawn(command, site, node)
}

/// Returns the status and the body.
async fn call(address: &str, request: &str, body: &str) -> (u16, String) {
    let (mut stream, mut response) = (TcpStream::connect(address).await.unwrap(), String::new());
    let head = format!("{request} HTTP/1.0\r\ncontent-length: {}\r\n\r\n", body.len());
    stream.write_all((head + body).as_bytes()).await.unwrap();
    within(stream.read_to_string(&mut response)).await.unwrap();
    (response[9..12].parse().unwrap(), response.split_once("\r\n\r\n").unwrap().1.to_owned())
}

#[tokio::test]
async fn example_serves_keys_after_all_nodes_are_killed() {
    let site = Site::new(3);
    for status in [204, 409] {
        let mut nodes = [0, 1, 2].map(|node| spawn(&site, node));
        let [first, second] = [nodes[0].receive().await, nodes[1].receive().await];
        assert_eq!(call(&first, "POST /keys/a/1", "one").await.0, status);
        assert_eq!(call(&first, "PUT /keys/b", "two").await.0, 204);
        assert_eq!(call(&second, "GET /keys/a/1", "").await, (200, "one".into()));
        assert_eq!(call(&second, "GET /keys?prefix=a/", "").await, (200, r#"["a/1"]"#.into()));
        assert_eq!(call(&second, "DELETE /keys/b", "").await.0, 204);
        assert_eq!(call(&first, "GET /keys/b", "").await.0, 404);
        for node in &mut nodes {
            node.kill().await;
        }
    }
}
