//! Writes the responses of the query protocol, from the JSON of the same responses.

use std::fmt::Write as _;

use serde_json::{Value, json};

use super::{content::is_xml_char, error::Error, form::MAPS};

const NAMESPACE: &str = "http://queue.amazonaws.com/doc/2012-11-05/";

pub(super) fn response(action: &str, result: &Value, request_id: u64) -> Vec<u8> {
    let mut writer =
        Writer { action, xml: format!("<?xml version=\"1.0\"?><{action}Response xmlns=\"{NAMESPACE}\">") };
    writer.element(&format!("{action}Result"), result);
    writer.element("ResponseMetadata", &json!({"RequestId": request_id}));
    format!("{}</{action}Response>", writer.xml).into()
}

pub(super) fn error(Error { code, message }: &Error, request_id: u64) -> Vec<u8> {
    let mut writer =
        Writer { action: "", xml: format!("<?xml version=\"1.0\"?><ErrorResponse xmlns=\"{NAMESPACE}\">") };
    writer.element("Error", &json!({"Type": code.fault(), "Code": code.query_code(), "Message": message}));
    writer.element("RequestId", &request_id.into());
    format!("{}</ErrorResponse>", writer.xml).into()
}

struct Writer<'a> {
    action: &'a str,
    xml: String,
}

impl Writer<'_> {
    /// `name` must be one of the protocol's. The keys of a map come from users, so they are written as text.
    fn element(&mut self, name: &str, value: &Value) {
        let _infallible = write!(self.xml, "<{name}>");
        match value {
            Value::Object(fields) => fields.iter().for_each(|(name, value)| self.field(name, value)),
            Value::String(text) => self.text(text),
            other => self.text(&other.to_string()),
        }
        let _infallible = write!(self.xml, "</{name}>");
    }

    /// A list or a map has no element of its own. Each of its members is named in the singular.
    fn field(&mut self, name: &str, value: &Value) {
        let member = match name {
            "Successful" => &format!("{}ResultEntry", self.action),
            "Failed" => "BatchResultErrorEntry",
            "queueUrls" => "QueueUrl",
            name => name.strip_suffix('s').unwrap_or(name),
        };
        match (value, MAPS.iter().find(|(map, _)| *map == member)) {
            (Value::Array(items), _) => items.iter().for_each(|item| self.element(member, item)),
            (Value::Object(pairs), Some((_, key))) => {
                pairs
                    .iter()
                    .for_each(|(name, value)| self.element(member, &json!({*key: name, "Value": value})));
            }
            _ => self.element(name, value),
        }
    }

    fn text(&mut self, text: &str) {
        for char in text.chars() {
            match char {
                '&' => self.xml.push_str("&amp;"),
                '<' => self.xml.push_str("&lt;"),
                '>' => self.xml.push_str("&gt;"),
                // A parser would turn it into a line feed.
                '\r' => self.xml.push_str("&#xD;"),
                char => self.xml.push(if is_xml_char(char) { char } else { char::REPLACEMENT_CHARACTER }),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_text_is_escaped_in_xml() {
        let xml = response("A", &json!({"Successful": [{"Id": "<&\r\u{1}"}], "Tags": {"<b>": "v"}}), 7);
        let result = "<AResult><AResultEntry><Id>&lt;&amp;&#xD;\u{fffd}</Id></AResultEntry>\
                      <Tag><Key>&lt;b&gt;</Key><Value>v</Value></Tag></AResult>\
                      <ResponseMetadata><RequestId>7</RequestId></ResponseMetadata></AResponse>";
        assert!(String::from_utf8(xml).unwrap().ends_with(result));
    }
}
