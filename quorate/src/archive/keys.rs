//! [`Keys`]: the [`Cipher`] of a real archive. Each object is a file in the format of age.

use std::{io::Write as _, iter};

use age::{
    Encryptor,
    pq::{Identity, Recipient},
    secrecy::ExposeSecret as _,
};
use bytes::Bytes;
use ring::digest::{SHA256, digest};

use super::Cipher;
use crate::settings::{is_blank, unquote};

const HOW_TO_GENERATE: &str =
    "For a new archive, generate one with `quorate archive key` or `Archive::generate_key`";

/// What age adds to an object: a header, and a tag for each 64 KiB.
const HEADER_BYTES: usize = 4 << 10;
const BYTES_PER_TAG_BYTE: usize = 4096;

pub(super) struct Keys {
    identities: Vec<Identity>,
    ids: Vec<u32>,
    recipient: Recipient,
}

pub(super) fn generate() -> String {
    Identity::generate().to_string().expose_secret().to_owned()
}

impl Keys {
    /// Reads a key file of age, or a list. An error never shows the text, which is secret.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let lines = text.split(['\n', '\r']).map(|line| line.split('#').next().unwrap_or_default());
        let words =
            lines.flat_map(|line| unquote(line.trim_matches(is_blank)).split(|c| c == ',' || is_blank(c)));

        let mut identities = Vec::new();
        for word in words.map(unquote).filter(|word| !word.is_empty()) {
            let Ok(identity) = word.to_ascii_uppercase().parse::<Identity>() else {
                return Err(format!("key {} {}", identities.len() + 1, diagnose(word)));
            };
            identities.push(identity);
        }

        let recipient = identities.first().ok_or(format!("there is none. {HOW_TO_GENERATE}"))?.to_public();
        Ok(Self { ids: identities.iter().map(id_of).collect(), identities, recipient })
    }
}

fn diagnose(word: &str) -> String {
    let word = word.to_ascii_uppercase();
    if word.starts_with("AGE-SECRET-KEY-PQ-") {
        "is incomplete or mistyped. Copy it again".to_owned()
    } else if word.starts_with("AGE-SECRET-KEY-") {
        format!("is not a post-quantum key. {HOW_TO_GENERATE}")
    } else if word.starts_with("AGE1") {
        "is a public key. Nodes need the secret one, because they read the archive too".to_owned()
    } else {
        format!(
            "does not start with AGE-SECRET-KEY-PQ-. Give only the key, without a name or a path. {HOW_TO_GENERATE}"
        )
    }
}

fn id_of(identity: &Identity) -> u32 {
    let hash = digest(&SHA256, identity.to_public().to_string().as_bytes());
    hash.as_ref().first_chunk().map_or(0, |start| u32::from_be_bytes(*start))
}

impl Cipher for Keys {
    fn keys(&self) -> &[u32] {
        &self.ids
    }

    fn encrypt(&self, pieces: &[Bytes]) -> Result<Vec<u8>, String> {
        let bytes: usize = pieces.iter().map(Bytes::len).sum();
        let object = Vec::with_capacity(HEADER_BYTES + bytes + bytes / BYTES_PER_TAG_BYTE);
        let encryptor = Encryptor::with_recipients(iter::once(&self.recipient as _));
        let encryptor = encryptor.map_err(|error| error.to_string())?;

        let mut writer = encryptor.wrap_output(object).map_err(|error| error.to_string())?;
        for piece in pieces {
            writer.write_all(piece).map_err(|error| error.to_string())?;
        }
        writer.finish().map_err(|error| error.to_string())
    }

    fn decrypt(&self, position: usize, object: &[u8]) -> Result<Vec<u8>, String> {
        age::decrypt(&self.identities[position], object).map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_read_as_people_save_them() {
        let [first, second] = [generate(), generate()];
        let expected = Keys::parse(&format!("{first},{second}")).unwrap().ids;
        assert_ne!(expected[0], expected[1]);

        for text in [
            format!("# created: today\r\n{first}\r\n\r\n{second} # old\r\n"),
            format!("\u{feff} \"{first}, {second}\"\n"),
            format!("'{}'\t{second}", first.to_lowercase()),
        ] {
            assert_eq!(Keys::parse(&text).unwrap().ids, expected);
        }
    }

    #[test]
    fn an_invalid_key_is_explained_and_not_shown() {
        let key = generate();
        for (text, expected) in [
            ("# nothing", "there is none"),
            (&format!("{key}\n{}", &key[..key.len() - 1]), "key 2 is incomplete"),
            ("AGE-SECRET-KEY-1QQQQ", "not a post-quantum key"),
            ("age1qqqq", "public key"),
            ("/etc/qqqq", "does not start with"),
        ] {
            let error = Keys::parse(text).err().unwrap();
            assert!(error.contains(expected) && !error.to_lowercase().contains("qqqq"), "{error}");
        }
    }
}
