//! Work that must not depend on a volume's size, or on its writer's speed. The volumes have 1 TiB.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

const TIB: u64 = 1 << 40;
const MIB: usize = 1 << 20;
const OTHER: NodeId = NodeId([3; 32]);

fn node(root: &Path, name: &str) -> HostVolumes {
    HostVolumes::new(root.join(name), format!("smartnode-{name}-{}", std::process::id()))
}

fn noise(seed: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

/// A primary whose mounted volume has the file `data`.
async fn primary_with_data(root: &Path, mib: usize) -> (HostVolumes, Mounted) {
    let primary = node(root, "a");
    primary.begin_epoch(VOLUME, 1, EpochOrigin::Empty, TIB).await.unwrap();
    let mounted = Mounted::new(&primary, VOLUME, root.join("mount-a")).await;
    fs::write(mounted.0.join("data"), noise(0, mib * MIB)).unwrap();
    (primary, mounted)
}

/// A link that counts the bytes in both directions. `gate` is called after each transfer to the copy.
fn link(bytes: Arc<AtomicU64>, mut gate: impl FnMut(usize) + Send + 'static) -> (Pipe, Pipe) {
    let ((near, mut left), (mut right, far)) = (pipes(), pipes());
    let back = bytes.clone();
    tokio::spawn(async move {
        let mut buffer = vec![0; MIB];
        while let Ok(count @ 1..) = left.reader.read(&mut buffer).await {
            bytes.fetch_add(count as u64, Ordering::Relaxed);
            tokio::task::block_in_place(|| gate(count));
            let _ = right.writer.write_all(&buffer[..count]).await;
        }
        let _ = right.writer.shutdown().await;
    });
    tokio::spawn(async move {
        let mut buffer = vec![0; MIB];
        while let Ok(count @ 1..) = right.reader.read(&mut buffer).await {
            back.fetch_add(count as u64, Ordering::Relaxed);
            let _ = left.writer.write_all(&buffer[..count]).await;
        }
    });
    (near, far)
}

/// Brings a copy to a new checkpoint of `epoch`. Returns the result, and the bytes that crossed the link.
async fn sync_over(
    (primary, epoch): (&HostVolumes, u64),
    (copy, id): (&HostVolumes, NodeId),
    gate: impl FnMut(usize) + Send + 'static,
) -> (Result<SyncResult, VolumeError>, u64) {
    static NONCE: AtomicU64 = AtomicU64::new(1);
    let bytes = Arc::new(AtomicU64::new(0));
    let (near, far) = link(bytes.clone(), gate);
    let syncing = async {
        primary.connect_copy(VOLUME, id, near).await?;
        loop {
            let stamp = Stamp { epoch, ..stamp(NONCE.fetch_add(100, Ordering::Relaxed)) };
            let members = vec![SetMember { volume: VOLUME, stamp, copies: vec![id], required: vec![] }];
            let result = primary.sync_set(&SetSync { may_spool: true, ..SetSync::new(members) }).await?.remove(0);
            if result.copies == [id] || result.advanced.contains_key(&id) {
                return Ok(result);
            }
            assert!(result.lagging.contains_key(&id), "{result:?}");
        }
    };
    let sending = async {
        let result = syncing.await;
        primary.disconnect_copy(VOLUME, id).await;
        drop(primary.quiesce(VOLUME).await);
        result
    };
    let mut space = |_: u64| -> Option<u64> { None };
    let (result, _) = tokio::join!(sending, copy.receive(VOLUME, far, &mut space));
    (result, bytes.load(Ordering::Relaxed))
}

async fn sync(primary: (&HostVolumes, u64), copy: (&HostVolumes, NodeId)) -> u64 {
    let (result, bytes) = sync_over(primary, copy, drop).await;
    result.unwrap();
    bytes
}

async fn promote(node: &HostVolumes, at: PathBuf) -> Mounted {
    promote_to(node, 2, at).await
}

async fn promote_to(node: &HostVolumes, epoch: u64, at: PathBuf) -> Mounted {
    node.verify(VOLUME, epoch, VerifyFirst::Recent).await.unwrap();
    node.begin_epoch_in_use(VOLUME, epoch, EpochOrigin::Epoch(epoch - 1), TIB).await.unwrap();
    Mounted::new(node, VOLUME, at).await
}

async fn verify_rest(node: &HostVolumes) -> Result<(), VolumeError> {
    while node.verify_next(VOLUME).await? {}
    Ok(())
}

fn open_image(node: &HostVolumes, volume: VolumeId) -> Image {
    Image::open(&node.image_path(volume).unwrap()).unwrap()
}

fn assert_identical(a: &HostVolumes, b: &HostVolumes) {
    let digests = |node| open_image(node, VOLUME).digests(0, u64::MAX).unwrap();
    assert!(digests(a) == digests(b), "the images differ");
}

/// Overwrites the start of a chunk of `data`, behind the file system's back.
fn corrupt(node: &HostVolumes, content: &[u8]) {
    let image = open_image(node, VOLUME);
    let chunks = image.data_chunks(0..u64::MAX, usize::MAX).unwrap();
    let is_in_file = |chunk: &u64| {
        let start = image.read(chunk * CHUNK_BLOCKS, 1).unwrap();
        content.chunks(BLOCK as usize).any(|block| block == start)
    };
    let file = fs::OpenOptions::new().write(true).open(&image.path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"rot", chunks.into_iter().find(is_in_file).unwrap() << 20).unwrap();
    file.set_modified(modified).unwrap();
    file.sync_all().unwrap();
}

fn retention(id: u8) -> RetentionInfo {
    RetentionInfo { id: VolumeId([id; 16]), reason: "left-behind".to_owned(), since_ms: 0, host_ms: 0 }
}

async fn mount_retained(node: &HostVolumes, at: PathBuf) -> Mounted {
    let (id, restored) = (node.list_retained().await.unwrap()[0].retention.id, VolumeId([9; 16]));
    node.restore(id, (restored, 1), retention(2)).await.unwrap();
    Mounted::new(node, restored, at).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn returning_primary_receives_only_the_blocks_that_differ() {
    unshare_mounts();
    let directory = tempfile::tempdir().unwrap();
    let ((a, mounted), b) = (primary_with_data(directory.path(), 64).await, node(directory.path(), "b"));
    let first_copy = sync((&a, 1), (&b, COPY)).await;
    fs::write(mounted.0.join("diverged"), "only here").unwrap();
    drop(mounted);
    let mounted = promote(&b, directory.path().join("mount-b")).await;
    let file = fs::OpenOptions::new().write(true).open(mounted.0.join("data")).unwrap();
    (0..64).for_each(|mib| file.write_all_at(&noise(mib + 1, 8 << 10), mib << 20).unwrap());
    drop((file, mounted));
    assert!(a.retain(VOLUME, retention(1), true).await.unwrap());
    let resync = sync((&b, 2), (&a, OTHER)).await;
    assert!(resync * 100 < first_copy * 2, "{resync} of {first_copy} bytes");
    assert_identical(&a, &b);
    assert!(b.activity(VOLUME).await.verification.is_none(), "a comparison waits for the verification");
    a.verify(VOLUME, 3, VerifyFirst::Everything).await.unwrap();
    let old = mount_retained(&a, directory.path().join("old")).await;
    assert_eq!(fs::read(old.0.join("diverged")).unwrap(), b"only here");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn corruption_is_found_after_the_start_and_reaches_no_copy() {
    unshare_mounts();
    let directory = tempfile::tempdir().unwrap();
    let (a, mounted) = primary_with_data(directory.path(), 40).await;
    let [b, c, d] = ["b", "c", "d"].map(|name| node(directory.path(), name));
    drop(mounted);
    a.wait_unmounted(VOLUME).await;
    sync((&a, 1), (&b, COPY)).await;
    let [from, to] = ["b", "c"].map(|name| dir::VolumeDir::new(directory.path().join(name).join(VOLUME.to_string())));
    handover::copy(&from, &to).unwrap();
    corrupt(&b, &noise(0, 40 * MIB));
    let mounted = promote(&b, directory.path().join("mount-b")).await;
    fs::write(mounted.0.join("later"), noise(1, MIB)).unwrap();
    sync((&b, 2), (&c, OTHER)).await;
    assert!(b.activity(VOLUME).await.verification.is_some());
    assert!(matches!(sync_over((&b, 2), (&d, NodeId([4; 32])), drop).await.0, Err(VolumeError::Damaged(_))));
    assert!(matches!(verify_rest(&b).await, Err(VolumeError::Damaged(_))));
    assert_eq!(d.list_local().await.unwrap()[&VOLUME].epoch, 0);

    assert!(c.retain_earlier(VOLUME, retention(1), true).await.unwrap());
    let earlier = mount_retained(&c, directory.path().join("earlier")).await;
    assert!(fs::read(earlier.0.join("data")).unwrap() == noise(0, 40 * MIB) && !earlier.0.join("later").exists());
    c.verify(VOLUME, 3, VerifyFirst::Everything).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn growth_waits_for_the_verification_and_an_abandoned_one_keeps_the_earlier_checkpoint() {
    unshare_mounts();
    let directory = tempfile::tempdir().unwrap();
    let (a, mounted) = primary_with_data(directory.path(), 34).await;
    let [b, c] = ["b", "c"].map(|name| node(directory.path(), name));
    drop(mounted);
    a.wait_unmounted(VOLUME).await;
    sync((&a, 1), (&b, COPY)).await;
    let [from, to] = ["b", "c"].map(|name| dir::VolumeDir::new(directory.path().join(name).join(VOLUME.to_string())));
    handover::copy(&from, &to).unwrap();
    let mounted = promote(&b, directory.path().join("mount-b")).await;
    sync((&b, 2), (&c, OTHER)).await;
    drop(mounted);
    b.wait_unmounted(VOLUME).await;
    b.grow(VOLUME, 2 * TIB).await.unwrap();
    assert_eq!((b.size(VOLUME).await, b.activity(VOLUME).await.verification.is_some()), (Some(TIB), true));

    // As after a reboot.
    from.remove(dir::DIRTY).unwrap();
    sync((&b, 2), (&c, OTHER)).await;
    assert!(matches!(verify_rest(&b).await, Err(VolumeError::VerificationAbandoned)) && verify_rest(&b).await.is_ok());
    assert!(c.is_earlier_wanted(VOLUME) && c.retain_earlier(VOLUME, retention(1), true).await.unwrap());
    assert_eq!((c.list_retained().await.unwrap()[0].epoch, c.is_earlier_wanted(VOLUME)), (1, false));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn move_during_the_verification_leaves_a_copy_with_checksums() {
    unshare_mounts();
    for is_corrupt in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let ((a, mounted), b) = (primary_with_data(directory.path(), 34).await, node(directory.path(), "b"));
        drop(mounted);
        a.wait_unmounted(VOLUME).await;
        sync((&a, 1), (&b, COPY)).await;
        if is_corrupt {
            corrupt(&b, &noise(0, 34 * MIB));
        }
        let mounted = promote(&b, directory.path().join("mount-b")).await;
        fs::write(mounted.0.join("later"), noise(1, MIB)).unwrap();
        drop(mounted);
        b.wait_unmounted(VOLUME).await;
        sync((&b, 2), (&a, OTHER)).await;
        drop(promote_to(&a, 3, directory.path().join("again")).await);
        a.wait_unmounted(VOLUME).await;
        sync((&a, 3), (&b, COPY)).await;
        assert_eq!(b.verify(VOLUME, 4, VerifyFirst::Everything).await.is_err(), is_corrupt);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn writes_during_the_verification_are_not_taken_for_corruption() {
    unshare_mounts();
    let directory = tempfile::tempdir().unwrap();
    let ((a, mounted), b) = (primary_with_data(directory.path(), 40).await, node(directory.path(), "b"));
    (0..8).for_each(|name| fs::write(mounted.0.join(name.to_string()), noise(name, 2 * MIB)).unwrap());
    sync((&a, 1), (&b, COPY)).await;
    let mounted = promote(&b, directory.path().join("mount-b")).await;
    let stop = Arc::new(AtomicBool::new(false));
    let (at, until) = (mounted.0.clone(), stop.clone());
    let writer = std::thread::spawn(move || write_randomly(&at, &until));
    assert!(b.activity(VOLUME).await.verification.is_some());
    let verified = verify_rest(&b).await;
    stop.store(true, Ordering::Relaxed);
    writer.join().unwrap();
    verified.unwrap();
    assert!(b.activity(VOLUME).await.verification.is_none());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn sync_completes_although_each_round_leaves_as_much_behind() {
    unshare_mounts();
    let directory = tempfile::tempdir().unwrap();
    let ((a, mounted), b) = (primary_with_data(directory.path(), 1).await, node(directory.path(), "b"));
    sync((&a, 1), (&b, COPY)).await;
    let (file, mut generation) = (File::create(mounted.0.join("hot")).unwrap(), 0u8);
    let mut rewrite = move || {
        generation += 1;
        (0..72).for_each(|mib| file.write_all_at(&[generation; MIB], mib << 20).unwrap());
    };
    rewrite();
    let mut unseen_bytes = 0;
    let outpace = move |bytes: usize| {
        unseen_bytes += bytes;
        if unseen_bytes >= 30 * MIB {
            unseen_bytes = 0;
            rewrite();
        }
    };
    let result = sync_over((&a, 1), (&b, COPY), outpace).await.0.unwrap();
    assert_eq!(b.list_local().await.unwrap()[&VOLUME].stamp, Some(result.advanced[&COPY]));
    sync((&a, 1), (&b, COPY)).await;
    drop(mounted);
    a.wait_unmounted(VOLUME).await;
    sync((&a, 1), (&b, COPY)).await;
    assert_identical(&a, &b);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn trim_frees_deleted_data_on_the_primary_and_its_copy() {
    unshare_mounts();
    let directory = tempfile::tempdir().unwrap();
    let ((a, mounted), b) = (primary_with_data(directory.path(), 40).await, node(directory.path(), "b"));
    fs::write(mounted.0.join("kept"), noise(1, MIB)).unwrap();
    sync((&a, 1), (&b, COPY)).await;
    let usage = async |node: &HostVolumes| node.list_local().await.unwrap()[&VOLUME].bytes;
    let before = [usage(&a).await, usage(&b).await];
    fs::remove_file(mounted.0.join("data")).unwrap();
    drop(mounted);
    a.wait_unmounted(VOLUME).await;
    let (mut next, mut freed_bytes) = (Some(0), 0);
    while let Some(from) = next {
        let step = a.trim(VOLUME, from).await.unwrap();
        (next, freed_bytes) = (step.next, freed_bytes + step.freed_bytes);
    }
    assert!(sync((&a, 1), (&b, COPY)).await < 4 << 20);
    assert!(
        freed_bytes > 38 << 20 && usage(&a).await < before[0] - (38 << 20) && usage(&b).await < before[1] - (38 << 20)
    );
    assert_identical(&a, &b);
    let mounted = promote(&b, directory.path().join("mount-b")).await;
    assert!(fs::read(mounted.0.join("kept")).unwrap() == noise(1, MIB));
}

// A worker thread would start blocking threads outside this test's mount namespace.
#[tokio::test]
#[ignore = "needs root, loop devices and xfsprogs"]
async fn reflinked_clone_of_a_busy_volume_is_consistent_and_shares_its_blocks() {
    unshare_mounts();
    let directory = tempfile::tempdir().unwrap();
    let (disk, host) = (directory.path().join("disk"), Mounted(directory.path().join("xfs")));
    File::create(&disk).unwrap().set_len(1 << 30).unwrap();
    dir::run_tool("mkfs.xfs", &["-q", "-m", "reflink=1"], &disk, &[0]).unwrap();
    fs::create_dir(&host.0).unwrap();
    let device = device::Device::attach(&disk).unwrap();
    mount(Some(&device.path), &host.0, Some("xfs"), MsFlags::empty(), None::<&str>).unwrap();
    assert!(supports_reflinks(&host.0) && !supports_reflinks(Path::new("/dev/shm")));
    let (a, mounted) = primary_with_data(&host.0, 200).await;
    rustix::fs::syncfs(File::open(&mounted.0).unwrap()).unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let (at, until) = (mounted.0.clone(), stop.clone());
    let writer = std::thread::spawn(move || write_randomly(&at, &until));
    let (free_bytes, clone) = (
        || smartnode_data_io::space::space(&host.0).map(smartnode_data_io::space::usable_bytes).unwrap(),
        VolumeId([8; 16]),
    );
    let cloned = a.reflink_all(&[CloneOf { source: VOLUME, volume: clone, stamp: stamp(1) }], &|| true).await;
    stop.store(true, Ordering::Relaxed);
    writer.join().unwrap();
    assert!(cloned.unwrap());
    // The writer's own blocks take more space the longer a clone takes, so this one is measured without it.
    rustix::fs::syncfs(File::open(&mounted.0).unwrap()).unwrap();
    let (before, idle) = (free_bytes(), CloneOf { source: VOLUME, volume: VolumeId([9; 16]), stamp: stamp(2) });
    assert!(a.reflink_all(&[idle], &|| true).await.unwrap());
    assert!(before.saturating_sub(free_bytes()) < 100 << 20);
    a.promote_clone(clone, 1).await.unwrap();
    assert_eq!(dir::run_tool("e2fsck", &["-fn"], &a.image_path(clone).unwrap(), &[0, 4]).unwrap(), 0);
    let cloned = Mounted::new(&a, clone, host.0.join("clone")).await;
    assert!(fs::read(cloned.0.join("data")).unwrap() == noise(0, 200 * MIB));
}
