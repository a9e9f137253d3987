//! Converts a request of the query protocol to the JSON of the same request.
//!
//! A form spells nested values with dots and numbers the members of lists and maps from 1, as in
//! `MessageAttribute.1.Value.DataType=String`.

use percent_encoding::percent_decode;
use serde_json::{Map, Value};

use super::{
    error::{Code, Error, Result},
    input::{MAX_VALUES, required},
};

/// The name of a valid parameter has 7 parts at most.
const MAX_DEPTH: usize = 8;

/// How many bytes of JSON a byte of a value can become.
pub(super) const EXPANSION: usize = 2;

const NUMBERS: [&str; 6] = [
    "DelaySeconds",
    "MaxNumberOfMessages",
    "MaxNumberOfMessagesPerSecond",
    "MaxResults",
    "VisibilityTimeout",
    "WaitTimeSeconds",
];

const LISTS: [&str; 4] = ["AttributeName", "MessageAttributeName", "MessageSystemAttributeName", "TagKey"];

/// Each map, with the field that holds the key of a member.
pub(super) const MAPS: [(&str, &str); 4] =
    [("Attribute", "Name"), ("MessageAttribute", "Name"), ("MessageSystemAttribute", "Name"), ("Tag", "Key")];

type Fields = Map<String, Value>;

/// Returns the action's name and the JSON. `path` is the request's, which older clients set to the queue's URL.
pub(super) fn parse(form: &[u8], path: &str) -> Result<(String, Vec<u8>)> {
    // JSON would spell each with six bytes.
    if form.iter().any(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace()) {
        return Err(malformed("a control character is not percent-encoded"));
    }
    let mut fields = Fields::new();
    for (count, pair) in form.split(|byte| *byte == b'&').filter(|pair| !pair.is_empty()).enumerate() {
        if count == MAX_VALUES {
            return Err(malformed(&format!("it has more than {MAX_VALUES} parameters")));
        }
        let mut halves = pair.splitn(2, |byte| *byte == b'=');
        let [name, value] = [(); 2].map(|()| decode(halves.next().unwrap_or_default()));
        insert(&mut fields, &name?, value?)?;
    }
    let action = required("Action", fields.get("Action").and_then(Value::as_str))?.to_owned();
    if path != "/" {
        fields.entry("QueueUrl").or_insert_with(|| path.into());
    }
    Ok((action, Value::Object(convert(fields)?).to_string().into()))
}

fn malformed(why: &str) -> Error {
    Code::MalformedQueryString.with(format!("invalid form: {why}"))
}

fn decode(text: &[u8]) -> Result<String> {
    let text = Vec::from_iter(text.iter().map(|byte| if *byte == b'+' { b' ' } else { *byte }));
    Ok(percent_decode(&text).decode_utf8().map_err(|_| malformed("a parameter is not UTF-8"))?.into_owned())
}

/// Adds a parameter to nested objects, with one level for each part of its name.
fn insert(mut fields: &mut Fields, name: &str, value: String) -> Result<()> {
    let conflict =
        || malformed(&format!("the parameter {name:?} conflicts with another, or has too many parts"));
    let mut parts = name.splitn(MAX_DEPTH, '.');
    let mut last = parts.next().unwrap_or_default();
    for part in parts {
        fields = fields
            .entry(last)
            .or_insert_with(|| Fields::new().into())
            .as_object_mut()
            .ok_or_else(conflict)?;
        last = part;
    }
    if last.contains('.') || fields.insert(last.into(), value.into()).is_some() {
        return Err(conflict());
    }
    Ok(())
}

