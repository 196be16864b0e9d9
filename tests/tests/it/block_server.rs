//! The block server of synchronous volumes, with real FUSE. The tests act as daemon and ledger.
#![expect(clippy::disallowed_methods, reason = "uses real files and threads")]

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use fabric::NodeId;
use fabric::model::{CopyChange, CopySet};
use smartnode_sync_volumes::server::{self, Client, Command, CopyStore, Parent, open_store};
use smartnode_sync_volumes::{Progress, Report, Store, next_proposal};
use smartnode_tests::poll::until_true;
use smartnode_tests::smartnode;

const PRIMARY: NodeId = NodeId([1; 32]);
const COPY: NodeId = NodeId([2; 32]);
const VOLUME_BYTES: u64 = 256 << 20;

/// A running block server, and the daemon's part for it.
struct Served {
    dir: PathBuf,
    parent: Child,
    set: CopySet,
    copy: Option<Arc<CopyStore>>,
    link: Option<JoinHandle<()>>,
}

impl Served {
    fn start(dir: PathBuf, set: CopySet, copy: Option<Arc<CopyStore>>) -> Self {
        let parent = server::command(&smartnode(), &dir, 1).unwrap().spawn().unwrap();
        let mut served = Served { dir, parent, set, copy, link: None };
        served.until("the volume is served", |_, report| report.is_serving);
        served
    }

    /// A new volume in `root`, with one copy in sync.
    fn with_copy(root: &Path, is_strict: bool) -> Self {
        let [dir, copy_dir] = ["primary", "copy"].map(|name| root.join(name));
        [&dir, &copy_dir].into_iter().for_each(|dir| fs::create_dir(dir).unwrap());
        File::create(dir.join(Store::IMAGE)).unwrap().set_len(VOLUME_BYTES).unwrap();
        let set = CopySet::new(PRIMARY, open_store(&dir, None).unwrap().id(), is_strict);
        let set = set.changed(set.version, COPY, CopyChange::Add).unwrap();
        let copy = CopyStore::new(open_store(&copy_dir, None).unwrap()).unwrap();
        let mut served = Served::start(dir, set, Some(Arc::new(copy)));
        served.until("the copy is in sync", |set, _| set.in_sync().eq([COPY]));
        served
    }

    fn reconcile(&mut self) -> io::Result<Report> {
        let report = Client::connect(&self.dir)?.call(&Command::Configure(self.set.clone()))?;
        let is_connected = self.link.as_ref().is_some_and(|link| !link.is_finished());
        if let Some(change) = next_proposal(&[(&self.set, &report)]).and_then(|proposal| proposal.changes[0]) {
            self.set = self.set.changed(self.set.version, COPY, change).unwrap();
        } else if let Some(copy) = self.copy.clone().filter(|_| !is_connected) {
            let stream = Client::connect(&self.dir)?.into_link(COPY)?;
            self.link = Some(thread::spawn(move || drop(copy.receive(BufReader::new(&stream), &stream))));
        }
        Ok(report)
    }

    fn until(&mut self, what: &str, mut is_done: impl FnMut(&CopySet, &Report) -> bool) {
        until_true(what, || {
            self.reconcile().is_ok_and(|report| report.version == self.set.version && is_done(&self.set, &report))
        });
    }

    fn content(&self) -> PathBuf {
        Parent::find(&self.dir).unwrap().content()
    }

    fn open(&self) -> File {
        OpenOptions::new().read(true).write(true).open(self.content()).unwrap()
    }

