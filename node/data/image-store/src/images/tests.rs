//! Packing, storing, unpacking and fetching, with temporary directories and in-memory streams.
#![expect(clippy::disallowed_methods, reason = "tests build hosts as directories and run packed programs")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use fabric::limits::CHUNK_BYTES;
use fabric::{Code, Digest, NodeId};
use parking_lot::Mutex;
use smartnode_data_io::stream::Pipe;
use smartnode_data_io::tree::entry::{Layer, LayerEntryV1, LayerKindV1};
use smartnode_data_io::tree::scan::Scanner;

use super::dependencies::{forget_section_table, parse_elf};
use super::manifest::ImageKindV1;
use super::pack::from_root;
use super::*;
use crate::oci::fixtures::temp_store;

fn pack_options(paths: &[&str]) -> PackOptions {
    PackOptions { paths: paths.iter().map(PathBuf::from).collect(), ..Default::default() }
}

/// A host with merged /usr, a script and a directory.
fn fake_host() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    fs::create_dir_all(root.join("usr/bin")).unwrap();
    fs::create_dir_all(root.join("srv/app/deep")).unwrap();
    symlink("usr/bin", root.join("bin")).unwrap();
    fs::write(root.join("usr/bin/dash"), b"no real program").unwrap();
    fs::set_permissions(root.join("usr/bin/dash"), fs::Permissions::from_mode(0o755)).unwrap();
    symlink("dash", root.join("usr/bin/sh")).unwrap();
    fs::write(root.join("srv/app/run"), b"#!/bin/sh\necho hi\n").unwrap();
    fs::set_permissions(root.join("srv/app/run"), fs::Permissions::from_mode(0o4755)).unwrap();
    fs::write(root.join("srv/app/deep/data"), vec![7; CHUNK_BYTES + 5]).unwrap();
    symlink("/nowhere", root.join("srv/app/dangling")).unwrap();
    let _socket = std::os::unix::net::UnixListener::bind(root.join("srv/app/socket")).unwrap();
    dir
}

fn kinds(manifest: &ImageManifest) -> BTreeMap<&str, &ImageKindV1> {
    manifest.entries.iter().map(|entry| (entry.path.as_str(), &entry.kind)).collect()
}

#[test]
fn a_directory_is_packed_with_links_and_interpreters() {
    let (host, (_dir, store)) = (fake_host(), temp_store());
    let packed = from_root(&store, host.path(), &pack_options(&["/srv/app"])).unwrap();
    let kinds = kinds(&packed.manifest);
    assert_eq!(kinds["bin"], &ImageKindV1::Symlink { target: "usr/bin".into() });
    assert_eq!(kinds["usr/bin/sh"], &ImageKindV1::Symlink { target: "dash".into() });
    for path in ["usr/bin/dash", "srv/app/deep/data", "srv/app/dangling", "tmp", "etc/passwd", "proc"] {
        assert!(kinds.contains_key(path), "{path}");
    }
    assert_eq!(packed.skipped, 1);
    assert_eq!(store.local_images().unwrap(), [packed.digest].into());
    // The same content is the same image.
    assert_eq!(from_root(&store, host.path(), &pack_options(&["/srv/app"])).unwrap().digest, packed.digest);

    let rootfs = store.ensure_unpacked(&packed.digest).unwrap();
    assert_eq!(fs::read(rootfs.join("srv/app/deep/data")).unwrap(), vec![7; CHUNK_BYTES + 5]);
    assert_eq!(fs::read_link(rootfs.join("bin")).unwrap(), Path::new("usr/bin"));
    let mode = |path: &str| fs::metadata(rootfs.join(path)).unwrap().permissions().mode() & 0o7777;
    assert_eq!((mode("srv/app/run"), mode("tmp"), mode("")), (0o755, 0o1777, 0o755));
    assert_eq!(store.ensure_unpacked(&packed.digest).unwrap(), rootfs);
}

