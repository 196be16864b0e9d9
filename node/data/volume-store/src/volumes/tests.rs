//! Tests with real loop devices.
#![expect(clippy::disallowed_methods, reason = "mounts volumes of this host and writes to them")]

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};

use fabric::model::EpochOrigin;
use fabric::{Code, VolumeId};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use smartnode_data_io::stream::Pipe;
use tokio::time::timeout;

use super::dir::IMAGE;
use super::image::Image;
use super::traits::*;
use super::*;

mod btrfs;
mod large;
mod sectors;

const VOLUME: VolumeId = VolumeId([7; 16]);
const COPY: NodeId = NodeId([2; 32]);
const SIZE: u64 = 256 << 20;

struct Mounted(PathBuf);

impl Mounted {
    async fn new(volumes: &HostVolumes, volume: VolumeId, at: PathBuf) -> Self {
        let attached = volumes.attach(volume, true).await.unwrap();
        fs::create_dir(&at).unwrap();
        mount(Some(&attached.device), &at, Some("ext4"), MsFlags::empty(), None::<&str>).unwrap();
        Mounted(at)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

fn stamp(nonce: u64) -> Stamp {
    Stamp { epoch: 1, at_ms: nonce, nonce }
}

/// Writes to random positions until `stop` is set; every tenth write is flushed.
fn write_randomly(directory: &Path, stop: &AtomicBool) {
    let files: Vec<File> = (0..8).map(|n| File::create(directory.join(format!("{n}"))).unwrap()).collect();
    let mut number = 1u64;
    while !stop.load(Ordering::Relaxed) {
        number = number.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let (file, at) = (&files[(number >> 61) as usize], (number >> 20) % (2 << 20));
        file.write_all_at(&number.to_le_bytes().repeat((number >> 40) as usize % 2_000 + 1), at).unwrap();
        if number.is_multiple_of(10) {
            file.sync_data().unwrap();
        }
    }
}

fn pipes() -> (Pipe, Pipe) {
    let (near, far) = tokio::io::duplex(1 << 20);
    (Pipe::split(near), Pipe::split(far))
}

/// Asserts that a node without disk space reports `disk-full` and keeps no partial copy.
async fn assert_full_copy_fails(primary: &HostVolumes, other: &HostVolumes) {
    let (near, far) = pipes();
    let sending = async {
        primary.connect_copy(VOLUME, COPY, near).await.unwrap();
        primary.sync_one(VOLUME, stamp(0)).await.unwrap()
    };
    let mut space = |_: u64| -> Option<u64> { Some(0) };
    let (result, received) = tokio::join!(sending, other.receive(VOLUME, far, &mut space));
    assert!(matches!(received, Err(VolumeError::NoSpace)), "{received:?}");
    assert_eq!(result.failed[&COPY].code, Code::DiskFull, "{result:?}");
    assert!(other.list_local().await.unwrap().is_empty());
}

/// Connects a copy, syncs it to a checkpoint, and disconnects it.
async fn sync_copy(primary: &HostVolumes, other: &HostVolumes, nonce: &mut u64) {
    sync_copy_as(COPY, primary, other, nonce).await;
}

async fn sync_copy_as(node: NodeId, primary: &HostVolumes, other: &HostVolumes, nonce: &mut u64) {
    let (near, far) = pipes();
    let sending = async {
        primary.connect_copy(VOLUME, node, near).await.unwrap();
        loop {
            *nonce += 1;
            let result = primary.sync_one(VOLUME, stamp(*nonce)).await.unwrap();
            if result.copies == [node] {
                return primary.disconnect_copy(VOLUME, node).await;
            }
            assert!(result.lagging.contains_key(&node), "the copy has left");
        }
    };
    let mut space = |_: u64| -> Option<u64> { None };
    let ((), received) = tokio::join!(sending, other.receive(VOLUME, far, &mut space));
    received.unwrap();
    // The checkpoint is saved in the background, and tests inspect the files next.
    drop(primary.quiesce(VOLUME).await);
}

/// Enters a private mount namespace. Otherwise namespaces created meanwhile would inherit the volume's mount, and could
/// write to it after the last sync.
fn unshare_mounts() {
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
}

async fn assert_copy_is_identical(traced: bool) {
    unshare_mounts();
    let directory = tempfile::tempdir().unwrap();
    let [primary, other] = ["home", "other"].map(|name| {
        let volumes = HostVolumes::new(directory.path().join(name), format!("smartnode-{name}-{}", std::process::id()));
        volumes.disable_tracing(!traced);
        volumes
    });
    // First use the loop device for a larger volume. Its ext4 journal lies beyond the end of the tested volume, so
    // stale write events would be out of range.
    let larger = VolumeId([8; 16]);
    primary.begin_epoch(larger, 1, EpochOrigin::Empty, 4 * SIZE).await.unwrap();
    let mounted = Mounted::new(&primary, larger, directory.path().join("before")).await;
    File::create(mounted.0.join("file")).unwrap().sync_all().unwrap();
    drop(mounted);
    primary.remove(larger).await.unwrap();
    primary.begin_epoch(VOLUME, 1, EpochOrigin::Empty, SIZE).await.unwrap();
    let mounted = Mounted::new(&primary, VOLUME, directory.path().join("at-home")).await;
    assert_full_copy_fails(&primary, &other).await;
    let stop = std::sync::Arc::new(AtomicBool::new(false));
    let (at, until) = (mounted.0.clone(), stop.clone());
    let writer = std::thread::spawn(move || write_randomly(&at, &until));
    let mut nonce = 0;
    for _ in 0..6 {
        sync_copy(&primary, &other, &mut nonce).await;
    }
    stop.store(true, Ordering::Relaxed);
    writer.join().unwrap();
    fs::write(mounted.0.join("last"), "word").unwrap();
    drop(mounted);
    sync_copy(&primary, &other, &mut nonce).await;

    let digests = |root: &str| {
        let image = directory.path().join(root).join(VOLUME.to_string()).join(IMAGE);
        Image::open(&image).unwrap().digests(0, SIZE).unwrap()
    };
    assert!(digests("home") == digests("other"), "a block was missed");
    let local = other.list_local().await.unwrap()[&VOLUME].clone();
    assert_eq!((local.epoch, local.stamp), (1, Some(stamp(nonce))));

    // The primary is lost, and the copy takes over.
    let refused = other.begin_epoch(VOLUME, 4, EpochOrigin::Epoch(3), SIZE).await.unwrap_err();
    assert!(matches!(refused, VolumeError::WrongEpoch { epoch: 4, local: 1 }), "{refused}");
    other.begin_epoch(VOLUME, 2, EpochOrigin::Epoch(1), 2 * SIZE).await.unwrap();
    let mounted = Mounted::new(&other, VOLUME, directory.path().join("elsewhere")).await;
    assert_eq!(fs::read(mounted.0.join("last")).unwrap(), b"word");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn copy_of_a_busy_volume_is_identical() {
    assert_copy_is_identical(true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn copy_is_identical_without_kernel_tracing() {
    assert_copy_is_identical(false).await;
}

/// A node with one unmounted volume that contains a small file.
async fn node_with_volume(root: &Path, name: &str) -> HostVolumes {
    let volumes = HostVolumes::new(root.join(name), format!("smartnode-{name}-{}", std::process::id()));
    volumes.begin_epoch(VOLUME, 1, EpochOrigin::Empty, SIZE).await.unwrap();
    let mounted = Mounted::new(&volumes, VOLUME, root.join(format!("{name}-first"))).await;
    fs::write(mounted.0.join("kept"), "word").unwrap();
    volumes
}

fn image(root: &Path, name: &str) -> File {
    let path = root.join(name).join(VOLUME.to_string()).join(IMAGE);
    fs::OpenOptions::new().read(true).write(true).open(path).unwrap()
}

fn is_cached(path: &Path) -> bool {
    let output =
        std::process::Command::new("fincore").args(["--raw", "--noheadings", "-o", "PAGES"]).arg(path).output();
    String::from_utf8(output.unwrap().stdout).unwrap().trim().parse::<u64>().unwrap() > 0
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn dropping_the_cache_follows_no_links_and_keeps_unwritten_data() {
    unshare_mounts();
    let directory = tempfile::tempdir().unwrap();
    let volumes = node_with_volume(directory.path(), "cache").await;
    let mounted = Mounted::new(&volumes, VOLUME, directory.path().join("mount")).await;
    let (content, outside) = (vec![7; 2 << 20], directory.path().join("outside"));
    let [flushed, dirty] = ["a/b/flushed", "dirty"].map(|name| mounted.0.join(name));
    fs::create_dir_all(flushed.parent().unwrap()).unwrap();
    for path in [&flushed, &outside] {
        fs::write(path, &content).unwrap();
        File::open(path).unwrap().sync_all().unwrap();
    }
    fs::write(&dirty, &content).unwrap();
    std::os::unix::fs::symlink(&outside, mounted.0.join("link")).unwrap();
    nix::unistd::mkfifo(&mounted.0.join("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    volumes.drop_cache(VOLUME).await;
    assert_eq!((is_cached(&flushed), is_cached(&outside)), (false, true));
    assert!(fs::read(&flushed).unwrap() == content && fs::read(&dirty).unwrap() == content);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn volume_grows_only_after_its_last_unmount() {
    unshare_mounts();
    let directory = tempfile::tempdir().unwrap();
    let volumes = node_with_volume(directory.path(), "grows").await;
    for step in 2..5 {
        let mounted = Mounted::new(&volumes, VOLUME, directory.path().join(format!("{step}"))).await;
        fs::write(mounted.0.join(format!("{step}")), "more").unwrap();
        // The open file keeps the mount alive, as a concurrently forked process would.
        let held = File::open(&mounted.0).unwrap();
        drop(mounted);
        let mut growing = pin!(volumes.grow(VOLUME, step * SIZE));
        // With an online resize, `grow` finishes before the timeout.
        if timeout(Duration::from_millis(300), &mut growing).await.is_err() {
            drop(held);
            growing.await.unwrap();
        }
        assert_eq!(volumes.list_local().await.unwrap()[&VOLUME].size_bytes, Some(step * SIZE));
        assert_eq!(volumes.fs_error(VOLUME).await, None);
    }
    let attached = volumes.attach(VOLUME, false).await.unwrap();
    assert_eq!(attached.repairs, None, "its superblock is as it was written");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn unmountable_file_system_is_repaired_before_attach() {
    unshare_mounts();
    let directory = tempfile::tempdir().unwrap();
    let volumes = node_with_volume(directory.path(), "checked").await;
    volumes.begin_epoch(VOLUME, 1, EpochOrigin::Epoch(1), SIZE).await.unwrap();
    // Changes the time of the last mount without updating the checksum.
    image(directory.path(), "checked").write_all_at(&[1, 2, 3, 4], superblock::OFFSET + 0x2C).unwrap();
    assert!(volumes.fs_error(VOLUME).await.is_some(), "its copies stay as they are");
    let attached = volumes.attach(VOLUME, false).await.unwrap();
    assert!(attached.repairs.as_ref().unwrap().contains("e2fsck"), "{:?}", attached.repairs);
    drop(attached);
    assert_eq!(volumes.fs_error(VOLUME).await, None);
    let mounted = Mounted::new(&volumes, VOLUME, directory.path().join("again")).await;
    assert_eq!(fs::read(mounted.0.join("kept")).unwrap(), b"word");
    drop(mounted);

    // An unrepairable volume is reported as damaged, and the second attach does not run `e2fsck` again.
    let file = image(directory.path(), "checked");
    (0..SIZE >> 20).for_each(|at| file.write_all_at(&[0; 64 << 10], at << 20).unwrap());
    for _ in 0..2 {
        let refused = volumes.attach(VOLUME, false).await.err().unwrap();
        assert!(matches!(refused, VolumeError::Damaged(_)), "{refused}");
    }
    volumes.quarantine(VOLUME).await.unwrap();
    let refused = volumes.begin_epoch(VOLUME, 1, EpochOrigin::Epoch(1), SIZE).await.unwrap_err();
    assert!(matches!(refused, VolumeError::WrongEpoch { local: 0, .. }), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn unverified_primary_is_compared_with_a_copy_that_cannot_list_its_chunks() {
    unshare_mounts();
    let directory = tempfile::tempdir().unwrap();
    let primary = node_with_volume(directory.path(), "doubts").await;
    let other = HostVolumes::new(directory.path().join("site"), format!("smartnode-site-{}", std::process::id()));
    let site = remote_node_id([2; 16]);
    let marker = directory.path().join("doubts").join(VOLUME.to_string()).join(dir::UNVERIFIED);
    let mut nonce = 0;
    sync_copy_as(site, &primary, &other, &mut nonce).await;
    File::create(&marker).unwrap();
    sync_copy_as(site, &primary, &other, &mut nonce).await;
    assert!(!marker.exists());

    let flipped = image(directory.path(), "doubts");
    flipped.write_all_at(b"x", 200 << 20).unwrap();
    flipped.sync_all().unwrap();
    File::create(&marker).unwrap();
    let ((near, far), mut space) = (pipes(), |_: u64| -> Option<u64> { None });
    let (connected, _) = tokio::join!(primary.connect_copy(VOLUME, site, near), other.receive(VOLUME, far, &mut space));
    assert!(matches!(connected, Err(VolumeError::Damaged(_))), "{connected:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn scrub_finds_and_repairs_corruption_in_a_copy() {
    unshare_mounts();
    let directory = tempfile::tempdir().unwrap();
    let primary = node_with_volume(directory.path(), "compares").await;
    let other = HostVolumes::new(directory.path().join("flips"), format!("smartnode-flips-{}", std::process::id()));
    let (near, far) = pipes();
    let comparing = async {
        primary.connect_copy(VOLUME, COPY, near).await.unwrap();
        let mut nonce = 0;
        while primary.sync_one(VOLUME, stamp(nonce)).await.unwrap().copies.is_empty() {
            nonce += 1;
        }
        let flipped = image(directory.path(), "flips");
        flipped.write_all_at(b"x", 40 << 20).unwrap();
        flipped.sync_all().unwrap();
        assert_eq!(primary.scrub(VOLUME).await.unwrap(), ScrubResult::default(), "it may have been written just then");
        let found = primary.scrub(VOLUME).await.unwrap();
        assert_eq!(found.damaged, [(COPY, 1 << 20)].into());
        assert_eq!(primary.sync_one(VOLUME, stamp(nonce + 1)).await.unwrap().copies, [COPY]);
        primary.disconnect_copy(VOLUME, COPY).await;
    };
    let mut space = |_: u64| -> Option<u64> { None };
    let ((), received) = tokio::join!(comparing, other.receive(VOLUME, far, &mut space));
    received.unwrap();
    let mut byte = [7];
    image(directory.path(), "flips").read_exact_at(&mut byte, 40 << 20).unwrap();
    assert_eq!(byte, [0]);
    assert_eq!(other.list_local().await.unwrap()[&VOLUME].stamp.map(|stamp| stamp.epoch), Some(1));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn a_paused_first_copy_resumes_and_commits_only_when_complete() {
    unshare_mounts();
    let directory = tempfile::tempdir().unwrap();
    let primary = node_with_volume(directory.path(), "pauses").await;
    let mounted = Mounted::new(&primary, VOLUME, directory.path().join("mounted")).await;
    fs::write(mounted.0.join("bulk"), vec![7; 12 << 20]).unwrap();
    drop(mounted);
    let other = HostVolumes::new(directory.path().join("slow"), format!("smartnode-slow-{}", std::process::id()));
    let (near, far) = pipes();
    let sending = async {
        primary.connect_copy(VOLUME, COPY, near).await.unwrap();
        for syncs in 1..100 {
            let members = vec![SetMember { volume: VOLUME, stamp: stamp(syncs), copies: vec![COPY], required: vec![] }];
            let set = SetSync { pass_time_limit: Some(Duration::ZERO), ..SetSync::new(members) };
            if primary.sync_set(&set).await.unwrap()[0].copies == [COPY] {
                assert!(syncs > 3, "the transfer did not pause");
                return primary.disconnect_copy(VOLUME, COPY).await;
            }
        }
        panic!("the copy was never committed");
    };
    let mut space = |_: u64| -> Option<u64> { None };
    tokio::join!(sending, other.receive(VOLUME, far, &mut space)).1.unwrap();
    let path = |name| directory.path().join(name).join(VOLUME.to_string()).join(IMAGE);
    let digests = |name| Image::open(&path(name)).unwrap().digests(0, SIZE >> 20).unwrap();
    assert_eq!(digests("pauses"), digests("slow"));
}

#[tokio::test]
#[ignore = "needs root and loop devices"]
async fn idle_volume_is_copied_without_a_freeze() {
    unshare_mounts();
    let directory = tempfile::tempdir().unwrap();
    let primary = node_with_volume(directory.path(), "idle").await;
    let mounted = Mounted::new(&primary, VOLUME, directory.path().join("mounted")).await;
    let other = HostVolumes::new(directory.path().join("next"), format!("smartnode-next-{}", std::process::id()));
    let (near, far) = pipes();
    let sending = async {
        primary.connect_copy(VOLUME, COPY, near).await.unwrap();
        primary.sync_one(VOLUME, stamp(1)).await.unwrap();
        // Background writeback can force a freeze, so allow several attempts.
        for nonce in 2..20 {
            fs::write(mounted.0.join(nonce.to_string()), "not flushed").unwrap();
            let members = vec![SetMember { volume: VOLUME, stamp: stamp(nonce), copies: vec![COPY], required: vec![] }];
            let set = SetSync { is_idle: true, ..SetSync::new(members) };
            let result = primary.sync_set(&set).await.unwrap().remove(0);
            if result.copies == [COPY] && result.pause.is_zero() {
                primary.wait_applied(VOLUME, COPY).await;
                assert_eq!(other.list_local().await.unwrap()[&VOLUME].stamp, Some(stamp(nonce)));
                primary.disconnect_copy(VOLUME, COPY).await;
                return nonce.to_string();
            }
        }
        panic!("every sync froze the volume");
    };
    let mut space = |_: u64| -> Option<u64> { None };
    let (last_file, received) = tokio::join!(sending, other.receive(VOLUME, far, &mut space));
    received.unwrap();
    other.begin_epoch(VOLUME, 2, EpochOrigin::Epoch(1), SIZE).await.unwrap();
    let moved = Mounted::new(&other, VOLUME, directory.path().join("moved")).await;
    assert_eq!(fs::read_to_string(moved.0.join(last_file)).unwrap(), "not flushed");
}
