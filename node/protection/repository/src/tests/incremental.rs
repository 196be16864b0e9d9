//! Tests of backups that continue from the previous one.

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;

use smartnode_data_io::stream::blocking;
use smartnode_volume_store::ext4::Device;

use super::*;

const CHUNKS: usize = 4;
const BLOCKS: usize = CHUNKS * CHUNK_BLOCKS as usize;
/// So small that a capture uses the spool file, and uploads before its checkpoint.
const TINY_SPOOL: SpoolLimits = SpoolLimits { memory_bytes: 3 * BLOCK, upload_bytes: 5 * BLOCK };

/// A volume whose primary tracks its writes, with its backups.
struct Fixture {
    root: tempfile::TempDir,
    store: Arc<dyn ObjectStore>,
    operator: Operator,
    content: Vec<u8>,
    /// The known checkpoints, each with the blocks written since.
    history: Vec<(Stamp, BTreeSet<usize>)>,
    writes: u64,
}

/// The result of a backup.
struct Outcome {
    backup: Backup,
    was_compared: bool,
    corrupt_pack: Option<String>,
}

impl Fixture {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("target")).unwrap();
        let (store, operator) = (directory(&root.path().join("target")), Operator::new(root.path()));
        let content = vec![0; CHUNKS * CHUNK_BYTES];
        let mut fixture = Fixture { root, store, operator, content, history: Vec::new(), writes: 0 };
        apply_writes(&mut fixture.content, &Vec::new());
        fs::write(fixture.image(), &fixture.content).unwrap();
        fixture.write((1..BLOCKS).step_by(16));
        fixture
    }

    fn image(&self) -> PathBuf {
        self.root.path().join("image")
    }

    fn objects(&self, folder: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.root.path().join(format!("target/{VOLUME}/{folder}"))).unwrap();
        entries.map(|entry| entry.unwrap().path()).collect()
    }

    /// Every seventh write is of zeros. Block 0 is skipped, since it has the superblock.
    fn write(&mut self, blocks: impl IntoIterator<Item = usize>) {
        let image = fs::OpenOptions::new().write(true).open(self.image()).unwrap();
        for block in blocks.into_iter().filter(|block| *block > 0) {
            self.writes += 1;
            let bytes = &mut self.content[block * BLOCK_BYTES..][..BLOCK_BYTES];
            bytes.fill(0);
            if !self.writes.is_multiple_of(7) {
                bytes[..100].copy_from_slice(&noise(self.writes));
            }
            image.write_all_at(bytes, block as u64 * BLOCK).unwrap();
            for (_, written) in &mut self.history {
                written.insert(block);
            }
        }
    }

    /// Waits until the receiver has handled all messages.
    async fn compare(pipe: &mut Pipe, digests: Vec<fabric::Digest>) -> Vec<u64> {
        write_record(&mut pipe.writer, &CompareRequestV1 { first: 0, digests }).await.unwrap();
        flush(&mut pipe.writer).await.unwrap();
        read_record::<CompareResponseV1>(&mut pipe.reader, IDLE_TIMEOUT).await.unwrap().chunks
    }

    /// Sends the changes, and then the `concurrent` writes. Returns whether the volume had to be compared.
    async fn run_primary(&mut self, mut pipe: Pipe, capture: &Capture<'_>, concurrent: &[usize]) -> bool {
        let hello: CopyHelloV1 = read_record(&mut pipe.reader, IDLE_TIMEOUT).await.unwrap();
        let written = self.history.iter().find(|it| Some(it.0) == hello.stamp).map(|it| it.1.clone());
        for block in written.iter().flatten() {
            send(&mut pipe, &self.content, *block, 1).await;
        }
        if written.is_none() {
            for chunk in Self::compare(&mut pipe, self.content.chunks(CHUNK_BYTES).map(digest).collect()).await {
                send(&mut pipe, &self.content, (chunk * CHUNK_BLOCKS) as usize, CHUNK_BLOCKS as usize).await;
            }
        }
        Self::compare(&mut pipe, Vec::new()).await;
        capture.upload_if_large(&|_, _| ()).await.unwrap();
        self.write(concurrent.iter().copied());
        for block in concurrent {
            send(&mut pipe, &self.content, *block, 1).await;
        }
        self.writes += 1;
        let stamp = Stamp { epoch: 1, at_ms: self.writes, nonce: self.writes };
        self.history.retain(|it| Some(it.0) == hello.stamp);
        self.history.push((stamp, BTreeSet::new()));
        write_record(&mut pipe.writer, &CommitV1 { stamp, size_bytes: self.content.len() as u64 }).await.unwrap();
        flush(&mut pipe.writer).await.unwrap();
        let _ack: CommitAckV1 = read_record(&mut pipe.reader, IDLE_TIMEOUT).await.unwrap();
        written.is_none()
    }

    async fn try_back_up(
        &mut self,
        store: &Arc<dyn ObjectStore>,
        lineage: Option<&str>,
        concurrent: &[usize],
    ) -> Result<Outcome, RepoError> {
        let mut writer = BackupWriter::begin(self.operator.repository(store).await?, &holder("n1")).await?;
        let mut base = BackupBase::load(&mut writer, &self.image(), lineage).await?;
        base.rewrite_chunks(&mut writer, &|_, _| ()).await?;
        let (spool, (near, far)) = (self.root.path().join("spool"), pipe_pair());
        let capture = Capture::open(&mut writer, Some(base.content.clone()), &spool, TINY_SPOOL).await?;
        let mut space = |_: u64| -> Option<u64> { None };
        let (was_compared, commit) =
            tokio::join!(self.run_primary(near, &capture, concurrent), capture.receive(far, &mut space));
        let checkpoint = capture.into_checkpoint(commit?);
        let (made_ms, size_bytes) = (checkpoint.commit.stamp.at_ms, checkpoint.commit.size_bytes);
        let content = checkpoint.upload(&mut writer, &|_, _| ()).await?;
        let metadata = Backup { made_ms, size_bytes, lineage: lineage.map(str::to_owned), ..Backup::default() };
        let (backup, corrupt_pack) = (writer.commit(metadata, &content).await?, base.corrupt_pack.take());
        base.save(&backup, &content).await?;
        writer.prune(keep_last(2), &backup).await?;
        writer.close().await?;
        Ok(Outcome { backup, was_compared, corrupt_pack })
    }

    async fn back_up(&mut self, concurrent: &[usize]) -> Outcome {
        self.try_back_up(&self.store.clone(), None, concurrent).await.unwrap()
    }

    /// Checks a restore, and reads at an offset within a block.
    async fn check(&self, backup: &Backup) {
        assert!(self.operator.restore(&self.store, backup).await == self.content, "{backup:?}");
        let repository = self.operator.repository(&self.store).await.unwrap();
        let mut device = BackupDevice::open(repository, self.operator.key.clone(), backup).await.unwrap();
        let mut bytes = vec![1; self.content.len() - 2_000];
        let read = blocking(move || device.read_at(1_000, &mut bytes).map(|()| bytes));
        assert!(read.await.unwrap().unwrap() == self.content[1_000..self.content.len() - 1_000], "{backup:?}");
    }
}

