//! The names in an application's types, by which members tell what each other's release can decode (decision 52).
//!
//! A variant is identified by its *path*: the variants, fields and positions that lead to it, such as `/Pay/method/Card`.
//! Paths do not include the names of types, so renaming one changes nothing.

use std::{collections::BTreeSet, panic::catch_unwind};

use serde::{Serialize, de::DeserializeOwned};

use super::{
    trace::{self, FindFork, Fork},
    walk::{self, Group, Token, Visitor},
};

/// Bounds the time for a huge type, and the size of the list of its variants.
const MAX_ROUTES: usize = 10_000;

/// The names that one release knows.
#[derive(Clone, Default, Debug)]
#[allow(unreachable_pub, reason = "`Replicate` needs it, which Rust overlooks before 1.95")]
pub struct Names {
    pub(crate) application: Application,
    variants: Vec<Variant>,
}

/// The outermost names of an application. They tell it from another one, but not from its own other releases.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Application {
    /// The variants or fields of its command.
    #[prost(string, repeated, tag = "1")]
    pub(crate) commands: Vec<String>,
    /// The fields of its state.
    #[prost(string, repeated, tag = "2")]
    pub(crate) fields: Vec<String>,
}

/// A variant of an enum in a command.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(unreachable_pub, reason = "`Replicate` needs it, which Rust overlooks before 1.95")]
pub struct Variant {
    /// The path of the enum.
    parent: String,
    /// The enum's name in this release.
    of: &'static str,
    name: &'static str,
    /// The variants that enclose it, outermost first.
    within: Vec<&'static str>,
    /// The same for its namesakes that are nested more deeply. Enums of different modules can have the same name.
    namesakes: Vec<Vec<&'static str>>,
}

impl Names {
    pub(crate) fn of<Command: DeserializeOwned, State: DeserializeOwned>() -> Self {
        Self::trace(trace::find_fork::<Command>, trace::fields_of::<State>())
    }

    fn trace(find_fork: FindFork, fields: &[&str]) -> Self {
        let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let commands = match find_fork(&[]) {
            Some(Fork::Enum { variants: names, .. } | Fork::Struct { fields: names, .. }) => owned(names),
            Some(Fork::Tuple(_)) | None => Vec::new(),
        };

        let mut search =
            Search { find_fork, route: Vec::new(), outer: Vec::new(), routes: 0, variants: Vec::new() };
        search.explore("");

        let application = Application { commands, fields: owned(fields) };
        Self { application, variants: search.variants }
    }

    /// Returns the paths of all variants.
    pub(crate) fn paths(&self) -> Vec<String> {
        self.variants.iter().map(Variant::path).collect()
    }

    /// Returns the variants that a release with these [paths](Names::paths) cannot decode.
    pub(crate) fn unknown_to(&self, paths: &[String]) -> Vec<Variant> {
        let known: BTreeSet<&str> = paths.iter().map(String::as_str).collect();
        let enums: BTreeSet<&str> = known.iter().filter_map(|path| Some(path.rsplit_once('/')?.0)).collect();

        // A release that shows no enum at a path may decode it in some other way.
        let is_unknown =
            |variant: &&Variant| enums.contains(&*variant.parent) && !known.contains(&*variant.path());
        self.variants.iter().filter(is_unknown).map(|variant| self.with_namesakes(variant)).collect()
    }

    fn with_namesakes(&self, variant: &Variant) -> Variant {
        let is_namesake = |other: &&Variant| {
            other.of == variant.of && other.name == variant.name && other.within.len() > variant.within.len()
        };
        let namesakes = self.variants.iter().filter(is_namesake).map(|other| other.within.clone()).collect();
        Variant { namesakes, ..variant.clone() }
    }
}

impl Application {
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

impl Variant {
    fn path(&self) -> String {
        format!("{}/{}", self.parent, self.name)
    }

    /// Returns whether `value` has this variant. In a recursive type, it can be at any depth.
    pub(crate) fn is_in<T: Serialize>(&self, value: &T) -> bool {
        let mut finder = Finder { wanted: self, open: Vec::new(), is_found: false };
        // Encoding the value reports the same error.
        let _unencodable = walk::walk(value, &mut finder as &mut dyn Visitor);
        finder.is_found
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

impl std::fmt::Display for Variant {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}::{}", self.of, self.name)
    }
}

struct Finder<'a> {
    wanted: &'a Variant,
    /// The groups that enclose the current token, each with its name if it is a variant.
    open: Vec<Option<&'static str>>,
    is_found: bool,
}

impl Visitor for Finder<'_> {
    fn visit(&mut self, token: Token<'_>) -> Result<(), walk::Error> {
        if let Token::UnitVariant { of, name } | Token::Open(Group::Variant { of, name }) = token
            && of == self.wanted.of
            && name == self.wanted.name
        {
            let within: Vec<_> = self.open.iter().flatten().copied().collect();
            let is_namesake = self.wanted.namesakes.iter().any(|other| within.ends_with(other));
            self.is_found |= within.ends_with(&self.wanted.within) && !is_namesake;
        }

        match token {
            Token::Open(Group::Variant { name, .. }) => self.open.push(Some(name)),
            Token::Open(_) => self.open.push(None),
            Token::Close => {
                self.open.pop();
            }
            _ => {}
        }
        Ok(())
    }
}

