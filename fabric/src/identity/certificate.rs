//! Strict certificate parsing. Both ends run smartnode, so anything unusual is rejected.

use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::IdentityError;
use crate::ids::NodeId;
use crate::limits::CERTIFICATE_BYTES_MAX;
use crate::model::Role;

/// Object identifier of Ed25519 (RFC 8410).
const ED25519_OID: &str = "1.3.101.112";

/// The DER bytes just before the signature: the algorithm identifier and the bit string header. They are not signed, so
/// the parser must compare them exactly.
const SIGNATURE_PREFIX: [u8; 10] = *b"\x30\x05\x06\x03\x2b\x65\x70\x03\x41\x00";

/// Length of the part of a serial number that precedes the revision.
pub(super) const SERIAL_HASH_BYTES: usize = 12;

/// The contents of a certificate, not yet verified.
pub(super) struct ParsedCertificate {
    /// Subject's raw Ed25519 public key.
    pub(super) public_key: [u8; 32],
    /// DNS names in order.
    pub(super) names: Vec<String>,
    /// Seconds since the Unix epoch.
    pub(super) not_before: i64,
    /// Seconds since the Unix epoch.
    pub(super) not_after: i64,
    /// Revision of the node record that the certificate was issued for. Zero if issued by 0.4 or earlier.
    pub(super) revision: u64,
    pub(super) signed_bytes: Vec<u8>,
    pub(super) signature: Vec<u8>,
}

/// A node's TLS server name, which is the first DNS name in its certificate. The id is split into two labels because a
/// label holds at most 63 characters.
pub(crate) fn server_name(node: NodeId) -> String {
    let hex = node.to_string();
    format!("{}.{}.node.smartnode", &hex[..32], &hex[32..])
}

/// The second DNS name in a node's certificate, which encodes its role.
pub(super) fn role_name(role: Role) -> String {
    match role {
        Role::Voter => "voter.role.smartnode".into(),
        Role::Worker | Role::Witness => "worker.role.smartnode".into(),
    }
}

/// The inverse of [`server_name`]. Returns `None` for any other name.
pub(crate) fn parse_server_name(name: &str) -> Option<NodeId> {
    let (head, tail) = name.strip_suffix(".node.smartnode")?.split_once('.')?;
    format!("{head}{tail}").parse().ok().filter(|_| head.len() == 32)
}

pub(super) fn parse(der: &[u8]) -> Result<ParsedCertificate, IdentityError> {
    if der.len() > CERTIFICATE_BYTES_MAX {
        return Err(IdentityError::Malformed("size limit exceeded"));
    }
    let (rest, cert) =
        X509Certificate::from_der(der).map_err(|_| IdentityError::Malformed("not an X.509 certificate"))?;
    if !rest.is_empty() {
        return Err(IdentityError::Malformed("unexpected trailing bytes"));
    }
    let tbs = &cert.tbs_certificate;
    let algorithms = [&cert.signature_algorithm, &tbs.signature, &tbs.subject_pki.algorithm];
    if algorithms.iter().any(|used| used.algorithm.to_id_string() != ED25519_OID) {
        return Err(IdentityError::Malformed("expected the Ed25519 algorithm"));
    }
    let signature = cert.signature_value.data.as_ref();
    if der.strip_suffix(signature).is_none_or(|head| !head.ends_with(&SIGNATURE_PREFIX)) {
        return Err(IdentityError::Malformed("non-canonical signature encoding"));
    }
    let public_key = tbs.subject_pki.subject_public_key.data.as_ref();
    let mut names = Vec::new();
    for extension in cert.extensions() {
        match extension.parsed_extension() {
            ParsedExtension::SubjectAlternativeName(san) => {
                for name in &san.general_names {
                    let GeneralName::DNSName(name) = name else {
                        return Err(IdentityError::Malformed("subject alternative name is not a DNS name"));
                    };
                    names.push((*name).to_owned());
                }
            }
            ParsedExtension::BasicConstraints(_) | ParsedExtension::KeyUsage(_) => {}
            _ if extension.critical => return Err(IdentityError::Malformed("unknown critical extension")),
            _ => {}
        }
    }
    let revision = tbs.raw_serial().get(SERIAL_HASH_BYTES..).and_then(|bytes| bytes.try_into().ok());
    Ok(ParsedCertificate {
        revision: revision.map_or(0, u64::from_be_bytes),
        public_key: public_key.try_into().map_err(|_| IdentityError::Malformed("expected a 32-byte public key"))?,
        names,
        not_before: tbs.validity.not_before.timestamp(),
        not_after: tbs.validity.not_after.timestamp(),
        signed_bytes: tbs.as_ref().to_vec(),
        signature: signature.to_vec(),
    })
}

impl ParsedCertificate {
    /// Returns the certificate's node and role. Both DNS names must exactly match those derived from the key and role.
    pub(super) fn subject(&self) -> Result<(NodeId, Role), IdentityError> {
        let node = NodeId::from_public_key(&self.public_key);
        let [name, role] = &self.names[..] else {
            return Err(IdentityError::Malformed("expected a node name and a role"));
        };
        if *name != server_name(node) {
            let found = parse_server_name(name).ok_or(IdentityError::Malformed("invalid node name"))?;
            return Err(IdentityError::WrongNode { found, want: node });
        }
        let role = [Role::Voter, Role::Worker].into_iter().find(|candidate| *role == role_name(*candidate));
        Ok((node, role.ok_or(IdentityError::Malformed("unknown role"))?))
    }
}
