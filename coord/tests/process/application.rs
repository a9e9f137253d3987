//! `quorate cluster`. The tests of the `quorate` crate cover its commands.

use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use crate::{
    common::quorate,
    one_command::{node, ports},
    program::{assert_exit, json},
    server::{command, secret, voters},
};

#[derive(Clone, Serialize, Deserialize)]
struct Idle;

impl quorate::App for Idle {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {}
}

#[tokio::test]
async fn it_administers_an_application_and_a_server() {
    let dir = tempfile::tempdir().unwrap();
    let secret = secret();
    let run = async |words: String| {
        let mut command = command(quorate(), dir.path(), &format!("QUORATE_SECRET={secret} cluster {words}"));
        spawn_blocking(move || command.output().unwrap()).await.unwrap()
    };

    let [own, server] = ports();
    let address = format!("127.0.0.1:{own}");
    let builder = quorate::builder(dir.path().join("application")).advertise(&address).secret(&secret);
    let application = builder.start(Idle).await.unwrap();

    assert_eq!(json(run(format!("status --peers {address} --json")).await)["leader"], "1");
    assert_exit(&run(format!("remove 2 --peers {address}")).await, 1, "has no member");
    assert_exit(&run("status".into()).await, 2, "QUORATE_PEERS");
    application.shutdown().await;

    let _server = node(dir.path(), server, &[server], &format!("QUORATE_SECRET={secret}"), "");
    voters(server, 1).await;
    assert_eq!(json(run(format!("status --peers 127.0.0.1:{} --json", server + 1)).await)["leader"], "1");
}
