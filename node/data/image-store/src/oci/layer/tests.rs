//! Tests reading valid and malformed layers.

use tar::EntryType;

use super::*;
use crate::oci::digest::sha256;
use crate::oci::fixtures::{Tar, find_entry, gzip, merge_layers, read_layer, temp_store};

#[test]
fn file_metadata_is_preserved() {
    let (_dir, store) = temp_store();
    let capability = b"\x01\0\0\x02\0\x04\0\0\0\0\n\0\0\0\0\0\0\0\0\0";
    let layer = Tar::new()
        .dir("./")
        .dir("./etc/")
        .pax(&[("SCHILY.xattr.security.capability", capability), ("SCHILY.xattr.trusted.overlay.opaque", b"y")])
        .member("./etc/tool", EntryType::Regular, 0o4755, b"#!/bin/sh\n")
        .link("etc/same", EntryType::Link, "/etc/tool")
        .link("etc/soft", EntryType::Symlink, "tool")
        .member("etc/pipe", EntryType::Fifo, 0o600, b"")
        .finish();
    let tree = merge_layers(&store, &[layer]);
    let tool = find_entry(&tree, "etc/tool");
    // The entry that comes first by path becomes the file and the other its link, whatever their order in the layer.
    let file = find_entry(&tree, "etc/same");
    assert_eq!(tool.kind, LayerKindV1::Hardlink { of: b"etc/same".to_vec() });
    assert_eq!((file.mode, file.uid, file.gid, file.mtime_s), (0o4755, 7, 8, 1_000));
    assert_eq!(file.xattrs, [(b"security.capability".to_vec(), capability.to_vec())]);
    assert_eq!(find_entry(&tree, "etc/soft").kind, LayerKindV1::Symlink { target: b"tool".to_vec() });
    assert_eq!(find_entry(&tree, "etc/pipe").kind, LayerKindV1::Fifo);
}

#[test]
fn content_is_chunked_and_zeros_become_holes() {
    let (_dir, store) = temp_store();
    let mut content = vec![0; 3 * CHUNK_BYTES + 5];
    content[CHUNK_BYTES + 1] = 7;
    let mut session = store.session();
    let layer = gzip(&Tar::new().file("disk", &content).file("empty", b"").finish());
    let loaded = read(&layer[..], Digester::sha256(), true, &mut session, &Budget::default()).unwrap();
    assert_eq!(loaded.digest, sha256(&layer));
    assert_eq!(loaded.diff_id, Some(sha256(&Tar::new().file("disk", &content).file("empty", b"").finish())));
    session.commit().unwrap();
    let Change::Put(LayerEntryV1 { kind: LayerKindV1::File { size, blocks }, .. }) = &loaded.changes[0] else {
        panic!("{:?}", loaded.changes)
    };
    let hole = Digest::default();
    assert_eq!((*size, &blocks[..]), (content.len() as u64, &[hole, blocks[1], hole, hole][..]));
    assert_eq!(store.read_chunk(&blocks[1]).unwrap(), content[CHUNK_BYTES..2 * CHUNK_BYTES]);
}

#[test]
fn whiteouts_become_changes_and_devices_are_skipped() {
    let (_dir, store) = temp_store();
    let layer = Tar::new()
        .file("a/.wh.gone", b"")
        .file("a/.wh..wh..opq", b"")
        .file("./.wh..wh.plnk", b"")
        .member("dev/null", EntryType::Char, 0o666, b"")
        .file("/absolute", b"")
        .finish();
    let loaded = read_layer(&store, &layer[..]).unwrap();
    let (removed, cleared) = (Change::Remove(b"a/gone".to_vec()), Change::Clear(b"a/.wh..wh..opq".to_vec()));
    assert_eq!(loaded.changes[..2], [removed, cleared]);
    assert!(matches!(&loaded.changes[2], Change::Put(entry) if entry.path == b"absolute"));
    assert_eq!(loaded.skipped, 2);
}

#[test]
fn paths_that_leave_the_image_are_refused() {
    let (_dir, store) = temp_store();
    assert_eq!(normalize_path(b"./a//b/../c/"), Some(b"a/c".to_vec()));
    for bad in [Tar::new().file("a/../../b", b"x"), Tar::new().link("a", EntryType::Link, "../../etc/shadow")] {
        let error = read_layer(&store, &bad.finish()[..]).unwrap_err();
        assert!(matches!(error, LayerReadError::Escape(_)), "{error}");
    }
}

#[test]
fn truncated_layer_fails_at_every_length() {
    let (_dir, store) = temp_store();
    let layer = Tar::new().file("a", &[7; 700]).finish();
    let content_end = 512 + 700;
    for length in (1..content_end).step_by(97) {
        assert!(read_layer(&store, &layer[..length]).is_err(), "{length}");
    }
    // The padding after the last member and the end mark carry no data, and some tools omit them.
    for length in [content_end, content_end + 1, layer.len() - 1024] {
        assert_eq!(read_layer(&store, &layer[..length]).unwrap().changes.len(), 1, "{length}");
    }
    let packed = gzip(&layer);
    for length in (2..packed.len()).step_by(5) {
        assert!(read_layer(&store, &packed[..length]).is_err(), "{length} packed");
    }
}

/// A layer with these members; those that end in a slash are directories.
fn layer_of(paths: &[&str]) -> Vec<u8> {
    let add = |layer: Tar, path: &&str| if path.ends_with('/') { layer.dir(path) } else { layer.file(path, b"") };
    paths.iter().fold(Tar::new(), add).finish()
}

/// The examples from `layer.md` of the OCI image specification.
#[test]
fn oci_spec_examples_yield_the_expected_trees() {
    let (_dir, store) = temp_store();
    let assert_tree = |base: &[&str], next: &[&str], expected: &[&str]| {
        let tree = merge_layers(&store, &[layer_of(base), layer_of(next)]);
        let found: Vec<String> = tree.entries[1..].iter().map(|entry| display_path(&entry.path)).collect();
        assert_eq!(found, expected, "{next:?}");
    };
    assert_tree(
        &["./", "./etc/", "./etc/my-app-config", "./bin/", "./bin/my-app-binary", "./bin/my-app-tools"],
        &["./etc/my-app.d/", "./etc/my-app.d/default.cfg", "./bin/my-app-tools", "./etc/.wh.my-app-config"],
        &["bin", "bin/my-app-binary", "bin/my-app-tools", "etc", "etc/my-app.d", "etc/my-app.d/default.cfg"],
    );
    let base = ["a/", "a/b/", "a/b/c/", "a/b/c/bar"];
    for next in [
        ["a/", "a/.wh..wh..opq", "a/b/", "a/b/c/", "a/b/c/foo"],
        ["a/", "a/b/", "a/b/c/", "a/b/c/foo", "a/.wh..wh..opq"],
    ] {
        assert_tree(&base, &next, &["a", "a/b", "a/b/c", "a/b/c/foo"]);
    }
    let tools = ["bin/", "bin/my-app-binary", "bin/my-app-tools", "bin/tools/", "bin/tools/my-app-tool-one"];
    let base = [&["etc/", "etc/my-app-config"][..], &tools].concat();
    for next in [&["bin/", "bin/.wh..wh..opq"][..], &["bin/.wh.my-app-binary", "bin/.wh.my-app-tools", "bin/.wh.tools"]]
    {
        assert_tree(&base, next, &["bin", "etc", "etc/my-app-config"]);
    }
}
