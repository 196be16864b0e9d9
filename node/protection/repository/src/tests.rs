//! Tests of backups, in particular of volumes that change while they are backed up.
#![expect(clippy::disallowed_methods, reason = "looks at files of backups and volumes, and damages them")]

mod buckets;
mod incremental;
mod lineages;
#[path = "../../../../tests/src/bucket.rs"]
#[expect(unreachable_pub, reason = "public in the end-to-end tests, which share the file")]
mod server;

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use fabric::model::Retention;
use fabric::{KernelClock, KernelEntropy, VolumeId};
use proptest::prelude::*;
use smartnode_data_io::stream::{IDLE_TIMEOUT, Pipe, flush, read_record, write_block, write_record};
use smartnode_volume_store::traits::*;
use smartnode_volume_store::{
    BLOCK, BlockRunV1, CHUNK_BLOCKS, CommitAckV1, CommitV1, CompareRequestV1, CompareResponseV1, CopyHelloV1,
    HostVolumes, Stamp, digest,
};

use super::directory::Directory;
use super::*;

const VOLUME: VolumeId = VolumeId([7; 16]);
const BLOCK_BYTES: usize = BLOCK as usize;
const CHUNK_BYTES: usize = (BLOCK * CHUNK_BLOCKS) as usize;

/// Blocks to write, each with the byte that fills it.
type Writes = Vec<(usize, u8)>;

fn test_env() -> BackupEnv {
    BackupEnv { clock: Arc::new(KernelClock), entropy: Arc::new(KernelEntropy) }
}

fn keep_last(count: usize) -> Retention {
    Retention { last: count as u32, ..Retention::default() }
}

fn holder(id: &str) -> LockHolder {
    LockHolder { id: id.into(), name: id.into(), epoch: None }
}

/// Applies the writes, then adds the superblock that every volume must start with.
fn apply_writes(content: &mut [u8], writes: &Writes) {
    for (block, byte) in writes {
        content[block * BLOCK_BYTES..][..BLOCK_BYTES].fill(*byte);
    }
    let block_count = (content.len() / BLOCK_BYTES) as u32;
    content[..BLOCK_BYTES].fill(0);
    // The ext4 fields `s_blocks_count_lo`, `s_log_block_size` and `s_magic`.
    let superblock = &mut content[1024..];
    superblock[0x4..0x8].copy_from_slice(&block_count.to_le_bytes());
    superblock[0x18] = 2;
    superblock[0x38..0x3A].copy_from_slice(&0xEF53_u16.to_le_bytes());
}

fn pipe_pair() -> (Pipe, Pipe) {
    let (near, far) = tokio::io::duplex(1 << 16);
    (Pipe::split(near), Pipe::split(far))
}

async fn send(pipe: &mut Pipe, content: &[u8], first: usize, count: usize) {
    let bytes = &content[first * BLOCK_BYTES..][..count * BLOCK_BYTES];
    let part = BlockRunV1 { first: first as u64, count: count as u32, digest: digest(bytes) };
    write_record(&mut pipe.writer, &part).await.unwrap();
    if part.digest != Default::default() {
        write_block(&mut pipe.writer, Some(bytes)).await.unwrap();
    }
}

/// Acts as the volume's primary, and applies the `concurrent` writes in the middle of the sync.
async fn run_primary(mut pipe: Pipe, content: &mut [u8], concurrent: &Writes, at_ms: u64) {
    let _hello: CopyHelloV1 = read_record(&mut pipe.reader, IDLE_TIMEOUT).await.unwrap();
    let digests = content.chunks(CHUNK_BYTES).map(digest).collect();
    write_record(&mut pipe.writer, &CompareRequestV1 { first: 0, digests }).await.unwrap();
    flush(&mut pipe.writer).await.unwrap();
    let response: CompareResponseV1 = read_record(&mut pipe.reader, IDLE_TIMEOUT).await.unwrap();
    for chunk in response.chunks {
        send(&mut pipe, content, chunk as usize * CHUNK_BLOCKS as usize, CHUNK_BLOCKS as usize).await;
    }
    apply_writes(content, concurrent);
    for (block, _) in concurrent {
        send(&mut pipe, content, *block, 1).await;
    }
    let commit = CommitV1 { stamp: Stamp { epoch: 1, at_ms, nonce: at_ms }, size_bytes: content.len() as u64 };
    write_record(&mut pipe.writer, &commit).await.unwrap();
    flush(&mut pipe.writer).await.unwrap();
    let _ack: CommitAckV1 = read_record(&mut pipe.reader, IDLE_TIMEOUT).await.unwrap();
}

