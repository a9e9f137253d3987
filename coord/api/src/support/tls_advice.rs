//! Causes and remedies for TLS errors on client connections, shared by the client and the server.
//!
//! h2 reduces an I/O error to its text, so errors are recognized by the wording of rustls.

use std::fmt::Display;

/// Part of an error's text, and the advice for it.
const ADVICE: &[(&str, &str)] = &[
    (
        "UnsupportedCertVersion",
        "X.509 version 1 certificates are not supported; reissue the certificate as version 3 by giving it \
         an extension, for example with `openssl x509 -req -extfile`",
    ),
    (
        "failed to parse private key",
        "the private key is damaged or of an unsupported type, such as P-521 or RSA below 2048 bits; use \
         P-256, P-384, Ed25519 or RSA with 2048 to 4096 bits",
    ),
    (
        "UnsupportedSignatureAlgorithm",
        "the certificate chain uses an unsupported algorithm, such as P-521, ECDSA with SHA-512, or SHA-1; \
         reissue it with P-256, P-384, Ed25519 or RSA keys and SHA-256",
    ),
    (
        "sent no certificates",
        "the client has no certificate, or withheld one from another authority or with an unsupported key \
         such as P-521; give it one from a trusted authority with a P-256, P-384, Ed25519 or RSA key",
    ),
    ("KeyMismatch", "the private key does not belong to the certificate; use the matching key"),
    ("UnknownIssuer", "the certificate's issuer is not trusted; add the issuing authority to the CA file"),
    (
        "BadSignature",
        "the signature is invalid: another authority of the same name issued the certificate, or an RSA \
         key is below 2048 bits; check the CA file, or reissue the certificate",
    ),
    (
        "CaUsedAsEndEntity",
        "an authority's certificate is used for a client or server; issue a separate one with CA:FALSE",
    ),
    ("certificate expired", "the certificate has expired; renew it, or correct the clock"),
    ("not valid yet", "the certificate is not valid yet; synchronize the clocks"),
    (
        "not valid for name",
        "the certificate is for another host; connect to one of its names, or add this one to its \
         subjectAltName",
    ),
    (
        "extended key usage",
        "the certificate is not for this purpose; reissue it with clientAuth for a client, or serverAuth \
         for a server",
    ),
    (
        "peer is incompatible",
        "the two sides share no protocol version, cipher suite or key type; use TLS 1.2 or 1.3 with ECDHE \
         and AES-GCM or ChaCha20",
    ),
    ("InvalidContentType", "the other side does not use TLS; check http:// against https://"),
];

/// The alerts with which the other side ends a handshake, and the advice for each.
const ALERTS: &[(&str, &str)] = &[
    (
        "CertificateRequired",
        "the server requires a client certificate; provide one from an authority that it trusts",
    ),
    ("UnknownCA", "the other side does not trust this side's certificate; add the issuer to its CA file"),
    (
        "CertificateExpired",
        "the other side finds this side's certificate expired or not valid yet; renew it, or synchronize \
         the clocks",
    ),
    ("BadCertificate", REJECTED),
    ("CertificateUnknown", REJECTED),
    ("UnsupportedCertificate", REJECTED),
    ("DecryptError", REJECTED),
    (
        "HandshakeFailure",
        "the two sides share no cipher suite or key type, or a certificate is missing; use P-256, P-384, \
         Ed25519 or RSA keys, not P-521",
    ),
];

const REJECTED: &str = "the other side rejected this side's certificate; check its issuer, names, key usage \
    and algorithms, and the other side's log";

/// For a key file that contains the word `ENCRYPTED`.
pub const ENCRYPTED_KEY: &str = "the key is encrypted; decrypt it with `openssl pkey`";

/// Returns the cause and remedy of the error with this text, if they are known.
pub fn advice(error: &str) -> Option<&'static str> {
    rejection(error).or_else(|| Some(ADVICE.iter().find(|(part, _)| error.contains(part))?.1))
}

/// As [`advice`], but only if the other side refused the handshake. It has then processed no request.
pub fn rejection(error: &str) -> Option<&'static str> {
    let (_, alert) = error.split_once("received fatal alert: ")?;
    Some(ALERTS.iter().find(|(name, _)| alert.starts_with(name))?.1)
}

/// Formats `error`, preceded by its cause and remedy if they are known.
pub fn explain(error: &dyn Display) -> String {
    let text = error.to_string();
    let Some(advice) = advice(&text) else { return text };
    // Some errors end in a dump of all supported algorithms.
    let brief = text.split_once(" {").map_or(&*text, |(brief, _)| brief);
    format!("{advice} ({brief})")
}
