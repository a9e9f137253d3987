//! Causes and remedies for TLS errors.
//!
//! QUIC carries a TLS error as text, in both directions, so errors are recognized by the wording of rustls.

use std::fmt::Display;

/// Part of an error's text, and the advice for it.
const ADVICE: &[(&str, &str)] = &[
    (
        "UnsupportedCertVersion",
        "X.509 version 1 certificates are not supported; reissue the certificate as version 3, with the \
         node's name as its subjectAltName",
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
        "SignatureSchemesInCommon",
        "the two sides support no common key type; use P-256, P-384, Ed25519 or RSA keys, not P-521",
    ),
    (
        "sent no certificates",
        "no certificate was presented, which also happens if its key type is unsupported, such as P-521; \
         use a node certificate with a P-256, P-384, Ed25519 or RSA key",
    ),
    ("KeyMismatch", "the private key does not belong to the certificate; replace both files together"),
    (
        "UnknownIssuer",
        "the certificate's issuer is not trusted; add the issuing authority to the CA file of every node",
    ),
    (
        "BadSignature",
        "the signature is invalid: another authority of the same name issued the certificate, or an RSA \
         key is below 2048 bits; reissue the certificate with the cluster's authority",
    ),
    (
        "CaUsedAsEndEntity",
        "an authority's certificate is used as a node's; issue a separate certificate with CA:FALSE",
    ),
    ("certificate expired", "the certificate has expired; renew it, or correct the clock"),
    ("not valid yet", "the certificate is not valid yet; synchronize the clocks"),
    (
        "not valid for name",
        "another node answers at this address, or the certificate has the wrong name; check both",
    ),
    (
        "does not allow extended key usage",
        "the certificate is not a peer's; use one that is valid for both serverAuth and clientAuth",
    ),
];

/// The advice for an unknown authority if authorities are derived from secrets.
pub(crate) const WRONG_SECRET: &str = "the secret differs between the two nodes; give every node the same \
     secret, and during a rotation add the new one on every node before any node lists it first";

/// Formats `error` on one line, preceded by its cause and remedy if they are known.
pub(crate) fn explain(error: &dyn Display) -> String {
    // The text may come from an unauthenticated peer.
    let text = error.to_string().replace(char::is_control, " ");
    let Some((_, advice)) = ADVICE.iter().find(|(part, _)| text.contains(part)) else { return text };
    // Some errors end in a dump of all supported algorithms.
    let brief = text.split_once(" {").map_or(&*text, |(brief, _)| brief);
    format!("{advice} ({brief})")
}
