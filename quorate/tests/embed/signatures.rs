//! What users' programs rely on, and the comparison of APIs cannot see: the auto traits of futures, the bounds of
//! closures, and names that stay unambiguous. A break fails to compile.

use std::{cell::Cell, rc::Rc};

use bytes::Bytes;
use quorate::{
    Replicate,
    core::{Entry, StateMachine},
    tables::{Table, Tx},
};

use crate::support::{Counter, within};

fn shareable<T: Send + Sync>(value: T) -> T {
    value
}

/// Replies with the command, and holds nothing that is `Sync`.
#[derive(Default)]
struct Echo(Cell<usize>);

impl StateMachine for Echo {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        self.0.set(self.0.get() + 1);
        entry.payload.clone()
    }
}

#[test]
fn a_scan_and_its_view_can_be_shared() {
    let tx = Tx::default();
    assert_eq!(shareable(shareable(&tx).iter(Table::<u8, u8>::new("rows"))).count(), 0);
}

#[tokio::test]
async fn futures_that_only_read_are_sync() {
    let dir = tempfile::tempdir().unwrap();
    let node = within(quorate::open(dir.path(), Counter::default())).await.unwrap();
    node.propose(5).await.unwrap();

    assert_eq!(shareable(node.members()).await.unwrap().len(), 1);
    assert_eq!(shareable(node.raft().read(|replica| replica.machine().app().0)).await, Ok(5));

    node.shutdown().await;
    assert!(matches!(shareable(node.stopped()).await, quorate::Stopped::Runtime(_)));
}

#[tokio::test]
async fn a_start_is_send_if_its_closure_is_and_accepts_one_that_is_not() {
    let dir = tempfile::tempdir().unwrap();
    let node =
        tokio::spawn(quorate::builder(dir.path()).start_machine(Echo::default)).await.unwrap().unwrap();
    assert_eq!(node.propose(Bytes::from("hello")).await.unwrap(), "hello");
    node.shutdown().await;

    let machines = Rc::new(Cell::new(0));
    let new = || {
        machines.set(machines.get() + 1);
        Echo::default()
    };
    let node = within(quorate::builder(dir.path()).start_machine(new)).await.unwrap();
    assert_eq!(node.read(|echo| echo.0.get()).await.unwrap(), 1);
    assert!(machines.get() > 0);
    node.shutdown().await;
}

#[test]
fn private_items_do_not_clash_with_those_of_the_application() {
    trait Backend {
        type Adapter: Default;
        fn export() -> Self::Adapter {
            Self::Adapter::default()
        }
    }

    impl Backend for Counter {
        type Adapter = u8;
    }

    fn export<S: Replicate + Backend>() -> S::Adapter {
        S::export()
    }

    assert_eq!(export::<Counter>(), 0);
}