/// A depth-first search through a type.
struct Search {
    find_fork: FindFork,
    route: Vec<usize>,
    /// The forks on the route.
    outer: Vec<Fork>,
    routes: usize,
    variants: Vec<Variant>,
}

impl Search {
    fn explore(&mut self, path: &str) {
        self.routes += 1;

        // The application's code sees values that it may not expect, so it may panic.
        let Self { find_fork, route, .. } = &*self;
        let Ok(Some(fork)) = catch_unwind(|| find_fork(route)) else { return };

        let choices: Vec<String> = match fork {
            // The type contains itself, and is already being explored.
            Fork::Enum { .. } | Fork::Struct { .. } if self.outer.contains(&fork) => return,
            Fork::Enum { name, variants } => {
                self.record_variants(path, name, variants);
                variants.iter().map(ToString::to_string).collect()
            }
            Fork::Struct { fields, .. } => fields.iter().map(ToString::to_string).collect(),
            Fork::Tuple(len) => (0..len).map(|position| position.to_string()).collect(),
        };

        self.outer.push(fork);
        for (choice, name) in choices.iter().enumerate() {
            if self.routes < MAX_ROUTES {
                self.route.push(choice);
                self.explore(&format!("{path}/{name}"));
                self.route.pop();
            }
        }
        self.outer.pop();
    }

    /// Records the variants of the enum `of`, which is at `path`.
    fn record_variants(&mut self, path: &str, of: &'static str, names: &[&'static str]) {
        let within = self.enclosing_variants();
        for name in names {
            self.variants.push(Variant {
                parent: path.to_owned(),
                of,
                name,
                within: within.clone(),
                namesakes: Vec::new(),
            });
        }
    }

    fn enclosing_variants(&self) -> Vec<&'static str> {
        let chosen = self.outer.iter().zip(&self.route).filter_map(|(fork, choice)| match fork {
            Fork::Enum { variants, .. } => variants.get(*choice).copied(),
            Fork::Struct { .. } | Fork::Tuple(_) => None,
        });
        chosen.collect()
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, net::IpAddr};

    use serde::Deserialize;

    use super::*;

    #[derive(Serialize, Deserialize)]
    enum Command {
        Pay { methods: Vec<Method>, from: IpAddr },
        After(u64, String, Option<Box<Command>>),
        Prefer(BTreeMap<String, (bool, Method)>),
        Close,
    }

    #[derive(Serialize, Deserialize)]
    enum Method {
        Cash,
        Card(u64),
    }

    /// The previous release, whose types have other names.
    #[derive(Deserialize)]
    #[expect(dead_code, reason = "only its names are used")]
    enum Older {
        Pay { methods: Vec<OlderMethod>, from: IpAddr },
        After(u64, String, Option<Box<Older>>),
        Prefer(serde::de::IgnoredAny),
    }

    #[derive(Deserialize)]
    enum OlderMethod {
        Cash,
    }

    #[test]
    fn finds_variants_behind_fields_collections_and_tuples() {
        let expected = [
            "/Pay",
            "/After",
            "/Prefer",
            "/Close",
            "/Pay/methods/Cash",
            "/Pay/methods/Card",
            "/Prefer/1/1/Cash",
            "/Prefer/1/1/Card",
        ];
        assert_eq!(Names::of::<Command, ()>().paths(), expected);
        assert!(Names::of::<String, ()>().paths().is_empty());
    }

    #[test]
    fn a_variant_is_unknown_only_where_the_other_release_has_an_enum_without_it() {
        let unknown = Names::of::<Command, ()>().unknown_to(&Names::of::<Older, ()>().paths());
        assert_eq!(unknown.iter().map(Variant::path).collect::<Vec<_>>(), ["/Close", "/Pay/methods/Card"]);

        let [close, card] = &unknown[..] else { unreachable!() };
        let pay = |method| Command::Pay { methods: vec![Method::Cash, method], from: [127, 0, 0, 1].into() };
        assert!(card.is_in(&pay(Method::Card(1))) && !card.is_in(&pay(Method::Cash)));
        assert!(close.is_in(&Command::After(1, String::new(), Some(Box::new(Command::Close)))));
        assert_eq!(card.to_string(), "Method::Card");
    }

    #[test]
    fn a_variant_is_not_confused_with_one_of_another_enum_with_the_same_name() {
        #[derive(Serialize, Deserialize)]
        #[serde(rename = "Op")]
        enum Inner {
            Push,
            Clear,
        }

        #[derive(Serialize, Deserialize)]
        enum Op {
            Map(Inner),
            Queue(Inner),
            Clear,
        }

        let known = ["/Map", "/Queue", "/Map/Push", "/Map/Clear", "/Queue/Push"].map(String::from);
        let unknown = Names::of::<Op, ()>().unknown_to(&known);
        let is_refused = |op| unknown.iter().any(|variant| variant.is_in(&op));
        assert!(is_refused(&Op::Clear) && is_refused(&Op::Queue(Inner::Clear)));
        assert!(!is_refused(&Op::Map(Inner::Clear)) && !is_refused(&Op::Queue(Inner::Push)));
    }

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