#[test]
fn directory_too_large_for_format_1_uses_format_2() {
    let (host, (_dir, store)) = (fake_host(), temp_store());
    for number in 0..300 {
        symlink("far/".repeat(1000), host.path().join(format!("srv/app/link{number}"))).unwrap();
    }
    let packed = from_root(&store, host.path(), &pack_options(&["/srv/app/run", "/srv/app"])).unwrap();
    let image = store.read_image(&packed.digest).unwrap();
    assert!(matches!(image, Image::V2(_)));
    assert_eq!((image.size_bytes(), image.entry_count()), (packed.size_bytes, packed.manifest.entries.len() + 1));
    assert_eq!(store.read_config(&image).unwrap().command(), ["/srv/app/run"]);
    assert_eq!(store.read_tree(&image).unwrap(), packed.manifest.to_tree());
    assert!(store.ensure_unpacked(&packed.digest).unwrap().join("srv/app/deep/data").exists());
    store.remove_record(&packed.digest).unwrap();
    assert!(store.collect_garbage().unwrap() > CHUNK_BYTES as u64);
    assert_eq!(walk(&store.root().join("rootfs")).len(), 0);
}

#[test]
fn shebang_pulls_in_only_executable_files() {
    let (host, (_dir, store)) = (fake_host(), temp_store());
    fs::create_dir_all(host.path().join("etc")).unwrap();
    fs::write(host.path().join("etc/secret"), "secret").unwrap();
    fs::write(host.path().join("srv/app/notes"), "#!/etc/secret\n").unwrap();
    let packed = from_root(&store, host.path(), &pack_options(&["/srv/app"])).unwrap();
    let kinds = kinds(&packed.manifest);
    assert!(kinds.contains_key("srv/app/notes") && !kinds.contains_key("etc/secret"));
}

#[test]
fn node_data_is_rejected_through_any_path() {
    let (host, (_dir, store)) = (fake_host(), temp_store());
    let root = host.path();
    let record = fabric::wire::encode(&fabric::Refusal::new(Code::from("any"), "record"));
    for node in ["var/lib/own", "srv/other"] {
        fs::create_dir_all(root.join(node).join("machines/m")).unwrap();
        fs::write(root.join(node).join("node.key"), &record).unwrap();
        fs::write(root.join(node).join("admin.token"), "secret").unwrap();
        fs::write(root.join(node).join("machines/m/log"), "1 o x").unwrap();
    }
    symlink("/var/lib/own", root.join("srv/link")).unwrap();
    fs::hard_link(root.join("var/lib/own/admin.token"), root.join("srv/app/innocent")).unwrap();
    fs::copy(root.join("srv/other/node.key"), root.join("usr/bin/copy")).unwrap();
    let pack = |path: &str| PackOptions { data_dirs: vec![root.join("var/lib/own")], ..pack_options(&[path]) };
    for path in [
        "/var/lib/own",
        "/var/lib/own/admin.token",
        "/var/lib/own/machines/m/log",
        "/var",
        "/srv/link",
        "/srv/link/machines/m",
        "/srv/other",
        "/srv/other/machines/m/log",
        "/srv",
        "/srv/app",
        "/srv/app/innocent",
        "/usr/bin/copy",
        "/usr/bin",
    ] {
        let error = from_root(&store, root, &pack(path)).unwrap_err();
        assert!(matches!(&error, PackError::NodeData { path: reported, .. } if reported == path), "{path}: {error}");
    }
    assert!(store.local_images().unwrap().is_empty());
    assert!(from_root(&store, root, &pack("/usr/bin/sh")).is_ok());
}

#[test]
fn dry_run_returns_the_digest_and_writes_nothing() {
    let (host, (dir, store)) = (fake_host(), temp_store());
    let files = || walk(dir.path());
    let before = files();
    let preview =
        from_root(&store, host.path(), &PackOptions { dry_run: true, ..pack_options(&["/srv/app"]) }).unwrap();
    assert_eq!(files(), before);
    let packed = from_root(&store, host.path(), &pack_options(&["/srv/app"])).unwrap();
    assert_eq!(preview, packed);
}

