//! [`Recoder`]: tells whether another build reads a command as this one does (decision 67).

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    codec::{
        self,
        fingerprint::{Fingerprint, difference},
        markers::FAILURE,
        values::moved_value,
    },
    problem::catch,
};

/// Works on the encoded commands of one application.
#[derive(Clone, Copy, Debug)]
#[allow(unreachable_pub, reason = "`Replicate` needs it, which Rust overlooks before 1.95")]
pub struct Recoder {
    /// Decodes a command and encodes it back. Returns no bytes if they would be the same.
    pub(crate) answer: fn(&[u8]) -> Bytes,
    /// Takes a command and another build's answer. Returns why that build would apply something else.
    pub(crate) check: fn(&[u8], &[u8]) -> Result<(), String>,
}

impl Recoder {
    pub(crate) const fn of<C: Serialize + DeserializeOwned>() -> Self {
        Self { answer: answer::<C>, check: check::<C> }
    }
}

fn answer<C: Serialize + DeserializeOwned>(encoded: &[u8]) -> Bytes {
    let recoded = catch(|| {
        let command: C = codec::decode(encoded).map_err(|error| error.to_string())?;
        if codec::encodes_as(&command, encoded) {
            return Ok(Bytes::new());
        }
        codec::encode(&command).map_err(|error| error.to_string())
    });

    recoded.unwrap_or_else(|panic| Err(format!("its serde code {panic}"))).unwrap_or_else(|why| {
        let mut failure = Vec::new();
        codec::write_failure(&why, &mut failure);
        failure.into()
    })
}

fn check<C: Serialize + DeserializeOwned>(encoded: &[u8], answer: &[u8]) -> Result<(), String> {
    match answer {
        [] => return Ok(()),
        [FAILURE, why @ ..] => {
            return Err(format!("cannot decode it ({})", codec::printable(String::from_utf8_lossy(why))));
        }
        _ => {}
    }

    let Some(original) = decode::<C>(encoded) else { return Err("cannot be asked about it".into()) };
    let altered = match decode::<C>(answer) {
        // The other build may lack a field that has its default here, or order a hash set differently.
        Some(again) => catch(|| {
            let is_equal = Fingerprint::of(&again).ok() == Fingerprint::of(&original).ok();
            (!is_equal).then(|| difference(&original, &again))
        })
        .unwrap_or(Some(String::new())),
        // It may also have added a field that this one refuses.
        None => moved_value(encoded, answer),
    };

    match altered {
        Some(path) => Err(format!("would lose or alter {}", codec::subject(&codec::printable(path)))),
        None => Ok(()),
    }
}

fn decode<C: DeserializeOwned>(encoded: &[u8]) -> Option<C> {
    catch(|| codec::decode(encoded).ok()).ok().flatten()
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Strict {
        cents: u64,
    }

    #[derive(Serialize, Deserialize)]
    struct Old {
        cents: u32,
    }

    #[derive(Serialize, Deserialize)]
    struct New {
        cents: u64,
        #[serde(default)]
        tip: u64,
    }

    fn ask<Own: Serialize + DeserializeOwned, Other: Serialize + DeserializeOwned>(
        own: &Own,
    ) -> Result<(), String> {
        let encoded = codec::encode(own).unwrap();
        check::<Own>(&encoded, &answer::<Other>(&encoded))
    }

    #[test]
    fn only_a_command_that_would_change_is_refused() {
        assert_eq!(ask::<_, New>(&Strict { cents: 1 }), Ok(()));
        assert_eq!(ask::<_, Old>(&New { cents: 1, tip: 0 }), Ok(()));
        assert_eq!(ask::<_, Old>(&New { cents: 1, tip: 1 }).unwrap_err(), "would lose or alter `tip`");
        assert!(ask::<_, Old>(&New { cents: 1 << 40, tip: 0 }).unwrap_err().contains("cannot decode"));
        assert!(ask::<_, Strict>(&New { cents: 1, tip: 0 }).unwrap_err().contains("unknown field"));
    }

    #[test]
    fn a_field_without_contents_can_be_lost_too() {
        #[derive(Serialize, Deserialize)]
        struct Update {
            cents: u64,
            #[serde(default)]
            email: Option<Option<String>>,
        }

        assert_eq!(ask::<_, Old>(&Update { cents: 1, email: None }), Ok(()));
        let clear = Update { cents: 1, email: Some(None) };
        assert_eq!(ask::<_, Old>(&clear).unwrap_err(), "would lose or alter `email`");
    }
}
