//! The output of `etcd --help` and `etcd --version`.

use std::env::consts::{ARCH, OS};

use quorate_coord_server::ETCD_API_VERSION;

use super::flags::{Row, TABLE, Treatment};

const INTRODUCTION: &str = "\
Takes etcd's flags, their ETCD_* variables, or a --config-file. A program that is
named `etcd`, for example through a link, runs this command. Members use QUIC on the
UDP port of their peer URL, and cannot share a cluster with etcd's. Several members
need peer certificates, or the same QUORATE_SECRET from `quorate secret`.

As in etcd, a listen URL admits everyone until authentication is enabled. To enable it
from the first start, set QUORATE_ROOT_PASSWORD or QUORATE_ROOT_PASSWORD_FILE.

Examples:
  quorate etcd                                      one member on localhost:2379
  quorate etcd --config-file /etc/etcd/etcd.yml
  ln -s quorate etcd && ./etcd --name a --data-dir /var/lib/quorate
";

/// Returns the rows under their headings.
pub(super) fn sections() -> [(&'static str, Vec<&'static Row>); 3] {
    let mut sections = ["Honoured", "Ignored with a notice", "Refused"].map(|title| (title, Vec::new()));
    for row in TABLE {
        let section = match row.treatment {
            Treatment::Honoured => 0,
            Treatment::Ignored => 1,
            Treatment::RefusedUnless(_) => 2,
        };
        sections[section].1.push(row);
    }
    sections
}

/// Returns the row's note, with the value that a refused flag may have.
pub(super) fn explanation(row: &Row) -> String {
    match row.treatment {
        Treatment::RefusedUnless(value) if !value.is_empty() => {
            format!("{}. Only `{value}` is accepted", row.note)
        }
        _ => row.note.to_owned(),
    }
}

pub(super) fn help() -> String {
    let mut text = INTRODUCTION.to_owned();
    for (title, rows) in sections() {
        text += &format!("\n{title}:\n");
        for row in rows {
            text.extend(row.flags.iter().map(|(name, _)| format!("  --{name}\n")));
            text += &format!("      {}\n", explanation(row));
        }
    }
    text
}

/// Scripts take the third word of the first line, so the four lines keep etcd's labels.
pub(super) fn version() -> String {
    let os = if OS == "macos" { "darwin" } else { OS };
    let arch = match ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    format!(
        "etcd Version: {ETCD_API_VERSION}\nGit SHA: quorate-{}\nGo Version: none\nGo OS/Arch: {os}/{arch}\n",
        env!("CARGO_PKG_VERSION")
    )
}
