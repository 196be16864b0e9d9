//! Tests importing archives in the formats written by Docker and other tools.

use std::sync::Arc;

use serde_json::{Value, json};
use tar::EntryType;

use super::*;
use crate::oci::digest::sha256;
use crate::oci::document::blob_path;
use crate::oci::fixtures::{Tar, find_entry, gzip, temp_store};

async fn import_bytes(store: &Store, archive: &[u8], name: Option<&str>) -> Result<(Digest, Image), ImportError> {
    let options =
        ImportOptions { name: name.map(str::to_owned), platform: Some("amd64".parse().unwrap()), ..Default::default() };
    import(store, archive, options, Arc::new(|_| ())).await
}

async fn import_error(store: &Store, archive: &[u8], name: Option<&str>) -> String {
    fabric::human::with_causes(&import_bytes(store, archive, name).await.unwrap_err())
}

fn layer(content: &str) -> Vec<u8> {
    Tar::new().file("f", content.as_bytes()).finish()
}

fn config(layers: &[&[u8]]) -> String {
    let diff_ids: Vec<String> = layers.iter().map(|layer| sha256(layer)).collect();
    let rootfs = json!({ "type": "layers", "diff_ids": diff_ids });
    json!({ "os": "linux", "architecture": "amd64", "config": {}, "rootfs": rootfs }).to_string()
}

/// Builds an archive in the legacy `docker save` format: one directory per layer, a symlink for a shared layer, and
/// `manifest.json` at the end.
fn docker_save() -> Tar {
    let (lower, upper) = (layer("below"), layer("above"));
    let (one, two) = (config(&[&lower]), config(&[&lower, &upper]));
    let list = json!([
        { "Config": "one.json", "RepoTags": ["app:1"], "Layers": ["a/layer.tar"] },
        { "Config": "two.json", "RepoTags": ["app:2", "other:x"], "Layers": ["b/layer.tar", "c/layer.tar"] },
    ]);
    Tar::new()
        .dir("a/")
        .file("a/VERSION", b"1.0")
        .file("a/layer.tar", &lower)
        .link("b/layer.tar", EntryType::Symlink, "../a/layer.tar")
        .file("c/layer.tar", &upper)
        .file("one.json", one.as_bytes())
        .file("two.json", two.as_bytes())
        .file("manifest.json", list.to_string().as_bytes())
}

fn file_content(store: &Store, image: &Image) -> Vec<u8> {
    let tree = store.read_tree(image).unwrap();
    let smartnode_data_io::tree::entry::LayerKindV1::File { blocks, .. } = &find_entry(&tree, "f").kind else {
        panic!("no file")
    };
    store.read_chunk(&blocks[0]).unwrap()
}

#[tokio::test]
async fn docker_save_image_is_selected_by_name() {
    let (_dir, store) = temp_store();
    for archive in [docker_save().finish(), gzip(&docker_save().finish())] {
        for (name, expected) in [("app:1", "below"), ("docker.io/library/app:2", "above"), ("other:x", "above")] {
            let (digest, image) = import_bytes(&store, &archive, Some(name)).await.unwrap();
            assert_eq!(file_content(&store, &image), expected.as_bytes());
            assert!(image.origin().unwrap().reference.ends_with(name));
            assert!(store.has(&digest));
        }
    }
    let several = import_error(&store, &docker_save().finish(), None).await;
    assert!(several.contains("specify one of: app:1, app:2, other:x"), "{several}");
    assert!(import_error(&store, &docker_save().finish(), Some("app:3")).await.contains("available: app:1, app:2"));
}

#[tokio::test]
async fn build_may_omit_only_the_layers_of_the_previous_build() {
    let (_dir, store) = temp_store();
    let base = Tar::new().file("f", b"base").file("g", b"replaced").finish();
    let build = async |top: &str, has_base: bool, previous: Option<Digest>| {
        let top = Tar::new().file("g", top.as_bytes()).finish();
        let list = json!([{ "Config": "config", "Layers": ["base", "top", "base", "top"] }]).to_string();
        let archive = Tar::new().file("manifest.json", list.as_bytes()).file("top", &top);
        let archive = archive.file("config", config(&[&base, &top, &base, &top]).as_bytes());
        let archive = if has_base { archive.file("base", &base) } else { archive }.finish();
        let (platform, cache) = (Some("amd64".parse().unwrap()), Some(LayerCache { previous }));
        import(&store, &archive[..], ImportOptions { platform, cache, ..Default::default() }, Arc::new(|_| ())).await
    };
    let (first, _) = build("1", true, None).await.unwrap();
    store.collect_garbage().unwrap();
    let (second, image) = build("2", false, Some(first)).await.unwrap();
    assert_eq!(file_content(&store, &image), b"base");
    assert_eq!(build("2", true, None).await.unwrap().0, second, "omitted layers do not change the image");
    assert!(build("3", false, None).await.unwrap_err().to_string().contains("missing layer base"));
    store.remove_record(&first).unwrap();
    store.collect_garbage().unwrap();
    assert!(build("3", false, Some(second)).await.is_ok());
}

