#![expect(clippy::disallowed_methods, reason = "copies between directories of its own")]

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use super::*;

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Creates a directory `etc` with a file, a hard link, a dangling symlink and a script.
fn create_sample(parent: &Path) {
    let etc = parent.join("etc");
    fs::create_dir_all(etc.join("deep")).unwrap();
    fs::write(etc.join("deep/file"), "content").unwrap();
    fs::hard_link(etc.join("deep/file"), etc.join("other-name")).unwrap();
    symlink("/nowhere/else", etc.join("link")).unwrap();
    fs::write(etc.join("script"), "#!/bin/sh\n").unwrap();
    fs::set_permissions(etc.join("script"), fs::Permissions::from_mode(0o4755)).unwrap();
    fs::set_permissions(etc.join("deep"), fs::Permissions::from_mode(0o750)).unwrap();
    fs::write(etc.join("x".repeat(120)), "").unwrap();
}

fn pack_to_vec(path: &str, follow: bool) -> Vec<u8> {
    let mut archive = vec![];
    pack(&Tree::process_root().unwrap(), path, follow, &mut archive).unwrap();
    archive
}

#[test]
fn copy_preserves_links_modes_and_times() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    create_sample(from.path());
    let archive = pack_to_vec(path_str(&from.path().join("etc")), false);
    let tree = Tree::no_symlinks(to.path()).unwrap();
    for _ in 0..2 {
        let copied = unpack(&tree, "", UnpackOptions::default(), &archive[..]).unwrap();
        assert_eq!((copied.files, copied.bytes, copied.skipped), (5, 17, 0));
    }
    let (etc, source) = (to.path().join("etc"), from.path().join("etc"));
    assert_eq!(fs::read_to_string(etc.join("other-name")).unwrap(), "content");
    assert_eq!(fs::read_link(etc.join("link")).unwrap(), Path::new("/nowhere/else"));
    let meta = |path: &Path| fs::symlink_metadata(path).unwrap();
    assert_eq!(meta(&etc.join("deep/file")).ino(), meta(&etc.join("other-name")).ino());
    assert_eq!(meta(&etc.join("script")).mode() & 0o7777, 0o755, "a copy grants no privileges");
    assert_eq!(meta(&etc.join("deep")).mode() & 0o7777, 0o750);
    assert_eq!(meta(&etc.join("script")).mtime(), meta(&source.join("script")).mtime());
    assert!(etc.join("x".repeat(120)).exists());

    let content = pack_to_vec(&format!("{}/.", path_str(&source)), false);
    unpack(&tree, "new", UnpackOptions::default(), &content[..]).unwrap();
    assert_eq!(fs::read_to_string(to.path().join("new/script")).unwrap(), "#!/bin/sh\n");
}

