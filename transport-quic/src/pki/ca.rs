//! A certificate authority for development, stored as one key in one directory.

use std::{
    fmt,
    ops::Range,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use quorate_core::NodeId;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose,
};

use super::{Identity, PkiError, files};
use crate::pki::names::{ClusterId, node_name};

/// A certificate authority that issues node certificates. Anyone who has its key can impersonate any node, so
/// use a properly protected authority in production.
pub struct Ca {
    cluster: ClusterId,
    certificate: String,
    key: KeyPair,
}

/// The validity period of what [`Ca`] issues: long, so that a development cluster does not stop after a year.
const VALIDITY: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Certificates are backdated by this much to tolerate clock skew.
const SKEW: Duration = Duration::from_secs(24 * 3600);

const CERTIFICATE: &str = "ca.pem";
const KEY: &str = "ca.key";

impl Ca {
    /// Creates an authority for `cluster` with a new ECDSA P-256 key.
    ///
    /// # Errors
    /// If the system's random number generator fails.
    pub fn generate(cluster: ClusterId) -> Result<Self, PkiError> {
        let failed = |err: rcgen::Error| PkiError::crypto("can't make a certificate authority", &err);
        let key = KeyPair::generate().map_err(failed)?;
        // Include the key's fingerprint: two authorities with one name would look like one with a bad
        // signature.
        let print = ring::digest::digest(&ring::digest::SHA256, key.public_key_raw());
        let print: String = print.as_ref().iter().take(4).map(|byte| format!("{byte:02x}")).collect();
        let name = format!("quorate development CA {print} of cluster {cluster}");
        let mut params = params(&name, &from_now());
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).map_err(failed)?.pem();
        Ok(Self { cluster, certificate, key })
    }

    /// Issues a certificate with a new key for `node`.
    ///
    /// # Errors
    /// If the system's random number generator fails.
    pub fn issue(&self, node: NodeId) -> Result<Issued, PkiError> {
        self.issue_for(self.cluster, node, &from_now())
    }

    /// Issues a certificate for any cluster and validity period. One authority may serve several clusters.
    ///
    /// # Errors
    /// If the system's random number generator fails.
    pub fn issue_for(
        &self,
        cluster: ClusterId,
        node: NodeId,
        valid: &Range<SystemTime>,
    ) -> Result<Issued, PkiError> {
        let failed =
            |err: rcgen::Error| PkiError::crypto(format!("can't issue a certificate for node {node}"), &err);
        let name = node_name(cluster, node);
        let key = KeyPair::generate().map_err(failed)?;
        let mut params = params(&name, valid);
        params.subject_alt_names = vec![rcgen::SanType::DnsName(name.try_into().map_err(failed)?)];
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let issuer = Issuer::from_ca_cert_pem(&self.certificate, &self.key).map_err(failed)?;
        let certificate = params.signed_by(&key, &issuer).map_err(failed)?.pem();
        Ok(Issued { certificate, key: key.serialize_pem(), authorities: self.certificate.clone() })
    }

    /// Writes `ca.pem` and `ca.key` (mode 0600) to `dir`, creating it if necessary.
    ///
    /// # Errors
    /// If a file can't be written.
    pub fn save(&self, dir: &Path) -> Result<(), PkiError> {
        files::make_dir(dir)?;
        files::write_private(&dir.join(KEY), &self.key.serialize_pem())?;
        files::write_public(&dir.join(CERTIFICATE), &self.certificate)
    }

    /// Loads an authority written by [`Ca::save`].
    ///
    /// # Errors
    /// If a file can't be read or has invalid content.
    pub fn load(dir: &Path, cluster: ClusterId) -> Result<Self, PkiError> {
        let (certificate_path, key_path) = (dir.join(CERTIFICATE), dir.join(KEY));
        let certificate = files::read(&certificate_path)?;
        let place = certificate_path.display().to_string();
        files::certificates(&place, &certificate)?;
        let pem = files::read(&key_path)?;
        let place = key_path.display().to_string();
        files::private_key(&place, &pem)?;
        let key = KeyPair::from_pem(&pem).map_err(|err| PkiError::crypto(place, &err))?;
        Ok(Self { cluster, certificate, key })
    }

    /// Returns whether `dir` contains an authority's files. If so, use [`Ca::load`] instead of generating
    /// another.
    #[doc(alias = "exists")]
    #[must_use]
    pub fn is_in(dir: &Path) -> bool {
        dir.join(KEY).exists() || dir.join(CERTIFICATE).exists()
    }

    /// Returns the authority's certificate as PEM.
    #[must_use]
    pub fn certificate(&self) -> &str {
        &self.certificate
    }
}

