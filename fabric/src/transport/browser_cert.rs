//! The admin port's self-signed P-256 certificate. Browsers cannot negotiate Ed25519, the key type of node
//! certificates. The certificate is stored, so that a browser's exception for it survives a restart.

use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair};

use super::custom_cert::CustomCertificate;
use crate::seams::Disk;

/// The file in the data directory with the certificate and its key.
pub const BROWSER_CERT_FILE: &str = "browser.pem";

fn generate_pem() -> Result<String, rcgen::Error> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut params = CertificateParams::new(vec!["smartnode.invalid".to_owned()])?;
    params.distinguished_name.push(DnType::CommonName, "smartnode console");
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    Ok(params.self_signed(&key)?.pem() + &key.serialize_pem())
}

/// Replaces a missing or damaged file. Failures are only logged, since other clients do not need this certificate.
pub(super) fn load_or_generate(disk: &dyn Disk) -> Option<CustomCertificate> {
    let parse = |pem: &[u8]| CustomCertificate::from_pem(pem, pem).ok();
    if let Some(stored) = disk.read(BROWSER_CERT_FILE).ok().flatten().and_then(|pem| parse(&pem)) {
        return Some(stored);
    }
    let generated = generate_pem();
    let pem =
        generated.inspect_err(|error| tracing::warn!(%error, "failed to generate the browser certificate")).ok()?;
    if let Err(error) = disk.write(BROWSER_CERT_FILE, pem.as_bytes()) {
        tracing::warn!(%error, "failed to save the browser certificate; using the copy in memory");
    }
    parse(pem.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_is_reused_unless_damaged() {
        let directory = tempfile::tempdir().unwrap();
        let disk = crate::seams::real::host_seams(directory.path()).unwrap().disk;
        let load = || load_or_generate(&*disk).and_then(|_| disk.read(BROWSER_CERT_FILE).unwrap()).unwrap();
        let first = load();
        assert_eq!(load(), first);
        disk.write(BROWSER_CERT_FILE, &first[..100]).unwrap();
        assert!(!load().starts_with(&first[..100]));
    }
}
