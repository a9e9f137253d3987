//! Removes the keys from a listing that `object_store` cannot parse.
//!
//! S3 allows any key, such as `a//b`, and one of those would fail its whole page. None of them is an archive's.

use object_store::path::Path;
use quick_xml::escape::unescape;

/// Returns the response to a listing, without such objects and folders.
pub(super) fn without_odd_keys(response: &[u8]) -> String {
    let response = String::from_utf8_lossy(response);
    let response = retain(&response, "Contents", "Key", is_path);
    retain(&response, "CommonPrefixes", "Prefix", |folder| folder.strip_suffix('/').is_some_and(is_path))
}

/// `object_store` would also drop a final slash, and so take a folder's marker for an object.
fn is_path(key: &str) -> bool {
    Path::parse(key).is_ok_and(|path| path.as_ref() == key)
}

/// Keeps each `element` whose `field` is accepted. A key has its `<` escaped, so it cannot be taken for a tag.
fn retain(xml: &str, element: &str, field: &str, is_accepted: fn(&str) -> bool) -> String {
    let mut kept = String::with_capacity(xml.len());
    let mut rest = xml;

    while let Some((before, inner, after)) = split_at(rest, element) {
        kept.push_str(before);

        let is_odd = |(_, text, _)| !unescape(text).is_ok_and(|text| is_accepted(&text));
        if !split_at(inner, field).is_some_and(is_odd) {
            kept.push_str(&rest[before.len()..rest.len() - after.len()]);
        }
        rest = after;
    }

    kept + rest
}

/// Returns what is before, inside and after the first `element`.
pub(super) fn split_at<'a>(xml: &'a str, element: &str) -> Option<(&'a str, &'a str, &'a str)> {
    let (before, rest) = xml.split_once(&format!("<{element}>"))?;
    let (inner, after) = rest.split_once(&format!("</{element}>"))?;
    Some((before, inner, after))
}
