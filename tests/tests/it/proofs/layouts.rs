//! Imports OCI layouts written by umoci (gzip), skopeo (zstd) and buildah (uncompressed). Each must unpack to the same
//! tree as with `umoci unpack`.
#![expect(clippy::disallowed_methods, reason = "makes trees of files, and reads them")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use fabric::Digest;
use rustix::fs::{XattrFlags, lgetxattr, llistxattr, setxattr};
use smartnode_tests::{Cluster, CommandOutput};

/// Builds the first layer: owners, modes, links, a FIFO, a sparse file, and long or unusual names.
const FIRST_LAYER_SCRIPT: &str = r#"
    mkdir -p etc data/old data/new "odd name" deep/er/est was-dir
    echo one > etc/one
    chmod 640 etc/one
    chown 33:44 etc/one
    ln etc/one etc/again
    ln etc/one deep/er/third
    ln -s ../etc/one data/link
    ln -s /nowhere/at/all dangling
    chown -h 7:8 dangling
    cp /bin/true su
    chmod 4755 su
    chown 0:50 deep
    chmod 2750 deep
    chmod 1777 data
    mkfifo pipe
    truncate -s 3M sparse
    echo end >> sparse
    for file in data/old/a data/old/b was-file was-dir/x "odd name/x" etc/café; do echo old > "$file"; done
    long=$(printf %0120d 7)
    mkdir deep/$long
    echo far > deep/$long/$long
    touch -d 1999-12-31T12:00:00Z etc/one
"#;

/// A script for the second layer: deletions, replaced directories, files in place of directories, and the other way
/// round.
const SECOND_LAYER_SCRIPT: &str = r#"
    rm -r data/old/a deep/er/third "odd name" was-file was-dir data/new
    mkdir was-file data/new
    for file in data/old/c was-file/y was-dir data/new/again; do echo new > "$file"; done
    chmod 600 etc/one
"#;

/// Extended attributes of the first layer, as (path, name, value). The last one gives `su` the file capability
/// CAP_NET_BIND_SERVICE.
const ATTRIBUTES: [(&str, &str, &[u8]); 3] = [
    ("etc", "user.of", b"a directory"),
    ("etc/one", "user.comment", b"a\0b"),
    ("su", "security.capability", &[1, 0, 0, 2, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
];

fn run_script(cluster: &Cluster, root: &Path, script: &str) {
    let output = cluster.command_on(0, "sh").args(["-euc", script]).current_dir(root).output().expect("a shell");
    CommandOutput::from_output(&output).ok();
}

fn write_first_layer(cluster: &Cluster, root: &Path) {
    run_script(cluster, root, FIRST_LAYER_SCRIPT);
    for (path, name, value) in ATTRIBUTES {
        setxattr(root.join(path), name, value, XattrFlags::empty()).expect("the file system has attributes");
    }
}

/// The path of a file in the cluster's temporary directory, as a string.
fn path_string(cluster: &Cluster, name: &str) -> String {
    cluster.path(name).display().to_string()
}

fn umoci(cluster: &Cluster, args: &[&str]) {
    cluster.run_on(0, "umoci", args).ok();
}

/// Creates a layout with gzip layers.
fn build_with_umoci(cluster: &Cluster) {
    let (layout, bundle) = (path_string(cluster, "umoci"), path_string(cluster, "bundle"));
    let (image, root) = (format!("{layout}:1"), cluster.path("bundle/rootfs"));
    umoci(cluster, &["init", "--layout", &layout]);
    umoci(cluster, &["new", "--image", &image]);
    umoci(cluster, &["unpack", "--image", &image, &bundle]);
    write_first_layer(cluster, &root);
    umoci(cluster, &["repack", "--refresh-bundle", "--image", &image, &bundle]);
    run_script(cluster, &root, SECOND_LAYER_SCRIPT);
    umoci(cluster, &["repack", "--image", &image, &bundle]);
    // `umoci insert` writes a layer that ends right after its file content, without tar padding.
    umoci(cluster, &["insert", "--image", &image, &format!("{bundle}/rootfs/etc/one"), "/inserted"]);
}

/// Creates a layout with the same layers, compressed by zstd.
fn build_with_skopeo(cluster: &Cluster) {
    let [from, to] = ["umoci", "skopeo"].map(|tool| format!("oci:{}:1", path_string(cluster, tool)));
    let args = ["--insecure-policy", "copy", "--dest-compress-format", "zstd", &from, &to];
    cluster.run_on(0, "skopeo", &args).ok();
}

/// Creates a layout with uncompressed layers.
fn build_with_buildah(cluster: &Cluster) {
    let [layout, root, run] = ["buildah", "containers", "running"].map(|name| path_string(cluster, name));
    let buildah = |args: &[&str]| {
        let stores = ["--root", &root, "--runroot", &run, "--storage-driver", "vfs"];
        let output = cluster.run_on(0, "buildah", &[&stores[..], args].concat()).ok().stdout;
        output.trim().to_owned()
    };
    let container = buildah(&["from", "scratch"]);
    write_first_layer(cluster, Path::new(&buildah(&["mount", &container])));
    buildah(&["commit", "--quiet", &container, "first"]);
    let container = buildah(&["from", "first"]);
    run_script(cluster, Path::new(&buildah(&["mount", &container])), SECOND_LAYER_SCRIPT);
    buildah(&["commit", "--quiet", &container, &format!("oci:{layout}:1")]);
}

fn read_xattrs(path: &Path) -> BTreeMap<String, Vec<u8>> {
    let (mut names, mut value) = ([0u8; 4096], [0u8; 4096]);
    let length = llistxattr(path, &mut names).expect("names of attributes");
    let names = names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty());
    let read = names.map(|name| {
        let length = lgetxattr(path, name, &mut value).expect("an attribute");
        (String::from_utf8_lossy(name).into_owned(), value[..length].to_vec())
    });
    read.collect()
}

fn walk(root: &Path) -> BTreeSet<PathBuf> {
    let (mut found, mut pending) = (BTreeSet::new(), vec![root.to_owned()]);
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).expect("a directory") {
            let path = entry.expect("an entry").path();
            if path.symlink_metadata().expect("the resource exists").is_dir() {
                pending.push(path.clone());
            }
            found.insert(path);
        }
    }
    found
}

