//! Converts etcd's users and roles.

use std::{
    collections::BTreeMap,
    io::{Read, Seek},
};

use bytes::Bytes;
use quorate_coord_api::pb::{
    authpb::{Permission, Role, User, permission::Type},
    command::{AuthState, Secret, UserState},
};
use ring::{
    digest,
    rand::{SecureRandom as _, SystemRandom},
};

use super::{
    TokenKey,
    bolt::Database,
    state::{big_endian, decode},
};
use crate::escape::escape;

/// The converted users and roles.
pub(super) struct Users {
    pub(super) state: AuthState,
    pub(super) warnings: Vec<String>,
}

/// Reads the buckets `auth`, `authRoles` and `authUsers`.
pub(super) fn read(database: &mut Database<impl Read + Seek>, token_key: TokenKey) -> Result<Users, String> {
    let (mut enabled, mut revision) = (false, 1);
    database.scan("auth", &mut |key, value| {
        match (key, value) {
            (b"authEnabled", [flag @ (0 | 1)]) => enabled = *flag == 1,
            (b"authRevision", _) => revision = big_endian(value)?,
            // Skipping a damaged key could turn authentication off.
            _ => return Err("a setting is unknown or malformed".into()),
        }
        Ok(())
    })?;
    let (mut roles, mut users, mut warnings) = (Vec::<Role>::new(), Vec::new(), Vec::new());
    database.scan("authRoles", &mut |_, value| {
        roles.push(role(decode(value)?, &mut warnings));
        Ok(())
    })?;
    // Adding a user raises the revision, so it is at least 2 if there is one.
    let since = revision.max(2);
    database.scan("authUsers", &mut |_, value| {
        let User { name, password, roles: mut granted, options } = decode(value)?;
        let name = String::from_utf8(name.to_vec()).map_err(|_| "a user's name is not UTF-8")?;
        let no_password = options.is_some_and(|options| options.no_password);
        let password = (!no_password && !password.is_empty()).then_some(Secret { bytes: password });
        // etcd ignores a role that does not exist.
        let exists = |name: &str| roles.binary_search_by(|role| role.name[..].cmp(name.as_bytes())).is_ok();
        granted.retain(|name| name == "root" || exists(name));
        granted.sort();
        granted.dedup();
        users.push(UserState { name, password, no_password, roles: granted, since, logouts: 0 });
        Ok(())
    })?;
    let changes = if users.is_empty() { revision } else { since }.saturating_sub(1);
    let token_key = enabled.then(|| generate(token_key, &users)).transpose()?;
    Ok(Users { state: AuthState { changes, users, roles, token_key }, warnings })
}

/// Sorts and merges a role's permissions. Older etcd releases store them without validation.
fn role(Role { name, key_permission }: Role, warnings: &mut Vec<String>) -> Role {
    let mut merged = BTreeMap::new();
    for Permission { perm_type, key, range_end } in key_permission {
        // No key is empty, so a range from the empty key starts at the smallest one.
        let key = if key.is_empty() && !range_end.is_empty() { Bytes::from_static(&[0]) } else { key };
        let covers_keys = !key.is_empty() && (range_end.is_empty() || *range_end == [0] || key < range_end);
        if !covers_keys || Type::try_from(perm_type).is_err() {
            warnings.push(format!(
                "role \"{}\" has a permission that grants nothing, from \"{}\" to \"{}\". It is not imported",
                escape(&name),
                escape(&key),
                escape(&range_end)
            ));
            continue;
        }
        let kind = merged.entry((key, range_end)).or_insert(perm_type);
        if *kind != perm_type {
            *kind = Type::Readwrite.into();
        }
    }
    let permission = |((key, range_end), perm_type)| Permission { perm_type, key, range_end };
    Role { name, key_permission: merged.into_iter().map(permission).collect() }
}

/// Generates the key that signs tokens.
fn generate(kind: TokenKey, users: &[UserState]) -> Result<Secret, String> {
    let mut hash = digest::Context::new(&digest::SHA256);
    hash.update(b"quorate token key");
    match kind {
        TokenKey::Random => {
            let mut random = [0; 32];
            SystemRandom::new().fill(&mut random).map_err(|_| "the system random number generator failed")?;
            hash.update(&random);
        }
        TokenKey::Derived => {
            // Each hash contains a random 128-bit salt that no API reveals.
            users.iter().filter_map(|user| user.password.as_ref()).for_each(|it| hash.update(&it.bytes));
        }
    }
    Ok(Secret { bytes: Bytes::copy_from_slice(hash.finish().as_ref()) })
}

impl Users {
    /// Returns whether the token key can be guessed if it was [derived](TokenKey::Derived).
    pub(super) fn lacks_secrets(&self) -> bool {
        self.state.token_key.is_some() && self.state.users.iter().all(|user| user.password.is_none())
    }
}
