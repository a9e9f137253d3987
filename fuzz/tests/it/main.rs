//! Replays the fuzz corpora and recorded runs of the core.

mod corpus;
mod ledger;
mod readme;
mod replay;