/// An operator who backs up a volume.
struct Operator {
    key: Arc<BackupKey>,
    /// The directory for spooled blocks and restored volumes.
    scratch: PathBuf,
}

impl Operator {
    fn new(scratch: &Path) -> Self {
        Operator { key: Arc::new(BackupKey::generate().parse().unwrap()), scratch: scratch.to_owned() }
    }

    async fn repository(&self, store: &Arc<dyn ObjectStore>) -> Result<Repository, RepoError> {
        let key = self.key.write_key();
        match Repository::open(store, &VOLUME.to_string(), key, &test_env()).await? {
            Some(repository) => Ok(repository),
            None => Repository::create(store, &VOLUME.to_string(), key, &test_env()).await,
        }
    }

    /// Backs up the volume while the `concurrent` writes happen, and keeps `keep` backups.
    async fn back_up(
        &self,
        store: &Arc<dyn ObjectStore>,
        content: &mut [u8],
        (concurrent, at_ms, keep): (&Writes, u64, usize),
    ) -> Result<Backup, RepoError> {
        apply_writes(content, &Vec::new());
        let mut writer = BackupWriter::begin(self.repository(store).await?, &holder("n1")).await?;
        let (near, far) = pipe_pair();
        let mut space = |_: u64| -> Option<u64> { None };
        let capture =
            Capture::open(&mut writer, None, &self.scratch.join("spool"), SpoolLimits::for_volumes(1)).await?;
        let ((), commit) =
            tokio::join!(run_primary(near, content, concurrent, at_ms), capture.receive(far, &mut space));
        let checkpoint = capture.into_checkpoint(commit?);
        let size_bytes = checkpoint.commit.size_bytes;
        let metadata = Backup { volume: "data".into(), made_ms: at_ms, size_bytes, ..Backup::default() };
        let blocks = checkpoint.upload(&mut writer, &|_, _| ()).await?;
        let backup = writer.commit(metadata, &blocks).await?;
        writer.prune(keep_last(keep), &backup).await?;
        writer.close().await?;
        Ok(backup)
    }

    /// Restores a backup as a node would, and returns the volume's content.
    async fn restore(&self, store: &Arc<dyn ObjectStore>, backup: &Backup) -> Vec<u8> {
        let root = self.scratch.join(&backup.id);
        let (volumes, repository) =
            (HostVolumes::new(root.clone(), "test".into()), self.repository(store).await.unwrap());
        let (mut near, far) = tokio::io::duplex(1 << 16);
        let from = Pipe { reader: Box::new(far), writer: Box::new(tokio::io::sink()) };
        let mut space = |_: u64| -> Option<u64> { None };
        let (sent, received) = tokio::join!(
            repository.send(&self.key, backup, &mut near, &|_, _| ()),
            volumes.receive(VOLUME, from, &mut space)
        );
        sent.unwrap();
        received.unwrap();
        assert!(volumes.list_local().await.unwrap()[&VOLUME].stamp.is_some(), "it is whole");
        fs::read(root.join(VOLUME.to_string()).join("image")).unwrap()
    }
}