/// All paths below a directory.
fn walk(directory: &Path) -> BTreeSet<PathBuf> {
    let mut found = BTreeSet::new();
    for entry in fs::read_dir(directory).unwrap().flatten() {
        if entry.path().is_dir() {
            found.extend(walk(&entry.path()));
        }
        found.insert(entry.path());
    }
    found
}

#[test]
fn unpackable_paths_give_clear_errors() {
    let (host, (_dir, store)) = (fake_host(), temp_store());
    let refuse = |path: &str| from_root(&store, host.path(), &pack_options(&[path])).unwrap_err().to_string();
    assert_eq!(refuse("/usr/bin/absent"), "\"/usr/bin/absent\" does not exist on this host");
    assert!(refuse("relative").contains("absolute"));
    assert!(refuse("/proc/1").contains("virtual"));
    assert!(refuse("/").contains("directories"));
    assert!(refuse("/srv/app/socket").contains("not a regular file or directory"));
    assert!(refuse("/srv/app/run/x").contains("not a directory"));
    symlink("loop", host.path().join("loop")).unwrap();
    assert!(refuse("/loop").contains("links"));
    assert!(from_root(&store, host.path(), &pack_options(&[])).is_err());
    assert!(store.local_images().unwrap().is_empty());
    // `..` and absolute links are resolved within the root.
    symlink("/../../usr/bin/dash", host.path().join("up")).unwrap();
    assert!(from_root(&store, host.path(), &pack_options(&["/up"])).is_ok());
}

#[test]
#[ignore = "needs root and namespaces"]
fn host_binaries_run_from_their_image() {
    let (_dir, store) = temp_store();
    let packed = from_host(&store, &pack_options(&["/bin/sh", "/bin/ls"])).unwrap();
    assert_eq!(packed.manifest.command, ["/bin/sh"]);
    let rootfs = store.ensure_unpacked(&packed.digest).unwrap();
    let out = Command::new("chroot").arg(&rootfs).args(["/bin/sh", "-c", "ls /etc/passwd && echo $((6*7))"]).output();
    let out = out.unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    assert_eq!(out.stdout, b"/etc/passwd\n42\n");
}

#[test]
fn libraries_are_found_in_the_start_of_a_binary() {
    let mut binary = fs::read("/bin/sh").unwrap();
    let whole = parse_elf(&binary).unwrap();
    binary.truncate(binary.len() - 100);
    assert!(!whole.libraries.is_empty() && parse_elf(&binary).is_none());
    forget_section_table(&mut binary);
    assert_eq!(parse_elf(&binary), Some(whole));
}

#[test]
fn gc_keeps_shared_and_pinned_chunks() {
    let (host, (_dir, store)) = (fake_host(), temp_store());
    let one = from_root(&store, host.path(), &pack_options(&["/srv/app"])).unwrap();
    let two = from_root(&store, host.path(), &pack_options(&["/usr/bin/dash"])).unwrap();
    store.ensure_unpacked(&one.digest).unwrap();
    // An existing chunk that a session has pinned survives garbage collection.
    let data = one.manifest.chunks().into_iter().find(|(_, length)| *length == 5).unwrap();
    let mut session = store.session();
    assert!(session.pin_and_check(&data.0, data.1));
    assert_eq!(store.collect_garbage().unwrap(), 0, "both are held");
    store.remove_record(&one.digest).unwrap();
    assert!(store.collect_garbage().unwrap() >= CHUNK_BYTES as u64);
    assert!(store.read_chunk(&data.0).is_ok());
    drop(session);
    assert!(!store.rootfs_path(&one.digest).exists());
    assert_eq!(store.local_images().unwrap(), [two.digest].into());
    two.manifest.chunks().keys().for_each(|chunk| drop(store.read_chunk(chunk).unwrap()));
    store.remove_record(&two.digest).unwrap();
    assert!(store.collect_garbage().unwrap() > 0);
    store.remove_record(&two.digest).unwrap();
    assert_eq!(store.collect_garbage().unwrap(), 0);
    assert!(!store.has(&two.digest));
}

