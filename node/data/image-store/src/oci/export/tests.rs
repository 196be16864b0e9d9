//! Tests that smartnode and other tools can read exported archives.

use std::sync::Arc;

use super::*;
use crate::images::image::OriginV1;
use crate::oci::archive::{ImportOptions, import};
use crate::oci::assemble::assemble;
use crate::oci::fixtures::{Tar, read_layer, temp_store};

/// An image with every type of entry, some with names and numbers that do not fit into a plain header.
fn sample_image(store: &Store) -> (Digest, Image) {
    let (long, long_target) = ("l".repeat(150), "t/".repeat(80));
    let layer = Tar::new()
        .dir("./")
        .file("etc/config", b"content")
        .link("etc/same", EntryType::Link, "etc/config")
        .member("bin", EntryType::Regular, 0o4755, &vec![7; 1_500_000])
        .file("hole", &[0; 5000])
        .pax(&[
            ("mtime", b"-3.25"),
            ("uid", b"3000000"),
            ("SCHILY.xattr.user.note", b"a\nb\0"),
            ("path", "ä".as_bytes()),
        ])
        .file("x", b"x")
        .pax(&[("path", long.as_bytes()), ("linkpath", long_target.as_bytes())])
        .link("l", EntryType::Symlink, "t")
        .member("pipe", EntryType::Fifo, 0o600, b"")
        .finish();
    let mut session = store.session();
    let budget = crate::oci::compression::Budget::default();
    let loaded = crate::oci::layer::read(&layer[..], Digester::sha256(), false, &mut session, &budget).unwrap();
    session.commit().unwrap();
    let config =
        br#"{"os":"linux","architecture":"amd64","config":{"Cmd":["x"],"OnBuild":["later"]},"history":[{},{}]}"#;
    let origin = OriginV1 { reference: "docker.io/library/app:1".into(), ..Default::default() };
    assemble(store.session(), vec![loaded], config, origin).unwrap()
}

async fn export_bytes(store: &Store, digest: Digest) -> Vec<u8> {
    let mut archive = Vec::new();
    export(store, digest, None, &mut archive).await.unwrap();
    archive
}

#[tokio::test]
async fn export_then_import_round_trips() {
    let ((_a, source), (_b, target)) = (temp_store(), temp_store());
    let (digest, image) = sample_image(&source);
    let archive = export_bytes(&source, digest).await;
    let options =
        ImportOptions { name: Some("app:1".into()), platform: Some("amd64".parse().unwrap()), ..Default::default() };
    let (new_digest, imported) = import(&target, &archive[..], options, Arc::new(|_| ())).await.unwrap();
    assert_eq!(target.read_tree(&imported).unwrap(), source.read_tree(&image).unwrap());
    assert_eq!(imported.origin().unwrap().reference, "docker.io/library/app:1");
    let Image::V2(root) = &imported else { panic!("another format") };
    let config: Value = serde_json::from_slice(&target.read_content(&root.config).unwrap()).unwrap();
    assert_eq!(config["config"]["OnBuild"][0], "later", "unused fields are preserved");
    assert_eq!(
        (config["history"].as_array().unwrap().len(), config["rootfs"]["diff_ids"].as_array().unwrap().len()),
        (1, 1)
    );
    // Equal images yield equal bytes on every node.
    assert!(export_bytes(&target, new_digest).await == archive);
}

#[tokio::test]
async fn export_includes_a_docker_manifest() {
    let (_dir, store) = temp_store();
    let (digest, _) = sample_image(&store);
    let archive = export_bytes(&store, digest).await;
    let mut found = std::collections::BTreeMap::new();
    for member in tar::Archive::new(&archive[..]).entries().unwrap() {
        let mut member = member.unwrap();
        let (path, mut content) = (member.path().unwrap().display().to_string(), Vec::new());
        io::Read::read_to_end(&mut member, &mut content).unwrap();
        found.insert(path, content);
    }
    let list: Value = serde_json::from_slice(&found["manifest.json"]).unwrap();
    assert_eq!(list[0]["RepoTags"][0], "app:1");
    let layer = &found[list[0]["Layers"][0].as_str().unwrap()];
    assert!(found.contains_key(list[0]["Config"].as_str().unwrap()));
    // The layer is a plain archive that any tool can read.
    assert_eq!(tar::Archive::new(&layer[..]).entries().unwrap().filter(Result::is_ok).count(), 9);
    assert!(read_layer(&store, &layer[..]).is_ok());
}

#[tokio::test]
async fn exporting_a_missing_image_fails() {
    let (_dir, store) = temp_store();
    let error = export(&store, Digest::default(), None, &mut Vec::new()).await.unwrap_err();
    assert!(matches!(error, ExportError::Store(StoreError::Missing(_))), "{error}");
}
