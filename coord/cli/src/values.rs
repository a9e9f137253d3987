//! Parsers for the values of the client's flags.

use std::path::PathBuf;

use clap::builder::{PathBufValueParser, TypedValueParser};
use quorate_coord_api::support::input;
use quorate_coord_client::Endpoint;

/// The items in one occurrence of a flag. The alias keeps clap from reading `Vec<Vec<T>>` as grouped values.
pub(crate) type List<T> = Vec<T>;

/// Parses a list of endpoints.
pub(crate) fn endpoints(text: &str) -> Result<List<Endpoint>, String> {
    let all = input::items(text).map(str::parse).collect::<Result<Vec<Endpoint>, _>>();
    let all = Some(all.map_err(|error| error.to_string())?).filter(|all| !all.is_empty());
    all.ok_or_else(|| "the list is empty: give at least one HOST:PORT".to_owned())
}

/// Parses the path of a file to read.
pub(crate) fn existing_file() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(quorate_coord_server::node::values::existing_file)
}
