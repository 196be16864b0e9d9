//! Tests of merging layers, one special case each.

use fabric::Digest;
use proptest::prelude::*;
use smartnode_data_io::tree::confined::is_safe_path;

use super::*;

fn put(path: &str, kind: LayerKindV1) -> Change {
    Change::Put(LayerEntryV1 { path: path.into(), kind, ..default_dir() })
}

/// A file whose content is given by a number.
fn file(path: &str, content: u8) -> Change {
    put(path, LayerKindV1::File { size: 1, blocks: vec![Digest([content; 32])] })
}

fn dir(path: &str) -> Change {
    put(path, LayerKindV1::Dir)
}

fn symlink(path: &str, target: &str) -> Change {
    put(path, LayerKindV1::Symlink { target: target.into() })
}

fn link(path: &str, of: &str) -> Change {
    Change::Link { path: path.into(), of: of.into() }
}

fn remove(path: &str) -> Change {
    Change::Remove(path.into())
}

fn clear(dir: &str) -> Change {
    Change::Clear(join_path(dir.as_bytes(), b".wh..wh..opq"))
}

fn merge(layers: Vec<Vec<Change>>) -> Result<Layer, FlattenError> {
    let mut flat = MergedTree::default();
    layers.into_iter().try_for_each(|layer| flat.apply(layer))?;
    Ok(flat.finish()?)
}

/// Each path with a summary: `/` for a directory, a number for a file's content, `->` and `=` for links.
fn summary(layers: Vec<Vec<Change>>) -> Vec<String> {
    let tree = merge(layers).unwrap();
    let suffix = |entry: &LayerEntryV1| match &entry.kind {
        LayerKindV1::Dir => "/".to_owned(),
        LayerKindV1::File { blocks, .. } => format!(" {}", blocks[0].0[0]),
        LayerKindV1::Symlink { target } => format!(" -> {}", display_path(target)),
        LayerKindV1::Hardlink { of } => format!(" = {}", display_path(of)),
        other => format!(" {other:?}"),
    };
    tree.entries[1..].iter().map(|entry| format!("{}{}", display_path(&entry.path), suffix(entry))).collect()
}

#[test]
fn whiteout_hides_only_lower_layers() {
    let lower = vec![dir("d"), file("d/a", 1), file("d/b", 1), file("e", 1), file("f/g", 1)];
    assert_eq!(
        summary(vec![lower.clone(), vec![remove("d/a"), remove("f"), remove("none/x")]]),
        ["d/", "d/b 1", "e 1"]
    );
    // The order of the whiteout and the new file within a layer does not matter.
    for upper in [vec![remove("d"), file("d/a", 2)], vec![file("d/a", 2), remove("d")]] {
        assert_eq!(summary(vec![lower.clone(), upper]), ["d/", "d/a 2", "e 1", "f/", "f/g 1"]);
    }
}

#[test]
fn an_opaque_directory_shows_its_own_layer_only() {
    let lower = vec![file("d/a", 1), file("d/sub/b", 1), file("d-2", 1)];
    for upper in [vec![clear("d"), file("d/sub/c", 2)], vec![dir("d"), file("d/sub/c", 2), clear("d")]] {
        assert_eq!(summary(vec![lower.clone(), upper]), ["d/", "d-2 1", "d/sub/", "d/sub/c 2"]);
    }
    assert_eq!(summary(vec![lower, vec![clear(""), file("x", 2)]]), ["x 2"]);
}

#[test]
fn upper_layer_replaces_entries_of_any_type() {
    let lower = vec![dir("d"), file("d/a", 1), symlink("l", "d"), file("f", 1)];
    let upper = vec![file("d", 2), dir("l"), file("l/b", 2), dir("f"), file("f/c", 2)];
    assert_eq!(summary(vec![lower.clone(), upper]), ["d 2", "f/", "f/c 2", "l/", "l/b 2"]);
    // An existing directory keeps its content and gets the new mode.
    let Change::Put(entry) = dir("d") else { unreachable!() };
    let tree = merge(vec![lower, vec![Change::Put(LayerEntryV1 { mode: 0o700, ..entry })]]).unwrap();
    assert_eq!((tree.entries[1].mode, tree.entries.len()), (0o700, 5));
}