fn directory(path: &Path) -> Arc<dyn ObjectStore> {
    Arc::new(Directory::open(path).unwrap())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn restored_volume_equals_the_original(
        chunks in 1usize..4,
        steps in proptest::collection::vec((writes(), writes()), 1..5),
    ) {
        let (target, scratch) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (store, operator) = (directory(target.path()), Operator::new(scratch.path()));
        let mut content = vec![0; chunks * CHUNK_BYTES];
        let fit = |writes: Writes| -> Writes {
            writes.into_iter().map(|(block, byte)| (block % (chunks * CHUNK_BLOCKS as usize), byte)).collect()
        };
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let mut expected = Vec::new();
            for (at, (before, concurrent)) in steps.into_iter().enumerate() {
                apply_writes(&mut content, &fit(before));
                let options = (&fit(concurrent), at as u64 * 1_000, 2);
                let backup = operator.back_up(&store, &mut content, options).await.unwrap();
                expected.push((backup, content.clone()));
            }
            let (found, lost) = operator.repository(&store).await.unwrap().list_backups().await.unwrap();
            assert!(lost.is_empty());
            let expected = &expected[expected.len().saturating_sub(2)..];
            assert_eq!(found, expected.iter().map(|(backup, _)| backup.clone()).collect::<Vec<_>>());
            for (backup, content) in expected {
                assert!(operator.restore(&store, backup).await == *content, "{backup:?}");
            }
        });
    }
}

fn writes() -> impl Strategy<Value = Writes> {
    // Biased towards rewriting the same few blocks. Some writes fill a block with zeros.
    proptest::collection::vec((prop_oneof![0usize..8, 0usize..1024], 0u8..4), 0..12)
}

#[tokio::test]
async fn stored_blocks_are_not_uploaded_again() {
    let (target, scratch) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (store, operator) = (directory(target.path()), Operator::new(scratch.path()));
    let mut content: Vec<u8> = (0..3 * CHUNK_BYTES).map(|at| (at / BLOCK_BYTES * 7) as u8).collect();
    let first = operator.back_up(&store, &mut content, (&vec![], 1, 9)).await.unwrap();
    let second = operator.back_up(&store, &mut content, (&vec![], 2, 9)).await.unwrap();
    assert!(first.sent_bytes > 0 && second.sent_bytes == 0, "{first:?} {second:?}");
    // Only one block of a stored chunk has changed, so only that block is sent.
    let third = operator.back_up(&store, &mut content, (&vec![(300, 9)], 3, 9)).await.unwrap();
    assert!((1..2_000).contains(&third.sent_bytes), "{third:?}");
    assert!(operator.restore(&store, &third).await == content);
}

/// A store that fails after a number of requests.
struct FailingStore {
    store: Arc<dyn ObjectStore>,
    requests_left: AtomicUsize,
}

impl FailingStore {
    fn next_request(&self) -> Result<&dyn ObjectStore, StoreError> {
        let left = self.requests_left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
        left.map(|_| &*self.store).map_err(|_| StoreError::InvalidTarget("it is gone".into()))
    }
}

#[async_trait]
impl ObjectStore for FailingStore {
    async fn put(&self, name: &str, content: Vec<u8>) -> Result<(), StoreError> {
        self.next_request()?.put(name, content).await
    }
    async fn get(&self, name: &str, part: Option<Range<u64>>) -> Result<Option<Vec<u8>>, StoreError> {
        self.next_request()?.get(name, part).await
    }
    async fn list(&self, folder: &str) -> Result<Vec<Object>, StoreError> {
        self.next_request()?.list(folder).await
    }
    async fn list_folders(&self) -> Result<Vec<String>, StoreError> {
        self.next_request()?.list_folders().await
    }
    async fn remove(&self, name: &str) -> Result<(), StoreError> {
        self.next_request()?.remove(name).await
    }
}