#[test]
fn a_damaged_chunk_is_found_and_removed() {
    let (host, (dir, store)) = (fake_host(), temp_store());
    let packed = from_root(&store, host.path(), &pack_options(&["/srv/app"])).unwrap();
    let chunk = *packed.manifest.chunks().keys().next().unwrap();
    let name = chunk.to_string();
    let path = dir.path().join("images/chunks").join(&name[..2]).join(&name);
    let mut content = fs::read(&path).unwrap();
    content[0] ^= 1;
    fs::write(&path, content).unwrap();
    assert!(matches!(store.ensure_unpacked(&packed.digest), Err(StoreError::Damaged(_))));
    assert!(matches!(store.read_chunk(&chunk), Err(StoreError::Missing(_))));
    assert_eq!(fs::read_dir(dir.path().join("images/tmp")).unwrap().count(), 0);
    from_root(&store, host.path(), &pack_options(&["/srv/app"])).unwrap();
    assert!(store.ensure_unpacked(&packed.digest).is_ok());
}

#[test]
fn open_removes_crash_leftovers() {
    let (_host, (dir, store)) = (fake_host(), temp_store());
    let root = dir.path().join("images");
    drop(store);
    fs::write(root.join("tmp/0"), b"half a chunk").unwrap();
    fs::create_dir(root.join("rootfs").join(Digest::of(b"deleted").to_string())).unwrap();
    Store::open(&root).unwrap();
    assert_eq!(fs::read_dir(root.join("tmp")).unwrap().count(), 0);
    assert_eq!(fs::read_dir(root.join("rootfs")).unwrap().count(), 0);
}

/// In-memory peers that serve their own stores. The first stream can be truncated to simulate a broken connection.
struct FakePeers {
    stores: BTreeMap<NodeId, Store>,
    /// Number of bytes after which the first stream to any peer is cut.
    cut_after: Mutex<Option<usize>>,
    dialled: AtomicUsize,
}

#[async_trait]
impl Dial for FakePeers {
    async fn open(&self, peer: NodeId) -> std::io::Result<Pipe> {
        self.dialled.fetch_add(1, Ordering::Relaxed);
        let Some(store) = self.stores.get(&peer).cloned() else {
            return Err(std::io::ErrorKind::ConnectionRefused.into());
        };
        let (near, far) = tokio::io::duplex(1 << 18);
        tokio::spawn(async move {
            let (mut reader, mut writer) = tokio::io::split(far);
            let _ = Server::new(store).serve(&mut reader, &mut writer, &Default::default()).await;
        });
        let (reader, writer) = tokio::io::split(near);
        let limit = self.cut_after.lock().take().unwrap_or(usize::MAX);
        let reader = tokio::io::AsyncReadExt::take(reader, limit as u64);
        Ok(Pipe { reader: Box::new(reader), writer: Box::new(writer) })
    }
}

fn write_random_file(root: &Path, megabytes: usize) {
    let mut data = vec![0; megabytes << 20];
    blake3::Hasher::new().finalize_xof().fill(&mut data);
    fs::write(root.join("srv/app/noise"), data).unwrap();
}

