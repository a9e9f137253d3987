//! The shared secret of a deployment.

use std::{collections::BTreeSet, fmt, str::FromStr};

use ring::{
    hkdf,
    rand::{SecureRandom as _, SystemRandom},
};

const BYTES: usize = 32;

/// 256 random bits that all nodes of a deployment share, written as 64 hexadecimal digits.
///
/// A holder can act as any node. See [`Credentials::from_secrets`](crate::Credentials::from_secrets).
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; BYTES]);

/// The error returned when a [`Secret`] can't be parsed or generated. It never contains the input.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SecretError {
    /// The text is too short or too long.
    #[error("the secret has {found} characters, but must be 64 hexadecimal digits; {REMEDY}")]
    Length {
        /// The number of characters, without surrounding whitespace.
        found: usize,
    },
    /// The text has a character that is not a hexadecimal digit.
    #[error("the secret has a character that is not a hexadecimal digit; {REMEDY}")]
    NotHex,
    /// The digits follow an obvious pattern.
    #[error("the secret follows a pattern, so it can be guessed; {REMEDY}")]
    NotRandom,
    /// The system's random number generator failed.
    #[error("can't generate a secret: the system's random number generator failed")]
    Generator,
}

const REMEDY: &str = "generate one with `quorate secret` or `openssl rand -hex 32`";

impl Secret {
    /// Generates a secret.
    ///
    /// # Errors
    /// If the system's random number generator fails.
    pub fn generate() -> Result<Self, SecretError> {
        let mut bytes = [0; BYTES];
        SystemRandom::new().fill(&mut bytes).map_err(|_| SecretError::Generator)?;
        Ok(Self(bytes))
    }

    /// Returns the secret as 64 hexadecimal digits. Do not log them.
    #[must_use]
    pub fn expose(&self) -> String {
        hex(&self.0)
    }

    /// Derives the Ed25519 seed of the authority. Nodes of all releases must agree on it.
    pub(super) fn authority_seed(&self) -> [u8; 32] {
        let mut seed = [0; 32];
        hkdf::Salt::new(hkdf::HKDF_SHA256, b"quorate")
            .extract(&self.0)
            .expand(&[b"peer authority ed25519 v1"], hkdf::HKDF_SHA256)
            .and_then(|key| key.fill(&mut seed))
            .expect("the seed is as long as a SHA-256 digest");
        seed
    }
}

/// Ignores surrounding whitespace and a byte order mark.
impl FromStr for Secret {
    type Err = SecretError;

    fn from_str(text: &str) -> Result<Self, SecretError> {
        let text = text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
        let found = text.chars().count();
        if found != 2 * BYTES {
            return Err(SecretError::Length { found });
        }
        let digits: Option<Vec<u8>> = text.chars().map(|c| c.to_digit(16).map(|digit| digit as u8)).collect();
        let digits = digits.ok_or(SecretError::NotHex)?;
        let bytes: [u8; BYTES] = std::array::from_fn(|at| (digits[2 * at] << 4) | digits[2 * at + 1]);
        // Random digits fail these checks with a probability below 2^-60.
        let few_digits = digits.iter().collect::<BTreeSet<_>>().len() < 8;
        let repeats = (1..=BYTES).any(|period| digits[period..] == digits[..digits.len() - period]);
        let steps: BTreeSet<_> = bytes.windows(2).map(|pair| pair[1].wrapping_sub(pair[0])).collect();
        if few_digits || repeats || steps.len() < 8 {
            return Err(SecretError::NotRandom);
        }
        Ok(Self(bytes))
    }
}

/// Omits the value.
impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secret").finish_non_exhaustive()
    }
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_round_trips_however_it_was_saved() {
        let secret = Secret::generate().unwrap();
        assert_ne!(secret, Secret::generate().unwrap());
        let text = secret.expose();
        for saved in [text.clone(), text.to_uppercase(), format!("\u{feff} {text}\r\n")] {
            assert_eq!(saved.parse(), Ok(secret.clone()));
        }
        assert_eq!(format!("{secret:?}"), "Secret { .. }");
    }

    #[test]
    fn invalid_secrets_are_refused_without_being_echoed() {
        let good = Secret::generate().unwrap().expose();
        for (text, expected) in [
            (" \n".into(), SecretError::Length { found: 0 }),
            (good[1..].into(), SecretError::Length { found: 63 }),
            (format!("{good}0"), SecretError::Length { found: 65 }),
            (format!("g{}", &good[1..]), SecretError::NotHex),
            (format!("+{}", &good[1..]), SecretError::NotHex),
            (format!("é{}", &good[1..]), SecretError::NotHex),
            ("7".repeat(64), SecretError::NotRandom),
            (format!("{:064x}", 0x00c0_ffee), SecretError::NotRandom),
            ("0123456789abcdef".repeat(4), SecretError::NotRandom),
            (good[..32].repeat(2), SecretError::NotRandom),
            (hex(&(0..32).collect::<Vec<u8>>()), SecretError::NotRandom),
        ] {
            let error = text.parse::<Secret>().unwrap_err();
            assert_eq!(error, expected, "{text}");
            let shown = format!("{error} {error:?}");
            assert!(shown.contains("`quorate secret`") && !shown.contains(&good[8..24]), "{shown}");
        }
    }
}
