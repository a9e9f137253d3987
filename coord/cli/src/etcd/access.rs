//! Decides who may use the client ports. etcd has no flags for that, so this reads the variables of `quorate serve`.

use quorate_coord_server::node::{
    self,
    settings::{ROOT_PASSWORD_VARIABLE, Setting, Sources},
};

use crate::{Result, variables::Variables};

const SETTINGS: [&str; 3] = ["allow_anonymous", "allowed_hosts", "root_password_file"];

/// Returns the names of the variables.
pub(super) fn variables() -> impl Iterator<Item = String> {
    let settings = SETTINGS.map(|field| Setting::of(field).variable());
    settings.into_iter().chain([ROOT_PASSWORD_VARIABLE.to_owned()])
}

pub(super) fn apply(variables: &Variables, node: &mut node::Settings) -> Result {
    let mut sources = Sources::default();
    sources.add_flag("data", ".");
    sources.add_variables(|name| {
        let is_read = self::variables().any(|read| read == name);
        variables.get(name).filter(|_| is_read).map(Into::into)
    });
    let given = sources.settings()?;

    node.allowed_hosts.extend(given.allowed_hosts);
    node.root_password_file = given.root_password_file;
    node.launch.has_root_password_variable = variables.contains_key(ROOT_PASSWORD_VARIABLE);
    // In etcd, a listen URL admits everyone who reaches it.
    node.allow_anonymous =
        if sources.has("allow_anonymous") { given.allow_anonymous } else { !node.has_root_password() };
    Ok(())
}
