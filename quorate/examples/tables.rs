//! A replicated key-value service with HTTP, whose data can be larger than memory. It has no authentication.
//!
//! | Request | Effect |
//! | --- | --- |
//! | `PUT /keys/KEY` | Sets the key to the body |
//! | `POST /keys/KEY` | The same, unless the key exists |
//! | `GET /keys/KEY`, `DELETE /keys/KEY` | Returns or removes it |
//! | `GET /keys?prefix=TEXT` | Lists the first 1,000 keys that start with the text |
//!
//! Set `DATA` and `HTTP`, such as `127.0.0.1:8080`. For a cluster, also set `ADDRESS`, `PEERS` and `QUORATE_SECRET`.

use std::{env::var, error::Error, io};

use axum::{
    Json, Router,
    extract::{Path, Query, State},
    http::StatusCode,
    routing::get,
};
use bytes::Bytes;
use quorate::tables::{AnyTable, Table, TableApp, Tables, Tx};
use serde::{Deserialize, Serialize};

const VALUES: Table<String, Bytes> = Table::new("values");

#[derive(Serialize, Deserialize)]
enum Command {
    Put(String, Bytes),
    Create(String, Bytes),
    Delete(String),
}

#[derive(Serialize, Deserialize)]
enum Refusal {
    Exists,
    Missing,
}

struct Store;

impl TableApp for Store {
    type Command = Command;
    type Reply = ();
    type Error = Refusal;
    const TABLES: &'static [&'static dyn AnyTable] = &[&VALUES];

    fn apply(tx: &mut Tx, command: Command) -> Result<(), Refusal> {
        match command {
            Command::Create(key, _) if tx.contains_key(VALUES, &key) => return Err(Refusal::Exists),
            Command::Put(key, value) | Command::Create(key, value) => tx.insert(VALUES, key, value),
            Command::Delete(key) if tx.remove(VALUES, &key) => {}
            Command::Delete(_) => return Err(Refusal::Missing),
        }
        Ok(())
    }
}

type Node = quorate::Node<Tables<Store>>;
type Response<T> = Result<T, (StatusCode, String)>;

#[derive(Deserialize)]
struct Filter {
    #[serde(default)]
    prefix: String,
}

/// The error's text says whether the command may have been applied.
#[expect(clippy::needless_pass_by_value, reason = "it is passed to `map_err`")]
fn failed(error: quorate::Error) -> (StatusCode, String) {
    let is_full = matches!(error, quorate::Error::NoSpace);
    (
        if is_full { StatusCode::INSUFFICIENT_STORAGE } else { StatusCode::SERVICE_UNAVAILABLE },
        error.to_string(),
    )
}

async fn write(node: Node, command: Command) -> Response<StatusCode> {
    Ok(match node.propose(command).await.map_err(failed)? {
        Ok(()) => StatusCode::NO_CONTENT,
        Err(Refusal::Exists) => StatusCode::CONFLICT,
        Err(Refusal::Missing) => StatusCode::NOT_FOUND,
    })
}

async fn read(State(node): State<Node>, Path(key): Path<String>) -> Response<Bytes> {
    let value = node.read(|view| view.get(VALUES, key)).await.map_err(failed)?;
    value.ok_or((StatusCode::NOT_FOUND, String::new()))
}

async fn list(State(node): State<Node>, Query(filter): Query<Filter>) -> Response<Json<Vec<String>>> {
    let keys = node.read(|view| view.prefix(VALUES, filter.prefix).keys().take(1000).collect());
    keys.await.map(Json).map_err(failed)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let setting = |name| var(name).map_err(|_| format!("set the environment variable {name}"));
    let listener = tokio::net::TcpListener::bind(setting("HTTP")?).await?;
    let mut builder = quorate::builder(setting("DATA")?);
    if let Ok(address) = var("ADDRESS") {
        builder = builder.advertise(address).peers([setting("PEERS")?]).secret(setting("QUORATE_SECRET")?);
    }
    let node = builder.start_tables::<Store>().await?;

    let key = get(read)
        .put(|State(node), Path(key), value| write(node, Command::Put(key, value)))
        .post(|State(node), Path(key), value| write(node, Command::Create(key, value)))
        .delete(|State(node), Path(key)| write(node, Command::Delete(key)));
    let routes = Router::new().route("/keys", get(list)).route("/keys/{*key}", key).with_state(node.clone());
    println!("{}", listener.local_addr()?);
    tokio::select! {
        served = axum::serve(listener, routes) => Ok(served?),
        // A service manager starts the node again.
        stopped = node.stopped() => Err(stopped.to_string().into()),
    }
}
