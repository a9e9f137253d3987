//! Converts messages and errors to and from the JSON of etcd's gateway.
//!
//! This is the protobuf JSON mapping with the original field names: 64-bit integers are strings, bytes are
//! base64, enums are names, and default values are omitted.

use std::io;

use bytes::Bytes;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, SerializeOptions};
use serde::Serialize;
use serde_json::{Deserializer, Serializer, Value, ser::Formatter};
use tonic::{Code, Status};

/// The maximum number of objects, arrays and members in a request. Each takes two bytes of text but hundreds
/// of bytes while it is parsed.
const PARTS: usize = 100_000;

/// Parses the first message in a body and ignores the rest. An empty body yields an empty message.
pub(super) fn first(body: &[u8], message: &MessageDescriptor) -> Result<DynamicMessage, Status> {
    if body.iter().filter(|byte| matches!(byte, b'{' | b'[' | b',')).count() > PARTS {
        return Err(Status::invalid_argument(format!(
            "a JSON request may have at most {PARTS} objects, arrays and members"
        )));
    }
    let value = Deserializer::from_slice(body).into_iter::<Value>().next();
    match value.transpose().map_err(|error| refused(&error))? {
        None | Some(Value::Null) => Ok(DynamicMessage::new(message.clone())),
        Some(mut value) => {
            normalize(&mut value, message);
            DynamicMessage::deserialize(message.clone(), value).map_err(|error| refused(&error))
        }
    }
}

fn refused(error: &serde_json::Error) -> Status {
    Status::invalid_argument(format!("invalid JSON request: {error}"))
}

/// Adapts the input that etcd accepts to what the descriptor allows.
///
/// Drops unknown fields, which a newer client may send. (The deserializer's option for this would also ignore
/// unknown enum names.) Removes line breaks from base64, which many tools insert.
fn normalize(value: &mut Value, message: &MessageDescriptor) {
    let Value::Object(fields) = value else { return };
    fields.retain(|name, value| {
        let field = message.get_field_by_json_name(name).or_else(|| message.get_field_by_name(name));
        match (field.as_ref().map(FieldDescriptor::kind), value) {
            (Some(Kind::Bytes), Value::String(text)) => text.retain(|c| !matches!(c, '\r' | '\n')),
            (Some(Kind::Message(inner)), Value::Array(values)) => {
                values.iter_mut().for_each(|value| normalize(value, &inner));
            }
            (Some(Kind::Message(inner)), value) => normalize(value, &inner),
            _ => {}
        }
        field.is_some()
    });
}

/// Serializes a unary response.
pub(super) fn of_message(message: &DynamicMessage) -> Result<Bytes, Status> {
    write(&EtcdJson(message), b"")
}

/// Serializes one streamed response as a line.
pub(super) fn of_result(message: &DynamicMessage) -> Result<Bytes, Status> {
    #[derive(Serialize)]
    struct Result<'a> {
        result: EtcdJson<'a>,
    }
    write(&Result { result: EtcdJson(message) }, b"\n")
}

/// Serializes the error of a unary call.
pub(super) fn of_error(status: &Status) -> Bytes {
    #[derive(Serialize)]
    struct Error<'a> {
        error: &'a str,
        code: i32,
        message: &'a str,
    }
    let (message, code) = (status.message(), status.code().into());
    write(&Error { error: message, code, message }, b"").unwrap_or_default()
}

/// Serializes the error that ends a stream as a line.
pub(super) fn of_last_error(status: &Status) -> Bytes {
    #[derive(Serialize)]
    struct Line<'a> {
        error: Error<'a>,
    }
    #[derive(Serialize)]
    struct Error<'a> {
        grpc_code: i32,
        http_code: u16,
        message: &'a str,
        http_status: &'a str,
    }
    let http = http_status(status);
    let error = Error {
        grpc_code: status.code().into(),
        http_code: http.as_u16(),
        message: status.message(),
        http_status: http.canonical_reason().unwrap_or_default(),
    };
    write(&Line { error }, b"\n").unwrap_or_default()
}

/// Maps a gRPC status to an HTTP status.
pub(super) fn http_status(status: &Status) -> http::StatusCode {
    use http::StatusCode as Http;
    match status.code() {
        Code::Ok => Http::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => Http::BAD_REQUEST,
        Code::Unauthenticated => Http::UNAUTHORIZED,
        Code::PermissionDenied => Http::FORBIDDEN,
        Code::NotFound => Http::NOT_FOUND,
        Code::Cancelled => Http::REQUEST_TIMEOUT,
        Code::AlreadyExists | Code::Aborted => Http::CONFLICT,
        // Clients repeat a request after 429.
        Code::ResourceExhausted if status.message().starts_with(crate::status::TOO_LARGE) => {
            Http::PAYLOAD_TOO_LARGE
        }
        Code::ResourceExhausted => Http::TOO_MANY_REQUESTS,
        Code::Unimplemented => Http::NOT_IMPLEMENTED,
        Code::Unavailable => Http::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => Http::GATEWAY_TIMEOUT,
        Code::Unknown | Code::Internal | Code::DataLoss => Http::INTERNAL_SERVER_ERROR,
    }
}

/// Serializes a message as etcd does.
struct EtcdJson<'a>(&'a DynamicMessage);

impl Serialize for EtcdJson<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize_with_options(serializer, &SerializeOptions::new().use_proto_field_name(true))
    }
}

fn write(value: &impl Serialize, end: &[u8]) -> Result<Bytes, Status> {
    let mut text = Vec::new();
    let written = value.serialize(&mut Serializer::with_formatter(&mut text, Escaping));
    written
        .map_err(|error| Status::internal(format!("quorate: cannot encode the response as JSON: {error}")))?;
    text.extend_from_slice(end);
    Ok(text.into())
}