/// Gives the fields of a request or of a batch entry the names and types that they have in JSON.
fn convert(fields: Fields) -> Result<Fields> {
    let mut json = Fields::new();
    for (name, value) in fields {
        // Some SDKs use the plural.
        let singular = name.trim_end_matches('s');
        if let Some((map, key)) = MAPS.iter().find(|(map, _)| *map == singular) {
            let pairs = members(value).into_iter().map(|member| pair(&name, key, member));
            json.insert(format!("{map}s"), pairs.collect::<Result<Fields>>()?.into());
        } else if let Some(list) = LISTS.iter().find(|list| **list == singular) {
            json.insert(format!("{list}s"), members(value).into());
        } else if name.ends_with("BatchRequestEntry") {
            let entries = members(value).into_iter().map(|entry| convert(object(entry)).map(Value::Object));
            json.insert("Entries".into(), entries.collect::<Result<_>>()?);
        } else if NUMBERS.contains(&&*name) {
            let number = value.as_str().and_then(|text| text.parse::<i64>().ok());
            let wrong = || Code::InvalidParameterValue.with(format!("{name} must be a whole number"));
            json.insert(name.clone(), number.ok_or_else(wrong)?.into());
        } else if value != "" {
            // An empty list is spelled like an empty string.
            json.insert(name, value);
        }
    }
    Ok(json)
}

/// Returns the members of a list or map in the order of their numbers. A single one needs no number.
fn members(value: Value) -> Vec<Value> {
    let is_numbered = |fields: &Fields| fields.keys().all(|key| key.parse::<u32>().is_ok());
    match value {
        Value::Object(fields) if is_numbered(&fields) => {
            let mut members = Vec::from_iter(fields);
            members.sort_by_key(|(number, _)| number.parse::<u32>().ok());
            members.into_iter().map(|(_, member)| member).collect()
        }
        empty if empty == "" => Vec::new(),
        single => vec![single],
    }
}

fn pair(map: &str, key: &str, member: Value) -> Result<(String, Value)> {
    let mut member = object(member);
    let name = required(&format!("{map}.N.{key}"), member.get(key).and_then(Value::as_str))?.to_owned();
    Ok((name, member.remove("Value").unwrap_or_else(|| "".into())))
}

fn object(value: Value) -> Fields {
    if let Value::Object(fields) = value { fields } else { Fields::new() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn lists_maps_and_entries_become_json() {
        let form = "Action=A&AttributeName.10=c&AttributeName.2=b+%2B&TagKeys=&Tag.Key=k&XBatchRequestEntry.1.DelaySeconds=5\
                    &XBatchRequestEntry.1.MessageAttribute.1.Name=n&XBatchRequestEntry.1.MessageAttribute.1.Value.DataType=t";
        let (action, body) = parse(form.as_bytes(), "/0/q").unwrap();
        let expected = json!({
            "Action": "A",
            "QueueUrl": "/0/q",
            "AttributeNames": ["b +", "c"],
            "TagKeys": [],
            "Tags": {"k": ""},
            "Entries": [{"DelaySeconds": 5, "MessageAttributes": {"n": {"DataType": "t"}}}],
        });
        assert_eq!((&*action, serde_json::from_slice::<Value>(&body).unwrap()), ("A", expected));
    }

    #[test]
    fn a_map_may_have_a_plural_name() {
        let (_, body) = parse(b"Action=A&Tags.1.Key=k&Tags.1.Value=v", "/").unwrap();
        assert_eq!(serde_json::from_slice::<Value>(&body).unwrap()["Tags"], json!({"k": "v"}));
    }

    #[test]
    fn conversion_to_json_stays_within_the_expansion_factor() {
        for byte in 0..=u8::MAX {
            for spelling in [vec![byte], format!("%{byte:02x}").into()] {
                let form = [b"Action=A&X=", &*spelling.repeat(100)].concat();
                let json = parse(&form, "/").map_or(0, |(_, json)| json.len());
                assert!(json <= EXPANSION * form.len(), "{spelling:?}");
            }
        }
    }

    #[test]
    fn invalid_forms_are_refused() {
        for (form, code) in [
            ("Version=1", Code::MissingParameter),
            ("Action=A&MessageBody=%ff", Code::MalformedQueryString),
            ("Action=A&Action=B", Code::MalformedQueryString),
            ("Action=A&a=1&a.b=2", Code::MalformedQueryString),
            ("Action=A&a.a.a.a.a.a.a.a.a=1", Code::MalformedQueryString),
            ("Action=A&DelaySeconds=soon", Code::InvalidParameterValue),
            ("Action=A&Attribute.1.Value=1", Code::MissingParameter),
        ] {
            assert_eq!(parse(form.as_bytes(), "/").unwrap_err().code, code, "{form}");
        }
    }
}
