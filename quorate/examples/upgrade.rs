//! Two releases of one bank, to try a rolling upgrade. Run it like `bank.rs`, with the argument `1` or `2`.
//!
//! Each line of input is a deposit, such as `ada 10`, or in the second release `close ada`. An empty line prints the
//! status.

use std::{env, error::Error, io, process::ExitCode};

use quorate::App;

mod first {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Serialize};

    #[derive(Default, Clone, Serialize, Deserialize)]
    pub(crate) struct Bank {
        balances: BTreeMap<String, u64>,
    }

    #[derive(Serialize, Deserialize)]
    pub(crate) enum Command {
        Deposit(String, u64),
    }

    impl quorate::App for Bank {
        type Command = Command;
        type Reply = u64;

        fn apply(&mut self, Command::Deposit(account, amount): Command) -> u64 {
            let balance = self.balances.entry(account).or_default();
            *balance = balance.saturating_add(amount);
            *balance
        }
    }

    pub(crate) fn parse(word: &str, rest: &str) -> Option<Command> {
        Some(Command::Deposit(word.into(), rest.parse().ok()?))
    }
}

mod second {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Serialize};

    #[derive(Default, Clone, Serialize, Deserialize)]
    pub(crate) struct Bank {
        balances: BTreeMap<String, u64>,
        /// While this is 0, deposits work as in the first release.
        #[serde(default)]
        fee: u64,
    }

    #[derive(Serialize, Deserialize)]
    pub(crate) enum Command {
        Deposit(String, u64),
        Close(String),
    }

    impl quorate::App for Bank {
        type Command = Command;
        type Reply = u64;
        const VERSION: u32 = 2;

        fn migrate(&mut self, version: u32) {
            if version == 2 {
                self.fee = 1;
            }
        }

        fn required_version(command: &Command) -> u32 {
            match command {
                Command::Deposit(..) => 1,
                Command::Close(_) => 2,
            }
        }

        fn apply(&mut self, command: Command) -> u64 {
            match command {
                Command::Deposit(account, amount) => {
                    let balance = self.balances.entry(account).or_default();
                    *balance = balance.saturating_add(amount.saturating_sub(self.fee));
                    *balance
                }
                Command::Close(account) => self.balances.remove(&account).unwrap_or(0),
            }
        }
    }

    pub(crate) fn parse(word: &str, rest: &str) -> Option<Command> {
        match word {
            "close" => Some(Command::Close(rest.into())),
            account => Some(Command::Deposit(account.into(), rest.parse().ok()?)),
        }
    }
}

async fn serve<A: App<Reply = u64>>(
    app: A,
    parse: fn(&str, &str) -> Option<A::Command>,
) -> Result<(), Box<dyn Error>> {
    let setting = |name| env::var(name).map_err(|_| format!("set the environment variable {name}"));
    let node = quorate::builder(setting("DATA")?)
        .advertise(setting("ADDRESS")?)
        .peers([setting("PEERS")?])
        .secret(setting("QUORATE_SECRET")?)
        .start(app)
        .await?;
    for line in io::stdin().lines() {
        match line?.trim().split_once(' ').and_then(|(word, rest)| parse(word, rest)) {
            Some(command) => match node.propose(command).await {
                Ok(balance) => println!("{balance}"),
                Err(error) => println!("{error}"),
            },
            None => println!("version: {}, leader: {}", node.version(), node.leader() == Some(node.id())),
        }
    }
    node.shutdown().await;
    Ok(())
}

#[tokio::main]
async fn main() -> ExitCode {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let result = match env::args().nth(1).as_deref() {
        Some("1") => serve(first::Bank::default(), first::parse).await,
        Some("2") => serve(second::Bank::default(), second::parse).await,
        _ => Err("the argument must be the release to run: 1 or 2".into()),
    };
    let Err(error) = result else { return ExitCode::SUCCESS };
    eprintln!("{error}");
    ExitCode::FAILURE
}
