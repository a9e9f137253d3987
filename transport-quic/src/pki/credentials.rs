//! Credentials that identify a deployment instead of a node.

use std::{fmt, path::Path, sync::Arc};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    IsCa, KeyPair, KeyUsagePurpose, PKCS_ED25519, date_time_ymd,
};
use rustls::pki_types::PrivatePkcs8KeyDer;

use super::{
    PkiError,
    keys::{Keys, Sources, Subject},
    secret::{Secret, hex},
};

/// Proves that the holder belongs to the deployment, for a [`PeerPort`](crate::PeerPort). Unlike an
/// [`Identity`](super::Identity), it names no node or cluster, so a holder can act as any node.
#[derive(Clone)]
pub struct Credentials {
    pub(crate) keys: Arc<Keys>,
    pub(crate) subject: Subject,
}

impl Credentials {
    /// Derives an authority from each secret and trusts all of them. The first signs this node's certificate,
    /// which has a new random key and never expires.
    ///
    /// To rotate the secret, give every node `[old, new]`, then `[new, old]`, and then `[new]`.
    ///
    /// # Errors
    /// If `secrets` is empty or the system's random number generator fails.
    pub fn from_secrets(secrets: &[Secret]) -> Result<Self, PkiError> {
        let failed = |err: rcgen::Error| PkiError::crypto("can't derive a certificate from the secret", &err);
        let authorities: Vec<_> = secrets.iter().map(authority).collect::<Result<_, _>>().map_err(failed)?;
        let signer = authorities
            .first()
            .ok_or_else(|| PkiError::crypto("no secret was given", &"generate one with `quorate secret`"))?;
        let key = KeyPair::generate().map_err(failed)?;
        let mut params = params("quorate peer");
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let source = || "the credentials derived from the secret".to_owned();
        let keys = Keys {
            chain: vec![params.signed_by(&key, signer).map_err(failed)?.der().clone()],
            key: key.into(),
            roots: authorities.iter().map(|authority| authority.der().clone()).collect(),
            sources: Sources { chain: source(), key: source(), roots: source() },
        };
        Ok(Self { keys: Arc::new(keys), subject: Subject::SecretHolder })
    }

    /// Loads a host certificate of your own authority, such as an etcd peer certificate, from three PEM
    /// files: the chain (the host's certificate first), its private key (PKCS#8, SEC1 or PKCS#1), and the
    /// authorities.
    ///
    /// The certificate must list the host name or IP address that other nodes dial, and be valid for both
    /// `serverAuth` and `clientAuth`. Every such certificate of the authorities is accepted as a peer's.
    ///
    /// # Errors
    /// If a file can't be read or lacks the expected item. The certificate is verified when it is used.
    pub fn load(chain: &Path, key: &Path, authorities: &Path) -> Result<Self, PkiError> {
        Ok(Self { keys: Arc::new(Keys::load(chain, key, authorities)?), subject: Subject::Host })
    }

    /// Like [`Credentials::load`], but parses PEM strings.
    ///
    /// # Errors
    /// If a string lacks the expected item.
    pub fn from_pem(chain: &str, key: &str, authorities: &str) -> Result<Self, PkiError> {
        Ok(Self { keys: Arc::new(Keys::from_pem(chain, key, authorities)?), subject: Subject::Host })
    }
}

/// Omits the private key.
impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("subject", &self.subject).finish_non_exhaustive()
    }
}

/// Derives the authority of a secret. Nodes of all releases must agree on its key and name.
fn authority(secret: &Secret) -> Result<CertifiedIssuer<'static, KeyPair>, rcgen::Error> {
    /// The PKCS#8 encoding of an Ed25519 key, up to its seed (RFC 8410, 7).
    const PKCS8: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
    let der = PrivatePkcs8KeyDer::from([PKCS8, &secret.authority_seed()].concat());
    let key = KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ED25519)?;
    // Distinct names make a wrong secret an unknown issuer instead of a bad signature.
    let mut params = params(&format!("quorate authority {}", hex(&key.public_key_raw()[..8])));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    CertifiedIssuer::self_signed(params, key)
}

/// Returns the parameters of a certificate that is valid whatever the clock says.
fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = date_time_ymd(1970, 1, 1);
    params.not_after = date_time_ymd(9999, 12, 31);
    params
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustls::pki_types::UnixTime;
    use webpki::{ALL_VERIFICATION_ALGS, EndEntityCert, KeyUsage, anchor_from_trusted_cert};

    use super::*;

    const SECRET: &str = "8e22fabf91fe72884ee51b036273abf3a1254e197052220fc43c8d9f194196df";

    /// The public key was computed with `openssl kdf` and `openssl pkey`.
    #[test]
    fn the_derived_authority_is_pinned() {
        let authority = authority(&SECRET.parse().unwrap()).unwrap();
        let anchor = anchor_from_trusted_cert(authority.der()).unwrap();
        let key = "4cffbf6fb0dcc8d5f2d407c3c96e5dc089d74440bbf836391022fa72c5c440d3";
        assert_eq!(hex(&anchor.subject_public_key_info), format!("300506032b6570032100{key}"));
        // One common name, as a UTF8String.
        let name = b"\x31\x2b\x30\x29\x06\x03\x55\x04\x03\x0c\x22quorate authority 4cffbf6fb0dcc8d5";
        assert_eq!(&anchor.subject[..], name);
    }

    #[test]
    fn certificates_have_distinct_keys_and_are_valid_at_any_time() {
        let [a, b] = [(); 2].map(|()| Credentials::from_secrets(&[SECRET.parse().unwrap()]).unwrap().keys);
        assert_ne!(a.key.secret_der(), b.key.secret_der());
        let anchors = [anchor_from_trusted_cert(&b.roots[0]).unwrap()];
        let leaf = EndEntityCert::try_from(&a.chain[0]).unwrap();
        for years in [0, 8000] {
            let now = UnixTime::since_unix_epoch(Duration::from_secs(years * 365 * 24 * 3600));
            let usage = KeyUsage::server_auth();
            leaf.verify_for_usage(ALL_VERIFICATION_ALGS, &anchors, &[], now, usage, None, None).unwrap();
        }
    }

    #[test]
    fn at_least_one_secret_is_required() {
        let error = Credentials::from_secrets(&[]).unwrap_err().to_string();
        assert_eq!(error, "no secret was given: generate one with `quorate secret`");
    }
}