#[tokio::test]
async fn interrupted_backup_leaves_earlier_ones_intact() {
    let scratch = tempfile::tempdir().unwrap();
    let operator = Operator::new(scratch.path());
    for requests in 0.. {
        assert!(requests < 100, "it never succeeds");
        let target = tempfile::tempdir().unwrap();
        let store = directory(target.path());
        let mut content = vec![1; CHUNK_BYTES];
        operator.back_up(&store, &mut content, (&vec![], 1, 1)).await.unwrap();
        let failing: Arc<dyn ObjectStore> =
            Arc::new(FailingStore { store: store.clone(), requests_left: requests.into() });
        let result = operator.back_up(&failing, &mut content, (&vec![(3, 9)], 2, 1)).await;
        let repository = operator.repository(&store).await.unwrap();
        let report = repository.verify(&operator.key, &|_, _| ()).await.unwrap();
        assert!(!report.good.is_empty() && report.errors.is_empty(), "after {requests}: {report:?}");
        let next = operator.back_up(&store, &mut content, (&vec![(5, 9)], 3, 1)).await.unwrap();
        assert!(operator.restore(&store, &next).await == content, "after {requests}");
        let lists = store.list(&repository.object_name("pieces")).await.unwrap().len();
        assert!(lists <= 2, "after {requests}: {lists} lists of blocks for one backup");
        if result.is_ok() {
            return assert!(requests > 10, "{requests} are too few to mean anything");
        }
    }
}

#[tokio::test]
async fn wrong_key_lock_and_damage_are_reported() {
    let (target, scratch) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (store, operator) = (directory(target.path()), Operator::new(scratch.path()));
    let mut content = vec![5; CHUNK_BYTES];
    let backup = operator.back_up(&store, &mut content, (&vec![], 1, 9)).await.unwrap();
    let repository = operator.repository(&store).await.unwrap();
    let other = Operator::new(scratch.path());
    assert!(matches!(other.repository(&store).await, Err(RepoError::WrongKey)));
    let held = BackupWriter::begin(repository.clone(), &holder("n2")).await.unwrap();
    let locked = BackupWriter::begin(repository.clone(), &holder("n1")).await.err().unwrap();
    assert!(locked.to_string().starts_with("the backup repository is locked by n2"), "{locked}");
    held.close().await.unwrap();

    let path_of = |folder: &str| target.path().join(VOLUME.to_string()).join(folder);
    let first_in = |folder: &str| fs::read_dir(path_of(folder)).unwrap().next().unwrap().unwrap().path();
    fs::remove_file(first_in("index")).unwrap();
    assert!(operator.restore(&store, &backup).await == content, "the packs record block locations");

    let pack = first_in("packs");
    let mut bytes = fs::read(&pack).unwrap();
    bytes[100] ^= 1;
    fs::write(&pack, bytes).unwrap();
    let report = repository.verify(&operator.key, &|_, _| ()).await.unwrap();
    assert_eq!((report.damaged, report.good), (vec![backup], vec![]));
    let name = pack.file_name().unwrap().to_str().unwrap();
    assert!(report.errors.iter().any(|fault| fault.contains(name) && fault.contains("corrupt")));
    fs::remove_file(&pack).unwrap();
    assert!(operator.back_up(&store, &mut content, (&vec![], 2, 9)).await.unwrap().sent_bytes > 0);
    let report = repository.verify(&operator.key, &|_, _| ()).await.unwrap();
    assert_eq!((report.good.len(), report.damaged.len()), (2, 0), "blocks still in the volume are uploaded again");

    let format = fs::read_to_string(path_of("format")).unwrap().replace("backups\":1", "backups\":3");
    fs::write(path_of("format"), format).unwrap();
    assert!(matches!(operator.repository(&store).await, Err(RepoError::NewerFormat(3))));
}

/// Backs up the volume during a write whose position and content derive from `at_ms`.
async fn write_and_back_up(
    operator: &Operator,
    store: &Arc<dyn ObjectStore>,
    content: &mut [u8],
    at_ms: u64,
    keep: usize,
) -> Backup {
    operator.back_up(store, content, (&vec![(at_ms as usize % 200, at_ms as u8)], at_ms, keep)).await.unwrap()
}

