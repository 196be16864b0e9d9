//! Exports from a storage that the test writes. `proofs::builds` exports from buildah's own.
#![expect(clippy::disallowed_methods, reason = "writes a storage")]

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use flate2::write::GzEncoder;
use serde_json::Value;
use tempfile::TempDir;

use super::*;

fn write(path: impl AsRef<Path>, content: impl AsRef<[u8]>) {
    fs::create_dir_all(path.as_ref().parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

/// An image of the layers `a`, `b` and `a` again. The archive of layer `b` is `<bb>`.
fn storage() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("storage");
    let mut layers = vec![json!({ "id": "container", "parent": "3" })];
    for (id, parent, digest) in [("1", None, "a"), ("2", Some("1"), "b"), ("3", Some("2"), "a")] {
        layers.push(json!({ "id": id, "parent": parent, "diff-digest": format!("sha256:{digest}"), "diff-size": 4 }));
        let diff = root.join(format!("overlay/{id}/diff"));
        write(diff.join("d/text"), digest);
        write(diff.join(OsStr::from_bytes(b"\xff")), digest);
        let mut record = GzEncoder::new(Vec::new(), flate2::Compression::fast());
        for entry in [
            json!({ "type": 2, "payload": STANDARD.encode("<") }),
            json!({ "type": 1, "name": ".wh.deleted", "payload": null }),
            json!({ "type": 1, "name": "./d/text", "size": 1, "payload": "checksum" }),
            json!({ "type": 1, "name_raw": STANDARD.encode(b"\xff"), "size": 1 }),
            json!({ "type": 2, "payload": STANDARD.encode(">") }),
        ] {
            writeln!(record, "{entry}").unwrap();
        }
        write(root.join(format!("overlay-layers/{id}.tar-split.gz")), record.finish().unwrap());
    }
    write(root.join("overlay-layers/layers.json"), json!(layers).to_string());
    let images = json!([{ "id": "old", "layer": "1" }, { "id": "new", "layer": "3", "names": ["localhost/build"] }]);
    write(root.join("overlay-images/images.json"), images.to_string());
    write(root.join(format!("overlay-images/new/={}", STANDARD.encode("sha256:new"))), "{}");
    dir
}

/// The name and content of each file in the archive.
fn export(dir: &TempDir, omitted: &[String]) -> io::Result<Vec<(String, String)>> {
    let (tree, mut archive) = (Tree::no_symlinks(dir.path())?, Vec::new());
    Export { storage: "storage", image: "localhost/build", tag: "web:1", omitted }.write(&tree, &mut archive)?;
    let file = |entry: io::Result<tar::Entry<'_, _>>| {
        let entry = entry?;
        Ok((entry.path()?.display().to_string(), io::read_to_string(entry)?))
    };
    tar::Archive::new(&archive[..]).entries()?.map(file).collect()
}

#[test]
fn archive_lists_all_layers_and_contains_each_unknown_one_once() {
    let dir = storage();
    let files = export(&dir, &[]).unwrap();
    let layers = ["sha256-a.tar", "sha256-b.tar", "sha256-a.tar"];
    let manifest = json!([{ "Config": "config.json", "RepoTags": ["web:1"], "Layers": layers }]);
    assert_eq!(serde_json::from_str::<Value>(&files[0].1).unwrap(), manifest);
    let contents = Vec::from_iter(files[1..].iter().map(|(name, content)| format!("{name} {content}")));
    assert_eq!(contents, ["config.json {}", "sha256-a.tar <aa>", "sha256-b.tar <bb>"]);
    assert_eq!(export(&dir, &["sha256:a".to_owned()]).unwrap(), [&files[..2], &files[3..]].concat());
}

#[test]
fn damaged_storage_is_an_error() {
    for (path, content, error) in [
        ("overlay/2/diff/d/text", "", "sha256-b.tar has 3 bytes, not 4"),
        ("overlay-layers/layers.json", r#"[{ "id": "3", "parent": "3" }]"#, "layer 3 not found"),
        ("overlay-images/images.json", "[]", "image localhost/build not found"),
        ("overlay-images/images.json", "", "images.json: EOF"),
    ] {
        let dir = storage();
        write(dir.path().join("storage").join(path), content);
        let found = export(&dir, &[]).unwrap_err().to_string();
        assert!(found.contains(error), "{found}");
    }
}