#[test]
fn empty_target_directory_takes_the_source_metadata() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    create_sample(from.path());
    fs::set_permissions(from.path().join("etc"), fs::Permissions::from_mode(0o710)).unwrap();
    let archive = pack_to_vec(&format!("{}/.", path_str(&from.path().join("etc"))), false);
    let tree = Tree::no_symlinks(to.path()).unwrap();
    let mode = |name: &str| fs::metadata(to.path().join(name)).unwrap().mode() & 0o777;
    for name in ["plain", "whole", "used"] {
        fs::create_dir(to.path().join(name)).unwrap();
        fs::set_permissions(to.path().join(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    fs::write(to.path().join("used/own"), "").unwrap();
    let owners = UnpackOptions { keep_owners: true, ..UnpackOptions::default() };
    for (name, options) in [("plain", UnpackOptions::default()), ("whole", owners), ("used", owners)] {
        unpack(&tree, name, options, &archive[..]).unwrap();
        assert!(to.path().join(name).join("deep/file").exists());
    }
    assert_eq!(["plain", "whole", "used"].map(mode), [0o755, 0o710, 0o755]);
    let modified = |path: &Path| fs::metadata(path).unwrap().mtime();
    assert_eq!(modified(&to.path().join("whole")), modified(&from.path().join("etc")));
}

#[test]
fn filter_selects_the_packed_files() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    create_sample(from.path());
    let (mut archive, path) = (vec![], format!("{}/.", path_str(&from.path().join("etc"))));
    let wanted = |name: &Path| name.ends_with("deep/file");
    let copied = pack_filtered(&Tree::process_root().unwrap(), &path, false, &wanted, &mut archive).unwrap();
    assert_eq!((copied.files, copied.bytes), (1, 7));
    unpack(&Tree::no_symlinks(to.path()).unwrap(), "", UnpackOptions::default(), &archive[..]).unwrap();
    assert!(to.path().join("deep/file").exists() && !to.path().join("script").exists());
}

#[test]
fn symlinks_are_copied_or_followed_but_never_escape() {
    let (from, to, victim) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    create_sample(from.path());
    symlink("etc", from.path().join("way")).unwrap();
    let link_path = from.path().join("way");
    let tree = Tree::no_symlinks(to.path()).unwrap();
    unpack(&tree, "", UnpackOptions::default(), &pack_to_vec(path_str(&link_path), false)[..]).unwrap();
    assert_eq!(fs::read_link(to.path().join("way")).unwrap(), Path::new("etc"));
    unpack(&tree, "followed", UnpackOptions::default(), &pack_to_vec(path_str(&link_path), true)[..]).unwrap();
    assert!(to.path().join("followed/script").exists());

    // An archive from a machine may contain a link, and then a file below that link.
    let mut archive = tar::Builder::new(vec![]);
    let mut link = tar::Header::new_gnu();
    link.set_entry_type(tar::EntryType::Symlink);
    link.set_size(0);
    archive.append_link(&mut link, "out", victim.path()).unwrap();
    let mut file = tar::Header::new_gnu();
    file.set_size(3);
    file.set_mode(0o644);
    archive.append_data(&mut file, "out/evil", &b"bad"[..]).unwrap();
    let archive = archive.into_inner().unwrap();
    let verbatim = UnpackOptions { keep_names: true, ..UnpackOptions::default() };
    let error = unpack(&tree, "", verbatim, &archive[..]).unwrap_err();
    assert!(error.to_string().contains("out/evil: the path contains a symbolic link"), "{error}");
    assert_eq!(fs::read_dir(victim.path()).unwrap().count(), 0);
}

#[test]
fn machine_symlinks_resolve_within_its_root() {
    let machine = tempfile::tempdir().unwrap();
    fs::create_dir(machine.path().join("usr")).unwrap();
    fs::create_dir(machine.path().join("srv")).unwrap();
    symlink("/usr", machine.path().join("srv/absolute")).unwrap();
    symlink("../../../../usr", machine.path().join("srv/above")).unwrap();
    let tree = Tree::rooted(fs::File::open(machine.path()).unwrap().into());
    let source = tempfile::tempdir().unwrap();
    fs::write(source.path().join("file"), "x").unwrap();
    let archive = pack_to_vec(path_str(&source.path().join("file")), false);
    for (target, path) in [("/srv/absolute", "usr/file"), ("/srv/above/two", "usr/two"), ("/srv/../../three", "three")]
    {
        unpack(&tree, target, UnpackOptions::default(), &archive[..]).unwrap();
        assert_eq!(fs::read_to_string(machine.path().join(path)).unwrap(), "x", "{target}");
    }
    let missing = unpack(&tree, "/none/file", UnpackOptions::default(), &archive[..]).unwrap_err();
    assert!(missing.to_string().contains("/none/file: "), "{missing}");
    let missing = pack(&tree, "/none", false, io::sink()).unwrap_err();
    assert!(missing.to_string().starts_with("/none: "), "{missing}");
}

#[test]
fn invalid_or_empty_archive_is_rejected() {
    let to = tempfile::tempdir().unwrap();
    let tree = Tree::no_symlinks(to.path()).unwrap();
    assert!(unpack(&tree, "", UnpackOptions::default(), &b"no archive at all"[..]).is_err());
    assert!(
        unpack(&tree, "", UnpackOptions::default(), io::empty()).unwrap_err().to_string().contains("archive is empty")
    );
}

#[test]
fn a_huge_entry_name_is_refused_while_it_is_read() {
    let directory = tempfile::tempdir().unwrap();
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::GNULongName);
    header.set_size(64 << 20);
    header.set_cksum();
    let archive = io::Read::chain(&header.as_bytes()[..], io::repeat(b'a'));
    let error =
        unpack(&Tree::no_symlinks(directory.path()).unwrap(), "", UnpackOptions::default(), archive).unwrap_err();
    assert!(error.to_string().contains("the limit is 1048576"), "{error}");
}