#[tokio::test]
async fn fetch_uses_the_first_peer_with_the_image() {
    let host = fake_host();
    write_random_file(host.path(), 6);
    let ((_a, holder), (_b, empty), (_c, local)) = (temp_store(), temp_store(), temp_store());
    let packed = from_root(&holder, host.path(), &pack_options(&["/srv/app"])).unwrap();
    let [dead_peer, empty_peer, holder_peer] = [1, 2, 3].map(|n| NodeId([n; 32]));
    let peers = Arc::new(FakePeers {
        stores: [(empty_peer, empty), (holder_peer, holder)].into(),
        cut_after: Mutex::new(None),
        dialled: AtomicUsize::new(0),
    });
    let fetcher = Fetcher::new(local.clone(), peers.clone());
    let error = fetcher.fetch(packed.digest, &[dead_peer, empty_peer], &|_| ()).await.unwrap_err();
    let message = error.to_string();
    assert!(
        message.contains("connection refused") && message.contains("not found on this node"),
        "both reasons: {message}"
    );
    assert_eq!(
        peers.dialled.swap(0, Ordering::Relaxed),
        4,
        "who does not answer is asked three times, who refuses once"
    );
    assert!(matches!(fetcher.fetch(packed.digest, &[], &|_| ()).await, Err(FetchError::NoHolder(_))));

    // The stream breaks half-way. The second try with the same peer fetches only the rest, and two callers share one fetch.
    *peers.cut_after.lock() = Some(4 << 20);
    let updates = Mutex::new(Vec::new());
    let order = [holder_peer];
    let report = |progress: Progress| updates.lock().push(progress);
    let (one, two) =
        tokio::join!(fetcher.fetch(packed.digest, &order, &report), fetcher.fetch(packed.digest, &order, &report));
    assert_eq!(one.unwrap(), packed.manifest.clone().into());
    assert_eq!(two.unwrap(), packed.manifest.clone().into());
    assert_eq!(peers.dialled.load(Ordering::Relaxed), 2);
    let updates = updates.into_inner();
    assert!(updates.windows(2).all(|pair| pair[0].bytes_done < pair[1].bytes_done), "nothing was fetched twice");
    assert_eq!(updates.last().unwrap().bytes_done, updates.last().unwrap().bytes_total);
    let rootfs = local.ensure_unpacked(&packed.digest).unwrap();
    assert_eq!(fs::metadata(rootfs.join("srv/app/noise")).unwrap().len(), 6 << 20);
    assert_eq!(local.local_images().unwrap(), BTreeSet::from([packed.digest]));

    // A chunk that was lost later is fetched again, and only that one.
    let (chunk, length) = packed.manifest.chunks().into_iter().next().unwrap();
    let name = chunk.to_string();
    fs::remove_file(local.root().join("chunks").join(&name[..2]).join(&name)).unwrap();
    let fetched = Mutex::new(Vec::new());
    let report = |progress: Progress| fetched.lock().push(progress.bytes_total - progress.bytes_done);
    fetcher.fetch(packed.digest, &[holder_peer], &report).await.unwrap();
    assert_eq!(fetched.into_inner(), [0]);
    assert_eq!(local.read_chunk(&chunk).unwrap().len(), length);
}

/// An image of format 2 with a file of random bytes, a hole, a hard link, and everything else that needs no privileges.
fn store_sample_image(store: &Store, megabytes: usize) -> (Digest, Image) {
    let mut session = store.session();
    let mut noise = vec![0; megabytes << 20];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);
    let mut blocks: Vec<Digest> = noise.chunks(CHUNK_BYTES).map(|chunk| session.put(chunk).unwrap()).collect();
    blocks.push(Digest::default());
    let size = ((megabytes + 1) << 20) as u64;
    let (uid, gid) = (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw());
    let entry = |path: &str, kind, mode| {
        let path = path.as_bytes().to_vec();
        LayerEntryV1 { path, kind, mode, uid, gid, mtime_s: 77, mtime_ns: 5, xattrs: vec![] }
    };
    let entries = vec![
        entry("", LayerKindV1::Dir, 0o755),
        entry("closed", LayerKindV1::Dir, 0o700),
        entry("closed/file", LayerKindV1::File { size, blocks }, 0o4711),
        entry("link", LayerKindV1::Symlink { target: b"closed".to_vec() }, 0o777),
        entry("pipe", LayerKindV1::Fifo, 0o600),
        entry("same", LayerKindV1::Hardlink { of: b"closed/file".to_vec() }, 0o4711),
    ];
    session.finish_tree(&Layer { entries }, b"{}", None).unwrap()
}