#[test]
fn implicit_parent_directories_follow_symlinks() {
    let lower =
        vec![file("usr/lib/a", 1), symlink("lib", "usr/lib"), symlink("out", "../../usr"), symlink("abs", "/usr")];
    let upper = vec![file("lib/b", 2), file("out/c", 2), file("abs/lib/a", 2), remove("lib/none")];
    let found = summary(vec![lower, upper]).join(", ");
    let links = "abs -> /usr, lib -> usr/lib, out -> ../../usr";
    assert_eq!(found, format!("{links}, usr/, usr/c 2, usr/lib/, usr/lib/a 2, usr/lib/b 2"));
    // A path through a dangling link creates the link's target.
    assert_eq!(summary(vec![vec![symlink("l", "x/y"), file("l/a", 1)]]), ["l -> x/y", "x/", "x/y/", "x/y/a 1"]);
}

#[test]
fn hard_links_keep_the_original_after_replacement() {
    let lower = vec![file("b", 1), link("a", "b"), link("c", "a")];
    assert_eq!(summary(vec![lower.clone()]), ["a 1", "b = a", "c = a"]);
    assert_eq!(summary(vec![lower.clone(), vec![file("a", 2), link("d", "c")]]), ["a 2", "b 1", "c = b", "d = b"]);
    assert_eq!(summary(vec![vec![symlink("s", "x"), link("t", "s"), link("s", "s")]]), ["s -> x", "t -> x"]);
    for bad in [link("z", "none"), link("z", "")] {
        assert!(matches!(merge(vec![lower.clone(), vec![bad]]), Err(FlattenError::BadLinkTarget { .. })));
    }
}

#[test]
fn invalid_paths_give_clear_errors() {
    let error = |layer| merge(vec![layer]).unwrap_err().to_string();
    assert!(error(vec![file("f", 1), file("f/a", 1)]).contains("a parent of \"f/a\" is not a directory"));
    assert!(
        error(vec![symlink("l", "m"), symlink("m", "l"), file("l/a", 1)]).contains("too many levels of symbolic links")
    );
    assert!(error(vec![file("", 1)]).contains("invalid path"));
    assert!(error(vec![file(&format!("{}f", "d/".repeat(3_000)), 1)]).contains("invalid path"));
}

fn any_change() -> impl Strategy<Value = Change> {
    let path = "[ab](/[ab]){0,3}";
    prop_oneof![
        (path, 1u8..4).prop_map(|(path, content)| file(&path, content)),
        path.prop_map(|path| dir(&path)),
        (path, "(/|\\.\\./)?[ab](/[ab])?").prop_map(|(path, target)| symlink(&path, &target)),
        (path, path).prop_map(|(path, of)| link(&path, &of)),
        path.prop_map(|path| remove(&path)),
        path.prop_map(|path| clear(&path)),
    ]
}

proptest! {
    #[test]
    fn any_layers_merge_into_a_valid_tree(
        layers in proptest::collection::vec(proptest::collection::vec(any_change(), 0..12), 1..4),
    ) {
        match merge(layers) {
            Ok(tree) => prop_assert!(tree.entries[1..].iter().all(|entry| is_safe_path(&entry.path))),
            Err(FlattenError::Tree(error)) => prop_assert!(false, "{error}"),
            Err(_) => {}
        }
    }
}

#[test]
fn change_round_trips_through_its_entry() {
    let odd = remove("d/x.wh..wh..opq");
    for change in [file("d/a", 1), dir("d"), symlink("l", "d"), link("d/b", "d/a"), remove("d"), clear("d"), odd] {
        assert_eq!(Change::from_entry(change.clone().into_entry()), change);
    }
}