#[tokio::test]
async fn scattered_changes_are_restored_and_their_patches_stay_bounded() {
    let mut fixture = Fixture::new();
    assert!(fixture.back_up(&[]).await.was_compared);
    let repository = fixture.operator.repository(&fixture.store).await.unwrap();
    for round in 0..40 {
        fixture.write((0..12).map(|page| (round * 31 + page * 89) % BLOCKS));
        let outcome = fixture.back_up(&[(round * 31) % BLOCKS, 700]).await;
        let patches = repository.read_content(&outcome.backup).await.unwrap().patches.len();
        assert!(!outcome.was_compared && patches <= 6 * CHUNKS + 2, "{patches} patches in round {round}");
        if round % 8 == 7 {
            fixture.check(&outcome.backup).await;
        }
    }
    let report = repository.verify(&fixture.operator.key, &|_, _| ()).await.unwrap();
    assert!(report.good.len() == 2 && report.errors.is_empty(), "{report:?}");
    let format = fs::read_to_string(fixture.root.path().join(format!("target/{VOLUME}/format"))).unwrap();
    assert!(format.contains("backups\":2"), "{format}");
}

#[tokio::test]
async fn volume_is_compared_unless_its_base_is_usable() {
    for fault in ["writes unknown", "base corrupt", "backup pruned", "list lost", "packs lost", "other lineage"] {
        let mut fixture = Fixture::new();
        fixture.back_up(&[]).await;
        let remove = |folder: &str| fixture.objects(folder).iter().for_each(|path| fs::remove_file(path).unwrap());
        match fault {
            "base corrupt" => fs::write(fixture.root.path().join("backup-base"), "{").unwrap(),
            "backup pruned" => remove("backups"),
            "list lost" => ["backups", "pieces"].into_iter().for_each(remove),
            "packs lost" => remove("packs"),
            "writes unknown" => fixture.history.clear(),
            _ => {}
        }
        fixture.write([300]);
        let (store, lineage) = (fixture.store.clone(), (fault == "other lineage").then_some("drill"));
        let outcome = fixture.try_back_up(&store, lineage, &[5]).await.unwrap();
        assert!(outcome.was_compared, "{fault}");
        fixture.check(&outcome.backup).await;
    }
}

#[tokio::test]
async fn failed_backup_leaves_the_next_one_incremental_and_correct() {
    let mut fixture = Fixture::new();
    fixture.back_up(&[]).await;
    for requests in 0.. {
        assert!(requests < 100, "it never succeeds");
        fixture.write([1 + requests]);
        let failing: Arc<dyn ObjectStore> =
            Arc::new(FailingStore { store: fixture.store.clone(), requests_left: requests.into() });
        let result = fixture.try_back_up(&failing, None, &[600 + requests]).await;
        let next = fixture.back_up(&[]).await;
        assert!(!next.was_compared, "after {requests}");
        if result.is_ok() {
            return fixture.check(&next.backup).await;
        }
    }
}

#[tokio::test]
async fn corrupt_pack_is_found_and_its_blocks_are_uploaded_again() {
    let mut fixture = Fixture::new();
    fixture.back_up(&[]).await;
    let pack = fixture.objects("packs").remove(0);
    let mut bytes = fs::read(&pack).unwrap();
    bytes[300] ^= 1;
    fs::write(&pack, bytes).unwrap();
    let outcome = fixture.back_up(&[]).await;
    assert!(outcome.was_compared && pack.ends_with(outcome.corrupt_pack.unwrap()));
    fixture.check(&outcome.backup).await;
    let next = fixture.back_up(&[9]).await;
    assert!(!next.was_compared && next.corrupt_pack.is_none());
    fixture.check(&next.backup).await;
}