#[tokio::test]
async fn future_timestamp_does_not_change_backup_order() {
    let (target, scratch) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (store, operator) = (directory(target.path()), Operator::new(scratch.path()));
    let mut content = vec![5; CHUNK_BYTES];
    for at_ms in [1_000, 9_000_000_000_000, 2_000] {
        write_and_back_up(&operator, &store, &mut content, at_ms, 9).await;
    }
    let last = write_and_back_up(&operator, &store, &mut content, 3_000, 2).await;
    let (found, _) = operator.repository(&store).await.unwrap().list_backups().await.unwrap();
    assert_eq!(found.iter().map(|backup| backup.made_ms).collect::<Vec<_>>(), [2_000, 3_000]);
    assert!(operator.restore(&store, &last).await == content);
}

#[tokio::test]
async fn blocks_of_a_manually_deleted_backup_are_retained() {
    let (target, scratch) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (store, operator) = (directory(target.path()), Operator::new(scratch.path()));
    let mut content = vec![5; CHUNK_BYTES];
    let first = write_and_back_up(&operator, &store, &mut content, 1, 9).await;
    let original = content.clone();
    let (object, stashed) =
        (target.path().join(VOLUME.to_string()).join("backups").join(&first.id), scratch.path().join("note"));
    fs::rename(&object, &stashed).unwrap();
    for at_ms in 2..6 {
        write_and_back_up(&operator, &store, &mut content, at_ms, 1).await;
    }
    fs::rename(&stashed, &object).unwrap();
    assert!(operator.restore(&store, &first).await == original);
}

#[tokio::test]
async fn backup_fails_if_its_blocks_are_deleted_meanwhile() {
    let (target, scratch) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (store, operator) = (directory(target.path()), Operator::new(scratch.path()));
    let mut content = vec![5; CHUNK_BYTES];
    write_and_back_up(&operator, &store, &mut content, 1, 9).await;
    let repository = operator.repository(&store).await.unwrap();
    let mut writer = BackupWriter::begin(repository.clone(), &holder("n1")).await.unwrap();
    let name = writer.put(&digest(&content), content.clone()).await.unwrap();
    fs::remove_dir_all(target.path().join(VOLUME.to_string()).join("packs")).unwrap();
    let mut list = BackupContent::default();
    list.set_chunk(0, name);
    let result = writer.commit(Backup::default(), &list).await;
    assert!(matches!(result, Err(RepoError::BlocksDeleted)), "{result:?}");
    writer.close().await.unwrap();
    assert_eq!(repository.list_backups().await.unwrap().0.len(), 1);
    let next = write_and_back_up(&operator, &store, &mut content, 2, 9).await;
    assert!(operator.restore(&store, &next).await == content, "missing blocks were uploaded again");
}

#[tokio::test]
async fn archive_round_trips_and_deduplicates_frames() {
    let (target, scratch) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (store, operator) = (directory(target.path()), Operator::new(scratch.path()));
    let mut frames: Vec<Vec<u8>> = (0..400u32).map(|n| n.to_le_bytes().repeat(2_000)).collect();
    frames.push(vec![7; 3 << 20]);
    let mut sent = Vec::new();
    for at_ms in 1..3 {
        // A few incompressible bytes in the middle.
        frames.insert(150, noise(at_ms));
        let mut writer = BackupWriter::begin(operator.repository(&store).await.unwrap(), &holder("n1")).await.unwrap();
        let mut archive = ArchiveBuilder::default();
        for frame in &frames {
            archive.add(&mut writer, frame).await.unwrap();
        }
        let backup = archive.finish(&mut writer, Backup { made_ms: at_ms, ..Backup::default() }).await.unwrap();
        writer.close().await.unwrap();
        let mut extracted = Vec::new();
        operator.repository(&store).await.unwrap().extract(&operator.key, &backup, &mut extracted).await.unwrap();
        assert!(extracted == frames.concat() && backup.size_bytes == extracted.len() as u64);
        sent.push(backup.sent_bytes);
    }
    assert!(sent[1] * 3 < sent[0], "{sent:?}");
}

fn noise(seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; 100];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}
