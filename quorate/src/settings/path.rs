//! Paths. People write them as for a shell, also where no shell reads them: in files, units and containers.

use std::{
    env,
    ffi::{OsStr, OsString},
    path::{Path, PathBuf},
};

use super::{refuse_comment, trim, unquote};

/// Plain and typographic quotes.
const QUOTES: [char; 7] = ['"', '\'', '`', '“', '”', '‘', '’'];

/// Parses a path: removes the whitespace and quotes around it, and expands `~`, `$NAME` and `${NAME}`.
///
/// A path that [is in use](is_in_use) as it is written stays as it is.
pub fn path(written: impl AsRef<OsStr>) -> Result<PathBuf, String> {
    path_in(Path::new(""), written.as_ref())
}

/// Like [`path`], for a path that is relative to `base`.
pub fn path_in(base: &Path, written: &OsStr) -> Result<PathBuf, String> {
    if is_pem(written) {
        return Err("expected the path of a PEM file, not its contents".to_owned());
    }

    let literal = base.join(written);
    let Some(text) = written.to_str() else { return Ok(literal) };
    if text.contains("://") && !is_in_use(&literal) {
        return Err("expected a path, not a URL: mount the storage, and give its directory".to_owned());
    }

    match expand(text) {
        Ok(expanded) if expanded == written => Ok(literal),
        // If a directory named `~` has the store, its node must not start empty elsewhere.
        Ok(_) if is_in_use(&literal) => Ok(literal),
        Ok(expanded) => Ok(base.join(expanded)),
        Err(_) if shell_syntax_exists(&literal) => Ok(literal),
        Err(why) => Err(why),
    }
}

/// Like [`path`], but leaves an invalid path for the attempt to open it to report.
#[must_use]
pub fn existing_file(written: PathBuf) -> PathBuf {
    path(&written).unwrap_or(written)
}

/// Returns whether `path` is a file, or a directory that is not empty.
#[must_use]
pub fn is_in_use(path: &Path) -> bool {
    match path.read_dir() {
        Ok(mut entries) => entries.next().is_some(),
        Err(_) => path.exists(),
    }
}

/// Returns whether a name in `path` has quotes, a variable or the like.
#[must_use]
pub fn has_shell_syntax(path: &Path) -> bool {
    let is_literal = |name: &str| expand(name).is_ok_and(|expanded| expanded == name);
    path.iter().filter_map(OsStr::to_str).any(|name| !is_literal(name))
}

/// Returns whether a value may contain a private key, which no error must repeat.
pub fn is_pem(value: &OsStr) -> bool {
    value.to_string_lossy().contains("-----BEGIN")
}

/// Returns whether the names with shell syntax are real ones, as for a new file in `/mnt/$Backups`.
fn shell_syntax_exists(path: &Path) -> bool {
    let ends_in_syntax = |part: &&Path| part.file_name().is_some_and(|name| has_shell_syntax(name.as_ref()));
    let deepest = path.ancestors().find(ends_in_syntax);
    deepest.is_some_and(Path::exists)
}

fn expand(text: &str) -> Result<OsString, String> {
    let mut rest = trim(unquote(text));
    if rest.is_empty() {
        return Err("the path is empty".to_owned());
    }
    if rest.starts_with(QUOTES) || rest.ends_with(QUOTES) {
        return Err("the path has a stray quote: put plain quotes around all of it, or none".to_owned());
    }
    refuse_comment(rest)?;

    let mut expanded = OsString::new();
    if let Some(in_home) = rest.strip_prefix('~') {
        let names_a_user = !in_home.is_empty() && !in_home.starts_with('/');
        if names_a_user {
            return Err("~USER is not supported: write the full path".to_owned());
        }
        expanded.push(variable("HOME")?);
        rest = in_home;
    }

    while let Some((before, after)) = rest.split_once('$') {
        let (value, remainder) = substitute(after)?;
        expanded.push(before);
        expanded.push(value);
        rest = remainder;
    }
    expanded.push(rest);
    Ok(expanded)
}

/// Reads what follows a `$`. Returns its value and the remaining text.
fn substitute(text: &str) -> Result<(OsString, &str), String> {
    let is_in_name = |c: char| c.is_ascii_alphanumeric() || c == '_';

    // `$(COMMAND)` is matched here only to be refused.
    let (name, rest) = if text.starts_with(['{', '(']) {
        text.strip_prefix('{')
            .and_then(|braced| braced.split_once('}'))
            .filter(|(name, _)| !name.is_empty() && name.chars().all(is_in_name))
            .ok_or("only $NAME and ${NAME} are expanded: write the full path")?
    } else if text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') {
        let name_len = text.find(|c| !is_in_name(c)).unwrap_or(text.len());
        text.split_at(name_len)
    } else {
        // Not a variable, as in the share `/mnt/c$/backups`.
        return Ok(("$".into(), text));
    };

    let value = variable(name)?;
    Ok((value, rest))
}

fn variable(name: &str) -> Result<OsString, String> {
    // An empty value would turn `$VOLUME/data` into `/data`.
    let value = env::var_os(name).filter(|value| !unquote(&value.to_string_lossy()).is_empty());
    let Some(value) = value else {
        return Err(format!("the variable {name} is not set: set it, or write the full path"));
    };

    // It may come from the same environment file as the path, and so have quotes too.
    match value.to_str() {
        Some(text) => Ok(trim(unquote(text)).into()),
        None => Ok(value),
    }
}
