//! [`Part`]: describes a key type, so that a table can record it and print its keys.

use std::fmt::Write as _;

use super::encoding::Decode;

/// One value in a key. A tuple or a struct is its parts in order, so nesting them changes nothing.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Part {
    /// The Rust type, for messages.
    #[prost(string, tag = "1")]
    name: String,
    #[prost(enumeration = "Kind", tag = "2")]
    kind: i32,
    /// The length of a number, in bytes.
    #[prost(uint32, tag = "3")]
    width: u32,
    /// The field that begins with this part, or the variant that it stands for.
    #[prost(string, tag = "4")]
    label: String,
    /// The variants of an enum, or the contents of a variant.
    #[prost(message, repeated, tag = "5")]
    parts: Vec<Self>,
}

/// How a part is encoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, prost::Enumeration)]
pub(super) enum Kind {
    Unsigned = 0,
    Signed = 1,
    Text = 2,
    Enum = 3,
    Variant = 4,
}

impl Part {
    pub(super) fn new(name: &str, kind: Kind, width: usize) -> Self {
        Self { name: name.to_owned(), kind: kind.into(), width: width as u32, ..Self::default() }
    }

    /// Describes an enum.
    #[must_use]
    pub fn of_enum(name: &str, variants: Vec<Self>) -> Self {
        Self { parts: variants, ..Self::new(name, Kind::Enum, 0) }
    }

    /// Describes a variant that holds a `K`.
    #[must_use]
    pub fn of_variant<K: Decode>(name: &str) -> Self {
        Self { label: name.to_owned(), parts: parts_of::<K>(), ..Self::new(name, Kind::Variant, 0) }
    }

    /// Appends the parts of a field that holds a `K`.
    pub fn add_field<K: Decode>(name: &str, out: &mut Vec<Self>) {
        let first = out.len();
        K::describe(out);

        // The field of a newtype has no name.
        if !name.is_empty()
            && let Some(part) = out.get_mut(first)
        {
            part.label =
                if part.label.is_empty() { name.to_owned() } else { format!("{name}.{}", part.label) };
        }
    }

    /// Takes this part from the front of `bytes`, and prints it.
    fn print(&self, bytes: &mut &[u8], out: &mut String) -> Option<()> {
        match self.kind() {
            Kind::Text => {
                let text = Vec::decode(bytes)?;
                write!(out, "{:?}", String::from_utf8_lossy(&text)).ok()
            }
            Kind::Enum => {
                let position = u8::decode(bytes)?;
                let variant = self.parts.get(usize::from(position))?;
                variant.print(bytes, out)
            }
            Kind::Variant if self.parts.is_empty() => out.write_str(&self.label).ok(),
            Kind::Variant => {
                let contents = print_front(&self.parts, bytes)?;
                write!(out, "{}({contents})", self.label).ok()
            }
            Kind::Unsigned | Kind::Signed => {
                let digits = bytes.split_off(..self.width as usize)?;
                self.print_number(digits, out)
            }
        }
    }

    /// Prints an integer in decimal, and a `bool`, an array or a UUID in hexadecimal.
    fn print_number(&self, digits: &[u8], out: &mut String) -> Option<()> {
        let is_integer = self.name.starts_with(['u', 'i']);
        if !is_integer {
            return digits.iter().try_for_each(|byte| write!(out, "{byte:02x}")).ok();
        }

        let number = digits.iter().fold(0, |number, byte| number << 8 | u128::from(*byte));
        let sign_bit = 1_u128.checked_shl((8 * self.width).checked_sub(1)?)?;
        match self.kind() {
            Kind::Signed => write!(out, "{}", number.wrapping_sub(sign_bit).cast_signed()).ok(),
            _ => write!(out, "{number}").ok(),
        }
    }
}

pub(in crate::tables) fn parts_of<K: Decode>() -> Vec<Part> {
    let mut parts = Vec::new();
    K::describe(&mut parts);
    parts
}

/// Prints a key, or returns `None` if it does not consist of `parts`.
pub(in crate::tables) fn print(parts: &[Part], mut key: &[u8]) -> Option<String> {
    print_front(parts, &mut key).filter(|_| key.is_empty())
}

fn print_front(parts: &[Part], bytes: &mut &[u8]) -> Option<String> {
    let mut out = String::new();
    for part in parts {
        if !out.is_empty() {
            out.push_str(", ");
        }
        part.print(bytes, &mut out)?;
    }
    Some(out)
}

/// Names the type of a key.
pub(in crate::tables) fn type_name(parts: &[Part]) -> String {
    match parts {
        [only] => format!("`{}`", only.name),
        _ => format!("`({})`", parts.iter().map(|part| &*part.name).collect::<Vec<_>>().join(", ")),
    }
}

/// Checks that the keys which were written as `stored` mean the same when they are read as `own`.
pub(in crate::tables) fn check_fit(stored: &[Part], own: &[Part]) -> Result<(), String> {
    let is_alike = |(a, b): (&Part, &Part)| a.kind == b.kind && a.width == b.width;
    if stored.len() != own.len() || !stored.iter().zip(own).all(is_alike) {
        return Err(format!("its keys are {}, not {}", type_name(stored), type_name(own)));
    }
    check_positions(stored, own, "field")?;

    for (stored, own) in stored.iter().zip(own) {
        check_positions(&stored.parts, &own.parts, "variant")?;

        // An enum may gain variants at its end, and a rollback takes them away again.
        for (stored, own) in stored.parts.iter().zip(&own.parts) {
            check_fit(&stored.parts, &own.parts)
                .map_err(|why| format!("in the variant `{}`, {why}", own.label))?;
        }
    }
    Ok(())
}

/// Only the position of a field or a variant is stored. It may get another name, but not another position.
fn check_positions(stored: &[Part], own: &[Part], noun: &str) -> Result<(), String> {
    for (position, Part { label, .. }) in own.iter().enumerate() {
        let is_stored = stored.iter().any(|part| part.label == *label);
        let is_in_place = stored.get(position).is_some_and(|part| part.label == *label);
        if !label.is_empty() && is_stored && !is_in_place {
            return Err(format!("the {noun} `{label}` of its keys has moved to another position"));
        }
    }
    Ok(())
}
