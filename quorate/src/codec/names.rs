//! The outermost names in an application's types.

use serde::{Serialize, de::DeserializeOwned};

use super::{
    outline,
    walk::{self, Group, Token, Visitor},
};

/// The outermost names of an application. They tell it from another one, but not from its own other releases.
#[derive(Clone, PartialEq, Eq, prost::Message)]
#[allow(unreachable_pub, reason = "`Replicate` needs it, which Rust overlooks before 1.95")]
pub struct Application {
    /// The variants or fields of its command.
    #[prost(string, repeated, tag = "1")]
    pub(crate) commands: Vec<String>,
    /// The fields of its state.
    #[prost(string, repeated, tag = "2")]
    pub(crate) fields: Vec<String>,
}

impl Application {
    pub(crate) fn of<Command: DeserializeOwned, State: DeserializeOwned>() -> Self {
        let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        Self {
            commands: owned(outline::outline_of::<Command>().names),
            fields: owned(outline::fields_of::<State>()),
        }
    }

    /// Returns whether a release with the names `self` is another application than the one that recorded `recorded`.
    pub(crate) fn is_foreign_to(&self, recorded: &Self) -> bool {
        // A type without names proves nothing. A later release may have made it flattened or untagged.
        let are_disjoint = |ours: &[String], theirs: &[String]| {
            !ours.is_empty() && !theirs.is_empty() && ours.iter().all(|name| !theirs.contains(name))
        };
        if are_disjoint(&self.commands, &recorded.commands) {
            return true;
        }

        // A release that still has every recorded command is the same application, even if no field is left.
        let knows_all_commands = !recorded.commands.is_empty()
            && recorded.commands.iter().all(|name| self.commands.contains(name));
        are_disjoint(&self.fields, &recorded.fields) && !knows_all_commands
    }
}

/// Returns the variants with which `value` begins, as in `Order::Cancel`. They hold none of its data.
pub(crate) fn leading_variants<T: Serialize>(value: &T) -> Option<String> {
    struct Leading(Vec<&'static str>);

    impl Visitor for Leading {
        fn visit(&mut self, token: Token<'_>) -> Result<(), walk::Error> {
            match token {
                Token::UnitVariant { name, .. } | Token::Open(Group::Variant { name, .. }) => {
                    self.0.push(name);
                }
                Token::Open(Group::Some | Group::Newtype(_)) => {}
                // Only an error can end the walk early.
                _ => return Err(walk::Error(String::new())),
            }
            Ok(())
        }
    }

    let mut leading = Leading(Vec::new());
    let _stopped = walk::walk(value, &mut leading as &mut dyn Visitor);

    let Leading(variants) = leading;
    if variants.is_empty() { None } else { Some(variants.join("::")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_application_is_foreign_only_if_its_names_prove_it() {
        let application = |commands: &str, fields: &str| Application {
            commands: commands.chars().map(String::from).collect(),
            fields: fields.chars().map(String::from).collect(),
        };
        let recorded = application("AB", "xy");
        for (commands, fields, is_foreign) in [
            ("BC", "yz", false),
            ("", "", false),
            ("ABC", "z", false),
            ("CD", "xy", true),
            ("AC", "z", true),
            ("", "z", true),
        ] {
            assert_eq!(
                application(commands, fields).is_foreign_to(&recorded),
                is_foreign,
                "{commands}, {fields}"
            );
        }
    }
}
