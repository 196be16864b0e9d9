//! Finds the host's CA certificates, which are packed into the images of apps.

use std::path::{Path, PathBuf};

/// Debian and Ubuntu, Fedora 44, earlier Red Hat systems, and SUSE.
const PATHS: [&str; 4] = [
    "etc/ssl/certs/ca-certificates.crt",
    "etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "etc/pki/tls/certs/ca-bundle.crt",
    "etc/ssl/ca-bundle.pem",
];

/// The CA bundles that this host has, out of those of common distributions.
pub fn host_ca_bundles() -> Vec<PathBuf> {
    bundles_under(Path::new("/"))
}

fn bundles_under(root: &Path) -> Vec<PathBuf> {
    PATHS.iter().map(|path| root.join(path)).filter(|path| path.metadata().is_ok_and(|meta| meta.len() > 0)).collect()
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "builds a host as a directory")]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn fedora_bundle_is_found_and_an_empty_one_is_ignored() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, content: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, content).unwrap();
            path
        };
        write("etc/ssl/certs/ca-certificates.crt", "");
        assert!(bundles_under(root.path()).is_empty());
        let fedora = write("etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem", "certificates");
        assert_eq!(bundles_under(root.path()), [fedora]);
    }
}
