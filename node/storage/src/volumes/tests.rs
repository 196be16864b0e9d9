//! Tests with real loop devices.
#![expect(clippy::disallowed_methods, reason = "mounts volumes of this host and writes to them")]

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use tokio::time::timeout;

use super::image::Image;
use super::place::IMAGE;
use super::*;

const VOLUME: VolumeId = VolumeId([7; 16]);
const COPY: NodeId = NodeId([2; 32]);
const SIZE: u64 = 256 << 20;

struct Mounted(PathBuf);

impl Mounted {
    async fn of(volumes: &HostVolumes, volume: VolumeId, at: PathBuf) -> Self {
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

/// Writes to random positions until it is told to stop; every tenth write is flushed.
fn write(directory: &Path, stop: &AtomicBool) {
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
    let pipe = |end| {
        let (reader, writer) = tokio::io::split(end);
        Pipe { reader: Box::new(reader), writer: Box::new(writer) }
    };
    (pipe(near), pipe(far))
}

/// A copy without disk space reports that, and stays empty.
async fn find_no_room(home: &HostVolumes, other: &HostVolumes) {
    let (near, far) = pipes();
    let sending = async {
        home.join(VOLUME, COPY, near).await.unwrap();
        home.round(VOLUME, stamp(0)).await.unwrap()
    };
    let mut room = |_: u64| -> Option<u64> { Some(0) };
    let (round, received) = tokio::join!(sending, other.receive(VOLUME, far, &mut room));
    assert!(matches!(received, Err(VolumeError::NoRoom)), "{received:?}");
    assert_eq!(round.left[&COPY].code, "disk-full", "{round:?}");
    assert!(other.held().await.unwrap().is_empty());
}

/// Runs one round with a copy that joins and leaves.
async fn copy(home: &HostVolumes, other: &HostVolumes, nonce: &mut u64) {
    let (near, far) = pipes();
    let sending = async {
        home.join(VOLUME, COPY, near).await.unwrap();
        loop {
            *nonce += 1;
            let round = home.round(VOLUME, stamp(*nonce)).await.unwrap();
            if round.copies == [COPY] {
                return home.leave(VOLUME, COPY).await;
            }
            assert!(round.behind.contains_key(&COPY), "the copy has left");
        }
    };
    let mut room = |_: u64| -> Option<u64> { None };
    let ((), received) = tokio::join!(sending, other.receive(VOLUME, far, &mut room));
    received.unwrap();
}

/// Uses a private mount namespace: others that are created meanwhile would inherit the volume's mount, and could write to
/// it after its last copy.
fn be_alone() {
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
}

async fn equals_its_volume(traced: bool) {
    be_alone();
    let directory = tempfile::tempdir().unwrap();
    let [home, other] = ["home", "other"].map(|name| {
        let volumes = HostVolumes::new(directory.path().join(name), format!("smartnode-{name}-{}", std::process::id()));
        volumes.read_all(!traced);
        volumes
    });
    // A larger volume uses the device before, and writes to blocks that this volume does not have: its journal is in the
    // middle.
    let larger = VolumeId([8; 16]);
    home.begin(larger, 1, Beginning::Empty, 4 * SIZE).await.unwrap();
    let mounted = Mounted::of(&home, larger, directory.path().join("before")).await;
    File::create(mounted.0.join("file")).unwrap().sync_all().unwrap();
    drop(mounted);
    home.remove(larger).await.unwrap();
    home.begin(VOLUME, 1, Beginning::Empty, SIZE).await.unwrap();
    let mounted = Mounted::of(&home, VOLUME, directory.path().join("at-home")).await;
    find_no_room(&home, &other).await;
    let stop = std::sync::Arc::new(AtomicBool::new(false));
    let (at, until) = (mounted.0.clone(), stop.clone());
    let writer = std::thread::spawn(move || write(&at, &until));
    let mut nonce = 0;
    for _ in 0..6 {
        copy(&home, &other, &mut nonce).await;
    }
    stop.store(true, Ordering::Relaxed);
    writer.join().unwrap();
    fs::write(mounted.0.join("last"), "word").unwrap();
    drop(mounted);
    copy(&home, &other, &mut nonce).await;

    let digests = |root: &str| {
        let image = directory.path().join(root).join(VOLUME.to_string()).join(IMAGE);
        Image::open(&image).unwrap().digests(0, SIZE).unwrap()
    };
    assert!(digests("home") == digests("other"), "a block was missed");
    let held = other.held().await.unwrap()[&VOLUME].clone();
    assert_eq!((held.epoch, held.stamp), (1, Some(stamp(nonce))));

    // The home is lost, and the copy takes its place.
    let refused = other.begin(VOLUME, 4, Beginning::Epoch(3), SIZE).await.unwrap_err();
    assert!(matches!(refused, VolumeError::NotHere { epoch: 4, here: 1 }), "{refused}");
    other.begin(VOLUME, 2, Beginning::Epoch(1), 2 * SIZE).await.unwrap();
    let mounted = Mounted::of(&other, VOLUME, directory.path().join("elsewhere")).await;
    assert_eq!(fs::read(mounted.0.join("last")).unwrap(), b"word");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn a_copy_of_a_volume_in_use_equals_it_byte_for_byte() {
    equals_its_volume(true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn so_does_one_without_the_kernel_s_word() {
    equals_its_volume(false).await;
}

/// The volumes of a node; one of them contains a word and is not in use.
async fn with_a_word(root: &Path, name: &str) -> HostVolumes {
    let volumes = HostVolumes::new(root.join(name), format!("smartnode-{name}-{}", std::process::id()));
    volumes.begin(VOLUME, 1, Beginning::Empty, SIZE).await.unwrap();
    let mounted = Mounted::of(&volumes, VOLUME, root.join(format!("{name}-first"))).await;
    fs::write(mounted.0.join("kept"), "word").unwrap();
    volumes
}

fn image(root: &Path, name: &str) -> File {
    let path = root.join(name).join(VOLUME.to_string()).join(IMAGE);
    fs::OpenOptions::new().read(true).write(true).open(path).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn a_volume_grows_only_after_the_last_mount_of_it_has_gone() {
    be_alone();
    let directory = tempfile::tempdir().unwrap();
    let volumes = with_a_word(directory.path(), "grows").await;
    for step in 2..5 {
        let mounted = Mounted::of(&volumes, VOLUME, directory.path().join(format!("{step}"))).await;
        fs::write(mounted.0.join(format!("{step}")), "more").unwrap();
        // This keeps the mount alive, as a process that was forked meanwhile does.
        let held = File::open(&mounted.0).unwrap();
        drop(mounted);
        let mut growing = pin!(volumes.grow(VOLUME, step * SIZE));
        // If the kernel can extend the mounted file system, this ends earlier.
        if timeout(Duration::from_millis(300), &mut growing).await.is_err() {
            drop(held);
            growing.await.unwrap();
        }
        assert_eq!(volumes.held().await.unwrap()[&VOLUME].size_bytes, Some(step * SIZE));
        assert_eq!(volumes.ailing(VOLUME).await, None);
    }
    let attached = volumes.attach(VOLUME, false).await.unwrap();
    assert_eq!(attached.mended, None, "its superblock is as it was written");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn a_file_system_that_cannot_be_mounted_is_checked_once_and_given_to_its_machine() {
    be_alone();
    let directory = tempfile::tempdir().unwrap();
    let volumes = with_a_word(directory.path(), "checked").await;
    volumes.begin(VOLUME, 1, Beginning::Epoch(1), SIZE).await.unwrap();
    // Changes the time of the last mount without updating the checksum.
    image(directory.path(), "checked").write_all_at(&[1, 2, 3, 4], superblock::AT + 0x2C).unwrap();
    assert!(volumes.ailing(VOLUME).await.is_some(), "its copies stay as they are");
    let attached = volumes.attach(VOLUME, false).await.unwrap();
    assert!(attached.mended.as_ref().unwrap().contains("e2fsck"), "{:?}", attached.mended);
    drop(attached);
    assert_eq!(volumes.ailing(VOLUME).await, None);
    let mounted = Mounted::of(&volumes, VOLUME, directory.path().join("again")).await;
    assert_eq!(fs::read(mounted.0.join("kept")).unwrap(), b"word");
    drop(mounted);

    // A volume that is beyond repair is reported, and not checked again in vain.
    let file = image(directory.path(), "checked");
    (0..SIZE >> 20).for_each(|at| file.write_all_at(&[0; 64 << 10], at << 20).unwrap());
    for _ in 0..2 {
        let refused = volumes.attach(VOLUME, false).await.err().unwrap();
        assert!(matches!(refused, VolumeError::Damaged(_)), "{refused}");
    }
    volumes.set_aside(VOLUME).await.unwrap();
    let refused = volumes.begin(VOLUME, 1, Beginning::Epoch(1), SIZE).await.unwrap_err();
    assert!(matches!(refused, VolumeError::NotHere { here: 0, .. }), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn bits_that_a_copy_s_disk_has_changed_are_found_and_mended() {
    be_alone();
    let directory = tempfile::tempdir().unwrap();
    let home = with_a_word(directory.path(), "compares").await;
    let other = HostVolumes::new(directory.path().join("flips"), format!("smartnode-flips-{}", std::process::id()));
    let (near, far) = pipes();
    let comparing = async {
        home.join(VOLUME, COPY, near).await.unwrap();
        let mut nonce = 0;
        while home.round(VOLUME, stamp(nonce)).await.unwrap().copies.is_empty() {
            nonce += 1;
        }
        let flipped = image(directory.path(), "flips");
        flipped.write_all_at(b"x", 40 << 20).unwrap();
        flipped.sync_all().unwrap();
        assert_eq!(home.compare(VOLUME).await.unwrap(), Compared::default(), "it may have been written just then");
        let found = home.compare(VOLUME).await.unwrap();
        assert_eq!(found.damaged, [(COPY, 1 << 20)].into());
        assert_eq!(home.round(VOLUME, stamp(nonce + 1)).await.unwrap().copies, [COPY]);
        home.leave(VOLUME, COPY).await;
    };
    let mut room = |_: u64| -> Option<u64> { None };
    let ((), received) = tokio::join!(comparing, other.receive(VOLUME, far, &mut room));
    received.unwrap();
    let mut byte = [7];
    image(directory.path(), "flips").read_exact_at(&mut byte, 40 << 20).unwrap();
    assert_eq!(byte, [0]);
    assert_eq!(other.held().await.unwrap()[&VOLUME].stamp.map(|stamp| stamp.epoch), Some(1));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn a_paused_first_copy_resumes_and_commits_only_when_complete() {
    be_alone();
    let directory = tempfile::tempdir().unwrap();
    let home = with_a_word(directory.path(), "pauses").await;
    let mounted = Mounted::of(&home, VOLUME, directory.path().join("mounted")).await;
    fs::write(mounted.0.join("bulk"), vec![7; 12 << 20]).unwrap();
    drop(mounted);
    let other = HostVolumes::new(directory.path().join("slow"), format!("smartnode-slow-{}", std::process::id()));
    let (near, far) = pipes();
    let sending = async {
        home.join(VOLUME, COPY, near).await.unwrap();
        for rounds in 1..100 {
            let members =
                vec![SetMember { volume: VOLUME, stamp: stamp(rounds), copies: vec![COPY], required: vec![] }];
            let set = SetRound { members, atomic: true, pass_time: Some(Duration::ZERO), is_current: &|| true };
            if home.round_set(&set).await.unwrap()[0].copies == [COPY] {
                assert!(rounds > 3, "the transfer did not pause");
                return home.leave(VOLUME, COPY).await;
            }
        }
        panic!("the copy was never committed");
    };
    let mut room = |_: u64| -> Option<u64> { None };
    tokio::join!(sending, other.receive(VOLUME, far, &mut room)).1.unwrap();
    let path = |name| directory.path().join(name).join(VOLUME.to_string()).join(IMAGE);
    let digests = |name| Image::open(&path(name)).unwrap().digests(0, SIZE >> 20).unwrap();
    assert_eq!(digests("pauses"), digests("slow"));
}
