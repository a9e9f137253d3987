//! Runs commands to their end, and checks how they ended.

use std::{
    borrow::BorrowMut,
    process::{Command, Output},
};

use quorate_coord::pb::etcdserverpb::{AuthenticateRequest, auth_client::AuthClient};
use serde_json::Value;

use crate::common::{Node, quorate_with};

/// The commands for [`admin`] that enable authentication.
pub(crate) const ENABLE_AUTH: [&str; 3] = ["user add root", "user grant-role root root", "auth enable"];

/// What a command printed. It must have succeeded.
#[track_caller]
pub(crate) fn ok(output: Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
pub(crate) fn json(output: Output) -> Value {
    serde_json::from_str(&ok(output)).unwrap()
}

/// Runs a command that must succeed, and returns its output.
#[track_caller]
pub(crate) fn output_of(mut command: impl BorrowMut<Command>) -> String {
    let command: &mut Command = command.borrow_mut();
    ok(command.output().unwrap_or_else(|error| panic!("{command:?}: {error}")))
}

/// The one line in which a command says why it failed, with exit code 1.
#[track_caller]
pub(crate) fn failed(output: &Output) -> String {
    let message = String::from_utf8(output.stderr.clone()).unwrap();
    assert_eq!(output.status.code(), Some(1), "{message}");
    let last = message.trim_end().lines().last().unwrap_or_default();
    assert!(last.starts_with("error: "), "{message}");
    last.to_owned()
}

/// Checks the exit code, and that stderr contains `expected`.
#[track_caller]
pub(crate) fn assert_exit(output: &Output, code: i32, expected: &str) {
    let message = std::str::from_utf8(&output.stderr).unwrap();
    assert!(output.status.code() == Some(code) && message.contains(expected), "{expected:?} in {output:?}");
}

/// Runs client commands. Every new user's password is `secret`.
#[track_caller]
pub(crate) fn admin(node: &Node, commands: &[&str]) {
    for args in commands {
        let args = format!("{args} --timeout 120 --endpoints {}", node.endpoint());
        ok(quorate_with("secret\n", &args.split(' ').collect::<Vec<_>>()));
    }
}

/// Returns a token of a user that [`admin`] has added.
pub(crate) async fn log_in(node: &Node, user: &str) -> String {
    let login = AuthenticateRequest { name: user.into(), password: "secret".into() };
    AuthClient::new(node.channel()).authenticate(login).await.unwrap().into_inner().token
}
