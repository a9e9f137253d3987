//! A replicated bank. Each line of input is a deposit, such as `ada 10`; an empty line lists the members.

use std::{collections::BTreeMap, env::var, error::Error, io};

use serde::{Deserialize, Serialize};

#[derive(Default, Clone, Serialize, Deserialize)]
struct Bank(BTreeMap<String, u64>);

#[derive(Serialize, Deserialize)]
struct Deposit(String, u64);

impl quorate::App for Bank {
    type Command = Deposit;
    type Reply = u64;

    fn apply(&mut self, Deposit(account, amount): Deposit) -> u64 {
        let balance = self.0.entry(account).or_default();
        *balance = balance.saturating_add(amount);
        *balance
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let setting = |name| var(name).map_err(|_| format!("set the environment variable {name}"));
    let node = quorate::builder(setting("DATA")?)
        .advertise(setting("ADDRESS")?)
        .peers([setting("PEERS")?])
        .secret(setting("QUORATE_SECRET")?)
        .start(Bank::default())
        .await?;
    for line in io::stdin().lines() {
        match line?.trim().split_once(' ') {
            Some((name, amount)) => {
                println!("{}", node.propose(Deposit(name.into(), amount.parse()?)).await?);
            }
            None => println!("{:?}", node.members().await?),
        }
    }
    node.shutdown().await;
    Ok(())
}
