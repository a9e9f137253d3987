//! The coordination service inside a program: keys, a watch, a lock and an election, without a client port.
//!
//!     cargo run --example embedded

use std::error::Error;

use quorate_coord::{client::Watch, embedded};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let data = tempfile::tempdir()?;
    // For a cluster, add `.advertise(..).peers(..).secret(..)` to the builder.
    let coord = embedded::start(embedded::builder(data.path())).await?;

    let mut changes = coord.watch(Watch::prefix("config/")).await?;
    coord.put("config/color", "blue").await?;
    println!("{:?}", changes.next().await.ok_or("the watch ended")??);

    let lock = coord.lock("migration").await?;
    println!("locked, with the fencing token {}", lock.token());
    lock.release().await?;

    let leadership = coord.campaign("scheduler").await?;
    println!("leading: {}", coord.leader("scheduler").await?.is_some());
    leadership.resign().await?;

    coord.shutdown().await;
    Ok(())
}
