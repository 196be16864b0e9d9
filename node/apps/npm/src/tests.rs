//! Tests installation from a tarball folder and from the cache, without network access.

use flate2::Compression;
use flate2::write::GzEncoder;

use super::*;

/// Writes a package's tarball into `root`, the installer's tarball folder.
fn fixture(root: &Path) -> (Installer, Package) {
    let mut builder = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
    let mut header = tar::Header::new_gnu();
    header.set_size(2);
    header.set_mode(0o644);
    builder.append_data(&mut header, "package/index.js", &b"42"[..]).unwrap();
    let tarball = builder.into_inner().unwrap().finish().unwrap();
    fs::write(root.join("scope-name-1.0.0.tgz"), &tarball).unwrap();
    (
        Installer { tarballs: Some(root.to_owned()), cache: root.join("cache"), output: root.join("out") },
        Package { name: "@scope/name".into(), version: "1.0.0".into(), integrity: lockfile::integrity(&tarball) },
    )
}

#[test]
fn tarball_is_unpacked_and_cached() {
    let root = tempfile::tempdir().unwrap();
    let (installer, package) = fixture(root.path());
    installer.install(&package).unwrap();
    assert!(installer.cache.join(package.file_name()).exists());
    Installer { tarballs: None, ..installer }.install(&package).unwrap();
    assert_eq!(fs::read(root.path().join("out/@scope/name/package/index.js")).unwrap(), b"42");
    assert_eq!(package.url("https://mirror.example/"), "https://mirror.example/@scope/name/-/name-1.0.0.tgz");
}

#[test]
fn wrong_hash_is_rejected_before_unpacking() {
    let root = tempfile::tempdir().unwrap();
    let (installer, package) = fixture(root.path());
    let result = installer.install(&Package { integrity: lockfile::integrity(b"other"), ..package });
    assert!(matches!(result, Err(InstallError::Integrity { .. })), "{result:?}");
    assert!(!installer.cache.exists() && !installer.output.join("@scope/name/package").exists());
}

#[test]
fn tarball_folder_disables_downloads() {
    let root = tempfile::tempdir().unwrap();
    let (installer, package) = fixture(root.path());
    let result = installer.install(&Package { version: "2.0.0".into(), ..package });
    assert!(matches!(result, Err(InstallError::Io { .. })), "{result:?}");
}

#[test]
fn lockfiles_match_their_manifests_and_have_no_urls() {
    for folder in ["../../admin/console", "../js-engine"].map(Path::new) {
        assert!(!fs::read_to_string(folder.join(LOCKFILE)).unwrap().contains("\"resolved\""), "{folder:?}");
        let manifest: serde_json::Value = fs::read_to_string(folder.join("package.json")).unwrap().parse().unwrap();
        let locked = lockfile::read(&folder.join(LOCKFILE)).unwrap().into_iter();
        let locked: serde_json::Value = locked.map(|package| (package.name, package.version)).collect();
        assert_eq!(manifest["dependencies"], locked);
    }
}
