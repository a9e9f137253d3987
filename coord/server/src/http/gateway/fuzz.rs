//! See [`crate::fuzz::json`].

use std::sync::{Arc, LazyLock};

use prost::Message as _;

use super::{
    json,
    routes::{Method, ROUTES},
};

/// Checks that `body`, as a request to the `n`th method, survives a JSON round trip.
pub fn fuzz(n: usize, body: &[u8]) {
    static METHODS: LazyLock<Vec<Arc<Method>>> = LazyLock::new(|| ROUTES.all());
    let method = &METHODS[n % METHODS.len()];
    let Ok(request) = json::first(body, &method.input) else { return };
    let text = json::of_message(&request).expect("a request has JSON");
    let again = json::first(&text, &method.input).unwrap_or_else(|error| panic!("{text:?}: {error}"));
    assert_eq!(again.encode_to_vec(), request.encode_to_vec(), "{text:?}");
}