/// Escapes characters that are special in HTML or JavaScript, as Go's JSON encoder does.
struct Escaping;

impl Formatter for Escaping {
    fn write_string_fragment<W: io::Write + ?Sized>(&mut self, text: &mut W, part: &str) -> io::Result<()> {
        let special = |c: char| matches!(c, '<' | '>' | '&' | '\u{2028}' | '\u{2029}');
        let mut from = 0;
        for (at, found) in part.match_indices(special) {
            text.write_all(part.get(from..at).unwrap_or_default().as_bytes())?;
            for c in found.chars() {
                write!(text, "\\u{:04x}", u32::from(c))?;
            }
            from = at + found.len();
        }
        text.write_all(part.get(from..).unwrap_or_default().as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use prost_reflect::DescriptorPool;
    use quorate_coord_api::pb::{
        DESCRIPTORS,
        etcdserverpb::{AuthUserListResponse, RangeRequest, RangeResponse, ResponseHeader},
        mvccpb::KeyValue,
    };

    use super::*;

    fn definition(name: &str) -> MessageDescriptor {
        DescriptorPool::decode(DESCRIPTORS).unwrap().get_message_by_name(name).unwrap()
    }

    fn json(name: &str, message: &impl prost::Message) -> String {
        let message = DynamicMessage::decode(definition(name), &*message.encode_to_vec()).unwrap();
        String::from_utf8(of_message(&message).unwrap().into()).unwrap()
    }

    fn range(text: &str) -> Result<RangeRequest, Status> {
        first(text.as_bytes(), &definition("etcdserverpb.RangeRequest")).map(|message| {
            assert_eq!(message.unknown_fields().count(), 0);
            RangeRequest::decode(&*message.encode_to_vec()).unwrap()
        })
    }

    #[test]
    fn responses_are_encoded_like_etcds() {
        let header = ResponseHeader { cluster_id: u64::MAX, member_id: 1, revision: 4, raft_term: 2 };
        let kv = KeyValue {
            key: "foo".into(),
            version: -1,
            value: vec![0xfb, 0xff].into(),
            ..KeyValue::default()
        };
        let found = RangeResponse { header: Some(header), kvs: vec![kv], more: true, count: 1 };
        assert_eq!(
            json("etcdserverpb.RangeResponse", &found),
            "{\"header\":{\"cluster_id\":\"18446744073709551615\",\"member_id\":\"1\",\"revision\":\"4\",\"raft_term\":\"2\"},\
             \"kvs\":[{\"key\":\"Zm9v\",\"version\":\"-1\",\"value\":\"+/8=\"}],\"more\":true,\"count\":\"1\"}"
        );
        assert_eq!(json("etcdserverpb.RangeResponse", &RangeResponse::default()), "{}");
    }

    /// Matches etcd's response at `/v3/auth/user/list` byte for byte.
    #[test]
    fn html_special_characters_are_escaped() {
        let name = "a<b>&\u{2028}\u{1}\"\\\u{7f}é";
        let users = AuthUserListResponse { header: None, users: vec![name.into()] };
        assert_eq!(
            json("etcdserverpb.AuthUserListResponse", &users),
            "{\"users\":[\"a\\u003cb\\u003e\\u0026\\u2028\\u0001\\\"\\\\\u{7f}é\"]}"
        );
    }

    #[test]
    fn accepts_every_request_spelling_that_etcd_accepts() {
        let whole = RangeRequest {
            key: "foo".into(),
            range_end: "fop".into(),
            limit: 1,
            sort_order: 2,
            serializable: true,
            ..RangeRequest::default()
        };
        for text in [
            r#"{"key":"Zm9v","range_end":"Zm9w","limit":"1","sort_order":"DESCEND","serializable":true}"#,
            r#"{"key":"Zm9v","rangeEnd":"Zm9w","limit":1,"sortOrder":2,"serializable":true,"revision":null}"#,
            r#" {"key":"Zm\n9v\r\n","range_end":"Zm9w","limit":1,"sort_order":2,"serializable":true,"x":[{}]} {"#,
        ] {
            assert_eq!(range(text).unwrap(), whole, "{text}");
        }
        for empty in ["", " \n", "null", "{}", r#"{"key":null}"#, r#"{"key":""}"#, r#"{"KEY":"Zm9v"}"#] {
            assert_eq!(range(empty).unwrap(), RangeRequest::default(), "{empty}");
        }
    }

    #[test]
    fn malformed_json_is_an_invalid_argument() {
        for text in [
            "{\"key\":",
            "{'key':'Zm9v'}",
            "{\"key\":\"Zm9v\",}",
            "[]",
            "5",
            r#"{"key":5}"#,
            r#"{"key":"!!!!"}"#,
            r#"{"limit":"x"}"#,
            r#"{"limit":1.5}"#,
            r#"{"limit":9223372036854775808}"#,
            r#"{"limit":true}"#,
            r#"{"serializable":"true"}"#,
            r#"{"sort_order":"descend"}"#,
            r#"{"sort_order":"2"}"#,
            "\u{feff}{}",
        ] {
            let error = range(text).expect_err(text);
            assert_eq!(error.code(), Code::InvalidArgument, "{text}: {error}");
            assert!(error.message().starts_with("invalid JSON request: "), "{text}: {error}");
        }
    }

    #[test]
    fn rejects_excessive_json_nesting() {
        let text = r#"{"success":[{"request_txn":"#.repeat(10_000);
        let error = first(text.as_bytes(), &definition("etcdserverpb.TxnRequest")).unwrap_err();
        assert!(error.message().contains("recursion limit"), "{error}");
    }
}
