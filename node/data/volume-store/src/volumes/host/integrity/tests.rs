use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

use fabric::model::EpochOrigin;
use rustix::fs::{Mode, OFlags, openat};

use super::*;
use crate::volumes::Stamp;
use crate::volumes::device::Device;
use crate::volumes::dir::IMAGE;
use crate::volumes::dirty_log::{DETACHED, DirtyLog};
use crate::volumes::traits::*;

const VOLUME: VolumeId = VolumeId([7; 16]);
const COPY: NodeId = NodeId([2; 32]);
const SIZE: u64 = 32 << 20;
/// An offset that the file system does not write to in these tests.
const UNUSED_OFFSET: u64 = 30 << 20;

/// A primary and its only copy.
struct Pair {
    primary: HostVolumes,
    copy: HostVolumes,
    nonce: u64,
    directory: tempfile::TempDir,
}

fn start_node(directory: &tempfile::TempDir, name: &str) -> HostVolumes {
    HostVolumes::new(directory.path().join(name), name.to_owned())
}

fn image(node: &HostVolumes) -> File {
    File::options().read(true).write(true).open(node.dir(VOLUME).file(IMAGE)).unwrap()
}

fn corrupt_image(node: &HostVolumes) {
    image(node).write_all_at(b"x", UNUSED_OFFSET).unwrap();
    image(node).sync_all().unwrap();
}

fn is_corrupted(node: &HostVolumes) -> bool {
    fs::read(node.dir(VOLUME).file(IMAGE)).unwrap()[UNUSED_OFFSET as usize] != 0
}

async fn mount(node: &HostVolumes) -> OwnedFd {
    let _attached = node.attach(VOLUME, true).await.unwrap();
    Device::attach(&node.dir(VOLUME).file(IMAGE)).unwrap().mount_root().unwrap()
}

fn open(root: &OwnedFd, name: &str) -> File {
    openat(root, name, OFlags::RDWR | OFlags::CREATE | OFlags::SYNC | OFlags::CLOEXEC, Mode::RWXU).unwrap().into()
}

impl Pair {
    async fn synced() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut pair =
            Pair { primary: start_node(&directory, "a"), copy: start_node(&directory, "b"), nonce: 0, directory };
        pair.primary.begin_epoch(VOLUME, 1, EpochOrigin::Empty, SIZE).await.unwrap();
        pair.sync(0).await.unwrap();
        pair
    }

    fn restart(self, while_down: impl FnOnce()) -> Self {
        let mut tracer = self.primary.get_or_open_tracer().unwrap();
        drop(self.primary);
        // Background tasks hold the tracer a little longer.
        while let Err(shared) = std::sync::Arc::try_unwrap(tracer) {
            tracer = shared;
            std::thread::yield_now();
        }
        while_down();
        Pair { primary: start_node(&self.directory, "a"), ..self }
    }

    async fn sync(&mut self, scrub_steps: usize) -> Result<(), VolumeError> {
        let [near, far] = <[_; 2]>::from(tokio::io::duplex(1 << 20)).map(Pipe::split);
        let sending = async {
            self.primary.connect_copy(VOLUME, COPY, near).await?;
            loop {
                self.nonce += 1;
                if self.primary.sync_one(VOLUME, Stamp { epoch: 1, at_ms: 0, nonce: self.nonce }).await?.copies
                    == [COPY]
                {
                    break;
                }
            }
            for _ in 0..scrub_steps {
                self.primary.scrub(VOLUME).await?;
            }
            self.primary.disconnect_copy(VOLUME, COPY).await;
            self.primary.with_volume(VOLUME, |_, _| Ok(())).await.map(drop)
        };
        let mut space = |_: u64| -> Option<u64> { None };
        tokio::join!(sending, self.copy.receive(VOLUME, far, &mut space)).0
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn restart_syncs_downtime_writes_but_not_corruption() {
    let mut pair = Pair::synced().await;
    let root = mount(&pair.primary).await;
    pair.sync(0).await.unwrap();
    open(&root, "before").write_all(b"before").unwrap();
    corrupt_image(&pair.primary);
    let mut pair = pair.restart(|| open(&root, "during").write_all(b"during").unwrap());
    pair.sync(2).await.unwrap();
    assert!(pair.primary.damage(VOLUME).await.unwrap().is_mountable, "one copy with checksums decides");
    assert!(matches!(pair.sync(0).await, Err(VolumeError::Damaged(_))));
    assert!(!is_corrupted(&pair.copy));

    pair.copy.verify(VOLUME, 2, VerifyFirst::Recent).await.unwrap();
    pair.copy.begin_epoch(VOLUME, 2, EpochOrigin::Epoch(1), SIZE).await.unwrap();
    let resumed = mount(&pair.copy).await;
    for name in ["before", "during"] {
        let mut text = String::new();
        open(&resumed, name).read_to_string(&mut text).unwrap();
        assert_eq!(text, name);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn externally_modified_image_syncs_only_once_accepted() {
    let mut pair = Pair::synced().await;
    let touch = |pair: &Pair| {
        let later = image_mtime(&pair.primary.dir(VOLUME)).unwrap() + std::time::Duration::from_secs(3_600);
        image(&pair.primary).set_modified(later).unwrap();
    };
    touch(&pair);
    pair.sync(0).await.expect("a new modification time alone is not damage");
    corrupt_image(&pair.primary);
    touch(&pair);
    assert!(matches!(pair.sync(0).await, Err(VolumeError::Damaged(_))));
    assert!(!is_corrupted(&pair.copy));
    pair.primary.accept_damage(VOLUME).await.unwrap();
    pair.sync(0).await.unwrap();
    assert!(is_corrupted(&pair.copy));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn dirty_log_of_an_idle_volume_is_closed_before_its_device_can_be_reused() {
    let pair = Pair::synced().await;
    assert_eq!(DirtyLog::open(&pair.primary.dir(VOLUME)).unwrap().cursor, DETACHED);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn truncated_primary_is_neither_extended_nor_sent() {
    let mut pair = Pair::synced().await;
    image(&pair.primary).set_len(SIZE / 2).unwrap();
    pair.primary.grow(VOLUME, 2 * SIZE).await.unwrap();
    assert!(matches!(pair.sync(0).await, Err(VolumeError::Damaged(_))));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn corrupt_copy_fails_verification_until_it_is_synced_again() {
    let mut pair = Pair::synced().await;
    corrupt_image(&pair.copy);
    assert!(matches!(pair.copy.verify(VOLUME, 2, VerifyFirst::Recent).await, Err(VolumeError::Damaged(_))));
    pair.sync(0).await.unwrap();
    pair.copy.verify(VOLUME, 3, VerifyFirst::Recent).await.unwrap();
    assert!(!is_corrupted(&pair.copy));
}