    fn server_pid(&self) -> Option<i32> {
        fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.parent.id())).ok()?.trim().parse().ok()
    }

    fn restart(&mut self) {
        let old = self.server_pid().unwrap();
        Client::connect(&self.dir).unwrap().call(&Command::Restart).unwrap();
        until_true("a new server runs", || {
            // The old server may need the copy to finish a flush.
            let _ = self.reconcile();
            self.server_pid().is_some_and(|pid| pid != old)
        });
    }

    /// Also releases the copy's store.
    fn abort(&mut self) {
        let _ = (self.parent.kill(), self.parent.wait());
        self.link.take().into_iter().for_each(|link| link.join().unwrap());
        self.copy = None;
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        self.abort();
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn corrupt_block_is_fetched_from_the_copy_or_fails() {
    let root = tempfile::tempdir().unwrap();
    let mut primary = Served::with_copy(root.path(), true);
    let (file, mut found) = (primary.open(), [0; 10_000]);
    file.set_len(2 * VOLUME_BYTES).unwrap();
    // Neither end is aligned.
    let offset = VOLUME_BYTES + 512;
    file.write_all_at(&[7; 10_000], offset).and_then(|()| file.sync_all()).unwrap();
    let corrupt = |name: &str| {
        let image = OpenOptions::new().read(true).write(true).open(root.path().join(name).join(Store::IMAGE)).unwrap();
        let mut byte = [0];
        until_true("the log is drained", || image.read_exact_at(&mut byte, offset).is_ok() && byte == [7]);
        image.write_all_at(&[8], offset).and_then(|()| image.sync_all()).unwrap();
    };
    // A restart ends with a checkpoint, after which reads come from the image.
    let drain = |primary: &mut Served| {
        primary.restart();
        primary.until("the volume is served", |_, report| report.is_serving);
    };
    drain(&mut primary);
    corrupt("primary");
    file.read_exact_at(&mut found, offset).unwrap();
    assert_eq!((found == [7; 10_000], primary.reconcile().unwrap().repaired_blocks), (true, 1));

    drain(&mut primary);
    ["primary", "copy"].into_iter().for_each(corrupt);
    assert_eq!(file.read_exact_at(&mut found, offset).unwrap_err().raw_os_error(), Some(libc::EIO));
    assert_eq!(primary.reconcile().unwrap().lost_blocks, 1);
}

/// Starts a flush that the copy cannot answer.
fn flush_without_the_copy(primary: &mut Served) -> JoinHandle<io::Result<()>> {
    primary.copy = None;
    primary.restart();
    let file = primary.open();
    thread::spawn(move || file.write_all_at(&[7; 4096], 0).and_then(|()| file.sync_all()))
}

#[test]
#[ignore = "needs root and FUSE"]
fn flush_returns_once_a_stalled_copy_is_dropped() {
    let root = tempfile::tempdir().unwrap();
    let mut primary = Served::with_copy(root.path(), false);
    let flush = flush_without_the_copy(&mut primary);
    primary.until("the flush returns", |_, _| flush.is_finished());
    assert_eq!((flush.join().unwrap().is_ok(), primary.set.in_sync().count()), (true, 0));
}

#[test]
#[ignore = "needs root and FUSE"]
fn strict_flush_blocks_until_the_server_is_aborted() {
    let root = tempfile::tempdir().unwrap();
    let mut primary = Served::with_copy(root.path(), true);
    let flush = flush_without_the_copy(&mut primary);
    primary.until("the copy is stalled", |_, report| report.copies[&COPY].progress == Progress::Stalled);
    assert_eq!((flush.is_finished(), primary.set.in_sync().count()), (false, 1));
    primary.abort();
    assert!(flush.join().unwrap().is_err());
}

#[test]
#[ignore = "needs root and FUSE"]
fn deleted_directory_stops_a_server_whose_threads_all_wait() {
    let root = tempfile::tempdir().unwrap();
    let mut primary = Served::with_copy(root.path(), true);
    let file = Arc::new(primary.open());
    primary.copy = None;
    primary.restart();
    let start_read = |_| {
        thread::spawn({
            let file = file.clone();
            move || file.read_exact_at(&mut [0], 0)
        })
    };
    let reads: Vec<_> = (0..8).map(start_read).collect();
    primary.until("the copy is stalled", |_, report| report.copies[&COPY].progress == Progress::Stalled);
    fs::remove_dir_all(&primary.dir).unwrap();
    assert!(reads.into_iter().all(|read| read.join().unwrap().is_err()));
    until_true("the parent exits", || primary.parent.try_wait().unwrap().is_some());
}