/// An OCI layout with these layers; `change` may corrupt blobs.
fn layout(layers: &[Vec<u8>], change: impl Fn(&mut Vec<u8>)) -> Vec<u8> {
    let mut archive = Tar::new();
    let mut add = |kind: &str, content: &[u8]| {
        let digest = sha256(content);
        let mut stored = content.to_vec();
        change(&mut stored);
        archive = std::mem::replace(&mut archive, Tar::new()).file(&blob_path(&digest), &stored);
        json!({ "mediaType": format!("application/vnd.oci.image.{kind}"), "digest": digest, "size": content.len() })
    };
    let layers: Vec<Value> = layers.iter().map(|layer| add("layer.v1.tar", layer)).collect();
    let config = add("config.v1+json", br#"{"os":"linux","architecture":"amd64"}"#);
    let manifest = json!({ "schemaVersion": 2, "config": config, "layers": layers }).to_string();
    let mut image = add("manifest.v1+json", manifest.as_bytes());
    image["annotations"] = json!({ "org.opencontainers.image.ref.name": "1.0" });
    let index = json!({ "schemaVersion": 2, "manifests": [image] }).to_string();
    archive.file("index.json", index.as_bytes()).finish()
}

#[tokio::test]
async fn a_layout_is_verified_by_its_digests() {
    let (_dir, store) = temp_store();
    let layers = [layer("below"), gzip(&layer("above"))];
    let (_, image) = import_bytes(&store, &layout(&layers, |_| ()), None).await.unwrap();
    assert_eq!(file_content(&store, &image), b"above");
    let origin = image.origin().unwrap();
    assert_eq!(origin.layers.iter().map(|layer| layer.digest.clone()).collect::<Vec<_>>(), layers.map(|l| sha256(&l)));

    let images_before = store.local_images().unwrap();
    let corrupt = |prefix: &'static str| {
        move |blob: &mut Vec<u8>| {
            if blob.starts_with(prefix.as_bytes()) {
                blob.push(b' ');
            }
        }
    };
    for (prefix, expected) in [("f", "a layer"), ("{\"os", "the configuration"), ("{\"config", "a manifest")] {
        let error = import_error(&store, &layout(&[layer("x")], corrupt(prefix)), None).await;
        assert!(error.contains(&format!("{expected} does not match digest")), "{error}");
    }
    assert_eq!(store.local_images().unwrap(), images_before, "nothing of them stays");
}

#[tokio::test]
async fn invalid_archives_give_clear_errors() {
    let (_dir, store) = temp_store();
    assert!(import_error(&store, b"what is this?", None).await.contains("neither an image archive"));
    assert_eq!(import_error(&store, b"", None).await, "the file is empty");
    assert!(import_error(&store, b"BZh9", None).await.starts_with("unsupported compression bzip2"));
    assert!(import_error(&store, &layer("x"), None).await.contains("is missing index.json and manifest.json"));
    assert!(
        import_error(&store, &docker_save().finish()[..5000], Some("app:1")).await.contains("unexpected end of file")
    );
    let escape = Tar::new().file("../../x", b"x").finish();
    assert!(import_error(&store, &escape, None).await.contains("escapes the archive root"));
    let dangling = json!([{ "Config": "c.json", "Layers": ["none"] }]).to_string();
    let archive = Tar::new().file("c.json", config(&[]).as_bytes()).file("manifest.json", dangling.as_bytes()).finish();
    assert!(import_error(&store, &archive, None).await.contains("is missing layer none"));
}

#[tokio::test]
async fn dense_json_is_refused_before_it_is_parsed() {
    let (_dir, store) = temp_store();
    let list = json!([{ "Config": "c", "Layers": vec![""; 100_000] }]).to_string();
    let message = import_error(&store, &Tar::new().file("manifest.json", list.as_bytes()).finish(), None).await;
    assert!(message.contains("too many JSON values"), "{message}");
}

#[test]
fn repeated_layers_and_empty_attributes_use_up_the_budget() {
    let (_dir, store) = temp_store();
    let nearly_spent = || {
        let budget = Budget::default();
        budget.charge_member(MEMBERS_TEXT_BYTES_MAX - 2, 0).unwrap();
        budget
    };
    let read =
        |tar: Vec<u8>, budget: &Budget| layer::read(&tar[..], Digester::sha256(), false, &mut store.session(), budget);
    let budget = nearly_spent();
    let first = read(layer("x"), &budget).unwrap();
    first.try_clone(&budget).unwrap();
    first.try_clone(&budget).unwrap_err();
    read(Tar::new().pax(&[("SCHILY.xattr.", b"")]).file("f", b"").finish(), &nearly_spent()).unwrap_err();
}

#[test]
fn the_padding_of_a_long_link_is_not_kept_in_memory() {
    let tar =
        Tar::new().member("long", EntryType::GNULongLink, 0, &[0; 9_000]).link("l", EntryType::Symlink, "x").finish();
    assert_eq!(TarReader::new(&tar[..]).next_member().unwrap().unwrap().target.capacity(), 0);
}

#[tokio::test]
async fn an_overlong_link_is_not_followed() {
    let (_dir, store) = temp_store();
    let tar = Tar::new().pax(&[("linkpath", &[b'/'; 9_000])]).link("l", EntryType::Symlink, "x").file("l/f", b"");
    let message = import_error(&store, &layout(&[tar.finish()], |_| ()), None).await;
    assert!(message.contains("bytes per link target"), "{message}");
}