/// Omits the private key.
impl fmt::Debug for Ca {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ca").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

/// An issued certificate and its key, as PEM. Write them with [`Issued::save`] or use [`Issued::identity`].
#[derive(Clone)]
pub struct Issued {
    certificate: String,
    key: String,
    authorities: String,
}

impl Issued {
    /// Builds a node's identity without writing files.
    ///
    /// # Errors
    /// Does not fail for a certificate issued by [`Ca`].
    pub fn identity(&self) -> Result<Identity, PkiError> {
        Identity::from_pem(&self.certificate, &self.key, &self.authorities)
    }

    /// Returns the certificate as PEM.
    #[must_use]
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Returns the private key as PEM.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Writes `node.pem`, `node.key` (mode 0600) and `ca.pem` to `dir`, creating it if necessary. A `ca.pem`
    /// that already contains this authority is left unchanged, because it may hold others during a rotation.
    ///
    /// # Errors
    /// If a file can't be written.
    pub fn save(&self, dir: &Path) -> Result<Saved, PkiError> {
        files::make_dir(dir)?;
        let saved = Saved {
            certificate: dir.join("node.pem"),
            key: dir.join("node.key"),
            authorities: dir.join(CERTIFICATE),
        };
        files::write_private(&saved.key, &self.key)?;
        files::write_public(&saved.certificate, &self.certificate)?;
        let known = files::read(&saved.authorities).is_ok_and(|all| all.contains(self.authorities.trim()));
        if !known {
            files::write_public(&saved.authorities, &self.authorities)?;
        }
        Ok(saved)
    }
}

/// Omits the private key.
impl fmt::Debug for Issued {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issued").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

/// The paths written by [`Issued::save`], as [`Identity::load`] expects them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Saved {
    /// The node's certificate.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// The authority's certificate.
    pub authorities: PathBuf,
}

impl Saved {
    /// Reads the three files.
    ///
    /// # Errors
    /// As [`Identity::load`].
    pub fn load(&self) -> Result<Identity, PkiError> {
        Identity::load(&self.certificate, &self.key, &self.authorities)
    }
}

fn from_now() -> Range<SystemTime> {
    let now = SystemTime::now();
    now - SKEW..now + VALIDITY
}

fn params(name: &str, valid: &Range<SystemTime>) -> CertificateParams {
    let mut params = CertificateParams::default();
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name);
    params.distinguished_name = subject;
    params.not_before = valid.start.into();
    params.not_after = valid.end.into();
    params
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::names::NameError;

    const CLUSTER: ClusterId = ClusterId(0xabc);

    #[test]
    fn saved_files_load_and_keys_are_private() {
        let dir = tempfile::tempdir().unwrap();
        let ca = Ca::generate(CLUSTER).unwrap();
        assert!(!Ca::is_in(dir.path()));
        ca.save(dir.path()).unwrap();
        assert!(Ca::is_in(dir.path()));
        let again = Ca::load(dir.path(), CLUSTER).unwrap();
        assert_eq!(again.certificate(), ca.certificate());

        let saved = again.issue(NodeId(7)).unwrap().save(&dir.path().join("node-7")).unwrap();
        let identity = saved.load().unwrap();
        assert_eq!((identity.cluster(), identity.node()), (CLUSTER, NodeId(7)));
        #[cfg(unix)]
        for path in [&saved.key, &dir.path().join(KEY)] {
            use std::os::unix::fs::PermissionsExt as _;
            assert_eq!(std::fs::metadata(path).unwrap().permissions().mode() & 0o777, 0o600);
        }
    }

    #[test]
    fn errors_name_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let missing = Ca::load(dir.path(), CLUSTER).unwrap_err().to_string();
        assert!(missing.contains("ca.pem") && missing.starts_with("can't read"), "{missing}");

        let ca = Ca::generate(CLUSTER).unwrap();
        let saved = ca.issue(NodeId(1)).unwrap().save(dir.path()).unwrap();
        std::fs::write(&saved.key, "not a key").unwrap();
        let no_key = saved.load().unwrap_err().to_string();
        assert!(no_key.contains("node.key") && no_key.contains("private key"), "{no_key}");

        std::fs::write(&saved.certificate, "").unwrap();
        let no_certificate = saved.load().unwrap_err().to_string();
        assert!(
            no_certificate.contains("node.pem") && no_certificate.contains("certificate"),
            "{no_certificate}"
        );
    }

    #[test]
    fn a_certificate_without_a_node_name_is_rejected() {
        let ca = Ca::generate(CLUSTER).unwrap();
        let issued = ca.issue(NodeId(1)).unwrap();
        let result = Identity::from_pem(ca.certificate(), &issued.key, &issued.authorities);
        assert!(
            matches!(result, Err(PkiError::Name { error: NameError::NotOneNode { .. }, .. })),
            "{result:?}"
        );
    }
}