/// Describes each file below a directory in one line: type and mode, owner, mtime, content, xattrs, and first hard
/// link.
fn describe_tree(root: &Path) -> Vec<String> {
    let mut name_by_inode = BTreeMap::new();
    let line = |path: PathBuf| {
        let meta = path.symlink_metadata().expect("the resource exists");
        let name = path.strip_prefix(root).expect("it is below").to_owned();
        let first_link = name_by_inode.entry(meta.ino()).or_insert_with(|| name.clone()).clone();
        let content = if meta.is_symlink() {
            fs::read_link(&path).expect("a link").display().to_string()
        } else if meta.is_file() {
            Digest::of(&fs::read(&path).expect("a file")).short()
        } else {
            String::new()
        };
        // Ignore a directory's mtime, which changes whenever a file is created in it.
        let time = if meta.is_dir() { 0 } else { meta.mtime() };
        let (mode, owner) = (meta.mode(), (meta.uid(), meta.gid()));
        format!("{name:?} {mode:o} {owner:?} {time} {content} {:?} {first_link:?}", read_xattrs(&path))
    };
    walk(root).into_iter().map(line).collect()
}

#[test]
#[ignore = "needs root and namespaces"]
fn layouts_of_three_tools_unpack_as_umoci_unpacks_them() {
    let cluster = &Cluster::new(1, "layout");
    build_with_umoci(cluster);
    build_with_skopeo(cluster);
    build_with_buildah(cluster);
    for tool in ["umoci", "skopeo", "buildah"] {
        let (layout, archive) = (path_string(cluster, tool), path_string(cluster, &format!("{tool}.tar")));
        cluster.run_on(0, "tar", &["-C", &layout, "-cf", &archive, "."]).ok();
        cluster.cli(0, &["image", "import", &archive, "--name", tool]).ok();
        // `prefetch` returns once the image is unpacked.
        cluster.cli(0, &["image", "prefetch", tool]).ok();
    }
    let unpacked = fs::read_dir(cluster.lab.host(0).data_dir.join("images/rootfs")).expect("images are unpacked there");
    let unpacked: BTreeSet<Vec<String>> =
        unpacked.map(|entry| describe_tree(&entry.expect("an image").path())).collect();
    // umoci cannot unpack zstd. The skopeo layout has the same content as umoci's, so it needs no separate reference.
    let expected = ["umoci", "buildah"].map(|tool| {
        let (image, bundle) =
            (format!("{}:1", path_string(cluster, tool)), format!("{}-unpacked", path_string(cluster, tool)));
        umoci(cluster, &["unpack", "--image", &image, &bundle]);
        describe_tree(&Path::new(&bundle).join("rootfs"))
    });
    assert!(expected.iter().all(|tree| tree.len() > 20), "{expected:#?}");
    assert_eq!(unpacked, expected.into());
}