#[test]
fn tree_unpacks_exactly_and_is_shared_by_equal_images() {
    let (_dir, store) = temp_store();
    let (digest, image) = store_sample_image(&store, 1);
    let rootfs = store.ensure_unpacked(&digest).unwrap();
    assert_eq!(Scanner::default().scan(&rootfs, true).unwrap(), store.read_tree(&image).unwrap());
    let other = store.session().finish_tree(&store.read_tree(&image).unwrap(), br#"{"os":"linux"}"#, None).unwrap();
    assert_ne!(other.0, digest);
    assert_eq!(store.ensure_unpacked(&other.0).unwrap(), rootfs);
    store.remove_record(&digest).unwrap();
    store.collect_garbage().unwrap();
    assert!(rootfs.exists(), "another image needs it");
    drop(Store::open(store.root()).unwrap());
    assert!(rootfs.exists());
}

#[test]
fn image_with_a_missing_page_blocks_gc() {
    let (_dir, store) = temp_store();
    let (digest, image) = store_sample_image(&store, 1);
    let Image::V2(root) = &image else { panic!("another format") };
    let page = root.pages.chunks[0].to_string();
    fs::remove_file(store.root().join("chunks").join(&page[..2]).join(&page)).unwrap();
    assert!(matches!(store.read_complete_image(&digest), Err(StoreError::Missing(_))));
    assert!(matches!(store.collect_garbage(), Err(StoreError::Damaged(damaged)) if damaged == digest));
}

#[tokio::test]
async fn parallel_fetch_survives_a_failing_peer() {
    let ((_a, one), (_b, two)) = (temp_store(), temp_store());
    let (digest, image) = store_sample_image(&one, 20);
    assert_eq!(store_sample_image(&two, 20).0, digest);
    let [first, second] = [1, 2].map(|n| NodeId([n; 32]));
    let peers = Arc::new(FakePeers {
        stores: [(first, one), (second, two)].into(),
        cut_after: Mutex::new(None),
        dialled: AtomicUsize::new(0),
    });
    for cut in [None, Some(600)] {
        let (_c, local) = temp_store();
        *peers.cut_after.lock() = cut;
        let fetched =
            Fetcher::new(local.clone(), peers.clone()).fetch(digest, &[first, second], &|_| ()).await.unwrap();
        assert_eq!(fetched, image);
        assert_eq!(local.read_tree(&image).unwrap().content_bytes(), 20 << 20);
        local.read_complete_image(&digest).unwrap();
    }
    assert!(peers.dialled.load(Ordering::Relaxed) >= 6, "one stream for the pages, and two for the rest");
}

#[tokio::test]
async fn fetch_metadata_queries_a_peer_and_stores_nothing() {
    let ((_a, holder), (_b, empty), (_c, local)) = (temp_store(), temp_store(), temp_store());
    let (digest, image) = store_sample_image(&holder, 1);
    let [empty_peer, holder_peer] = [1, 2].map(|n| NodeId([n; 32]));
    let peers = Arc::new(FakePeers {
        stores: [(empty_peer, empty), (holder_peer, holder)].into(),
        cut_after: Mutex::new(None),
        dialled: AtomicUsize::new(0),
    });
    let fetcher = Fetcher::new(local.clone(), peers);
    let (described, config) = fetcher.fetch_metadata(digest, &[empty_peer, holder_peer]).await.unwrap();
    assert_eq!((described, config), (image, config::ImageConfig::default()));
    assert!(local.local_images().unwrap().is_empty());
    assert!(matches!(fetcher.fetch_metadata(digest, &[empty_peer]).await, Err(FetchError::Failed { .. })));
}

#[test]
fn idle_image_loses_its_unpacked_files_and_can_be_unpacked_again() {
    let (host, (_dir, store)) = (fake_host(), temp_store());
    let digest = from_root(&store, host.path(), &pack_options(&["/srv/app"])).unwrap().digest;
    let rootfs = store.ensure_unpacked(&digest).unwrap();
    store.remove_unpacked(&[].into(), |_| Some(())).unwrap();
    store.remove_unpacked(&[digest].into(), |_| None::<()>).unwrap();
    assert!(rootfs.exists());
    store.remove_unpacked(&[digest].into(), |_| Some(())).unwrap();
    assert!(!rootfs.exists());
    assert!(store.ensure_unpacked(&digest).unwrap().join("srv/app/deep/data").exists());
}
