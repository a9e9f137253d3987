//! Message bodies and attributes: their validation, JSON form and checksums.

use std::collections::BTreeMap;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use md5::{Digest as _, Md5};
use quorate_coord_api::pb::messaging::Attribute;
use serde::{Deserialize, Serialize, Serializer, de::IgnoredAny};

use super::error::{Code, Result};

/// The only system attribute that a sender can set.
pub(super) const TRACE_HEADER: &str = "AWSTraceHeader";

/// The length limit of an attribute's name, and of its type.
const MAX_NAME_BYTES: usize = 256;

pub(super) type Attributes = BTreeMap<String, AttributeValue>;

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct AttributeValue {
    data_type: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    string_value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    binary_value: Option<String>,
    #[serde(skip_serializing)]
    string_list_values: Option<Vec<IgnoredAny>>,
    #[serde(skip_serializing)]
    binary_list_values: Option<Vec<IgnoredAny>>,
}

/// An MD5 digest. SDKs compare it with their own.
#[derive(Clone, Copy)]
pub(super) struct Checksum(u128);

impl Serialize for Checksum {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{:032x}", self.0))
    }
}

impl Checksum {
    pub(super) fn of_body(body: &[u8]) -> Self {
        Self(u128::from_be_bytes(Md5::digest(body).into()))
    }

    /// `attributes` must be sorted by name. Returns `None` if there are none.
    pub(super) fn of_attributes(attributes: &[Attribute]) -> Option<Self> {
        if attributes.is_empty() {
            return None;
        }
        let mut md5 = Md5::new();
        let field = |md5: &mut Md5, bytes: &[u8]| {
            md5.update((bytes.len() as u32).to_be_bytes());
            md5.update(bytes);
        };
        for attribute in attributes {
            field(&mut md5, attribute.name.as_bytes());
            field(&mut md5, attribute.r#type.as_bytes());
            md5.update([if is_binary(attribute) { 2_u8 } else { 1 }]);
            field(&mut md5, &attribute.value);
        }
        Some(Self(u128::from_be_bytes(md5.finalize().into())))
    }
}

fn is_binary(attribute: &Attribute) -> bool {
    attribute.r#type.starts_with("Binary")
}

pub(super) const fn is_xml_char(char: char) -> bool {
    matches!(char, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..)
}

/// Replaces the characters of a native message's attribute that XML cannot carry. Call it before the checksum.
pub(super) fn fit_to_xml(attribute: &mut Attribute) {
    let fit = |text: &str| text.replace(|char| !is_xml_char(char), "\u{fffd}");
    (attribute.name, attribute.r#type) = (fit(&attribute.name), fit(&attribute.r#type));
    if !is_binary(attribute) {
        attribute.value = fit(&String::from_utf8_lossy(&attribute.value)).into();
    }
}

/// Checks that text has only the characters that SQS allows, which are those of XML.
pub(super) fn check_text(what: &str, text: &str) -> Result<()> {
    // The fold has no branch, so the common case is fast. U+FFFE and U+FFFF start with 0xEF.
    if !text.bytes().fold(false, |any, byte| any | (byte < b' ') | (byte == 0xef)) {
        return Ok(());
    }
    text.chars().find(|it| !is_xml_char(*it)).map_or(Ok(()), |found| {
        let why = format!("{what} contains U+{:04X}, which SQS does not allow: use base64", u32::from(found));
        Err(Code::InvalidMessageContents.with(why))
    })
}

/// Validates a message's attributes, and returns them sorted by name.
pub(super) fn parse_attributes(attributes: Attributes) -> Result<Vec<Attribute>> {
    attributes.into_iter().map(|(name, value)| check_name(&name).and_then(|()| value.parse(name))).collect()
}

/// Validates a message's system attributes, and returns the trace header.
pub(super) fn parse_system_attributes(mut attributes: Attributes) -> Result<Option<Attribute>> {
    let header = attributes.remove_entry(TRACE_HEADER);
    if !attributes.is_empty() || header.as_ref().is_some_and(|(_, value)| value.data_type != "String") {
        let why = format!("the only message system attribute is {TRACE_HEADER}, of type String");
        return Err(Code::InvalidParameterValue.with(why));
    }
    header.map(|(name, value)| value.parse(name)).transpose()
}

fn check_name(name: &str) -> Result<()> {
    let is_allowed = |char: char| char.is_alphanumeric() || matches!(char, '-' | '_');
    let is_reserved =
        |(first, _): (&str, &str)| ["aws", "amazon"].iter().any(|it| first.eq_ignore_ascii_case(it));
    if name.len() <= MAX_NAME_BYTES
        && name.split('.').all(|part| !part.is_empty() && part.chars().all(is_allowed))
        && !name.split_once('.').is_some_and(is_reserved)
    {
        return Ok(());
    }
    Err(Code::InvalidParameterValue.with(format!(
        "a message attribute's name has up to {MAX_NAME_BYTES} letters, digits, hyphens, underscores and single \
         inner periods, and does not start with AWS. or Amazon.: {name:?}"
    )))
}

impl AttributeValue {
    fn parse(self, name: String) -> Result<Attribute> {
        let invalid = |why: &str| Code::InvalidParameterValue.with(format!("the attribute {name} {why}"));
        if [&self.string_list_values, &self.binary_list_values].into_iter().flatten().any(|it| !it.is_empty())
        {
            return Err(Code::UnsupportedOperation.with("message attributes cannot have list values"));
        }
        if self.data_type.len() > MAX_NAME_BYTES {
            return Err(invalid("has a type of more than 256 bytes"));
        }
        check_text("an attribute's type", &self.data_type)?;
        let kind = self.data_type.split('.').next().unwrap_or_default();
        let value = match (kind, self.string_value, self.binary_value) {
            ("Number", Some(text), None) if !text.parse().is_ok_and(f64::is_finite) => {
                return Err(invalid("is not a number"));
            }
            ("String" | "Number", Some(text), None) => {
                check_text("an attribute's value", &text)
                    .map_err(|it| Code::InvalidParameterValue.with(it.message))?;
                Bytes::from(text)
            }
            ("Binary", None, Some(text)) => {
                STANDARD.decode(text).map_err(|_| invalid("is not valid base64"))?.into()
            }
            _ => {
                return Err(invalid(
                    "must be a String or Number with a StringValue, or Binary with a BinaryValue",
                ));
            }
        };
        if value.is_empty() {
            return Err(invalid("is empty"));
        }
        Ok(Attribute { name, r#type: self.data_type, value })
    }

    /// Returns an attribute's name and JSON form.
    pub(super) fn of(attribute: Attribute) -> (String, Self) {
        let value = if is_binary(&attribute) {
            Self { binary_value: Some(STANDARD.encode(&attribute.value)), ..Self::default() }
        } else {
            Self { string_value: Some(String::from_utf8_lossy(&attribute.value).into()), ..Self::default() }
        };
        (attribute.name, Self { data_type: attribute.r#type, ..value })
    }
}

/// Formats a sequence number so that it sorts correctly as text too.
pub(super) fn sequence_number(sequence: u64) -> String {
    format!("{sequence:020}")
}
