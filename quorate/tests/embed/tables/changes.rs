//! Each change of a row's type that the reference allows is made, rolled back and made again.

use std::{fmt::Debug, marker::PhantomData, path::Path};

use quorate::tables::{AnyTable, Table, TableApp, Tx};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::eager;
use crate::support::within;

trait Row: PartialEq + Debug + Serialize + DeserializeOwned + Send + 'static {
    fn sample() -> Self;
}

macro_rules! rows {
    ($($name:ident { $($(#[$attribute:meta])* $field:ident: $type:ty = $value:expr),+ })+) => {$(
        #[derive(PartialEq, Debug, Serialize, Deserialize)]
        struct $name {
            $($(#[$attribute])* $field: $type),+
        }

        impl Row for $name {
            fn sample() -> Self {
                Self { $($field: $value),+ }
            }
        }
    )+};
}

#[derive(PartialEq, Debug, Default, Serialize, Deserialize)]
enum Stage {
    #[default]
    Paid,
}

#[derive(PartialEq, Debug, Serialize, Deserialize)]
enum RenamedStage {
    #[serde(rename = "Paid")]
    Settled,
}

rows! {
    First { cents: u32 = 7, stage: Stage = Stage::Paid }
    Added {
        cents: u32 = 7,
        stage: Stage = Stage::Paid,
        #[serde(default)] tip: u64 = 0,
        #[serde(default)] is_gift: bool = false,
        #[serde(default)] coupon: Option<u8> = None,
        #[serde(default)] note: String = String::new(),
        #[serde(default)] tags: Vec<u8> = Vec::new()
    }
    AddedEnum { cents: u32 = 7, stage: Stage = Stage::Paid, #[serde(default)] refund: Stage = Stage::Paid }
    Renamed { #[serde(rename = "cents")] price: u32 = 7, stage: RenamedStage = RenamedStage::Settled }
    Widened { cents: u64 = 7, stage: Stage = Stage::Paid }

    Aliased { #[serde(alias = "cents")] price: u32 = 7, stage: Stage = Stage::Paid }
    TooWide { cents: u128 = 7, stage: Stage = Stage::Paid }
    AddedText { cents: u32 = 7, stage: Stage = Stage::Paid, #[serde(default)] tip: String = "0".into() }
}

struct Shop<R, const VERSION: u32>(PhantomData<R>);

impl<R: Row, const VERSION: u32> Shop<R, VERSION> {
    const ROWS: Table<u8, R> = Table::new("rows");

    /// Starts this release without a switch, adds the row `key`, and checks all rows.
    async fn serve(dir: &Path, key: u8) -> quorate::Result<()> {
        let node = within(eager(quorate::builder(dir)).switch_manually(true).start_tables::<Self>()).await?;
        node.propose(key).await.unwrap().unwrap();
        node.raft().snapshot().await.unwrap();

        let rows = node.read(|view| view.iter(Self::ROWS).collect::<Vec<_>>()).await.unwrap();
        assert_eq!(rows, Vec::from_iter((0..=key).map(|key| (key, R::sample()))));
        node.shutdown().await;
        Ok(())
    }
}

impl<R: Row, const VERSION: u32> TableApp for Shop<R, VERSION> {
    type Command = u8;
    type Reply = ();
    type Error = ();
    const VERSION: u32 = VERSION;
    const TABLES: &'static [&'static dyn AnyTable] = &[&Self::ROWS];

    fn apply(tx: &mut Tx, key: u8) -> Result<(), ()> {
        tx.insert(Self::ROWS, key, R::sample());
        Ok(())
    }
}

async fn assert_allowed<Old: Row, New: Row>() {
    let dir = tempfile::tempdir().unwrap();
    for round in 0..2 {
        Shop::<Old, 1>::serve(dir.path(), 2 * round).await.unwrap();
        Shop::<New, 2>::serve(dir.path(), 2 * round + 1).await.unwrap();
    }
}

async fn assert_refused<New: Row>() {
    let dir = tempfile::tempdir().unwrap();
    Shop::<First, 1>::serve(dir.path(), 0).await.unwrap();
    Shop::<New, 2>::serve(dir.path(), 1).await.unwrap_err();
    Shop::<First, 1>::serve(dir.path(), 1).await.unwrap();
}

#[tokio::test]
async fn an_allowed_change_can_be_rolled_back_and_repeated() {
    assert_allowed::<First, Added>().await;
    assert_allowed::<Added, First>().await;
    assert_allowed::<First, AddedEnum>().await;
    assert_allowed::<First, Renamed>().await;
    assert_allowed::<First, Widened>().await;
}

#[tokio::test]
async fn any_other_change_is_refused_before_it_writes() {
    assert_refused::<Aliased>().await;
    assert_refused::<TooWide>().await;
    assert_refused::<AddedText>().await;
}
