//! Round trips over in-memory streams and temporary directories.
#![expect(clippy::disallowed_methods, reason = "tests build layers as files of the host")]

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::sync::Arc;

use fabric::limits::CHUNK_BYTES;
use fabric::{Code, KernelClock, MachineId, MoveId};
use smartnode_data_io::stream;
use smartnode_data_io::tree::confined::ConfinedDir;
use smartnode_data_io::tree::entry::*;
use smartnode_data_io::tree::scan::{self, Scanner};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::messages::*;
use super::*;

const ID: MoveId = MoveId([7; 16]);
const MACHINE: MachineId = MachineId([8; 16]);

fn no_progress() -> ProgressCallback {
    Arc::new(|_| ())
}

fn noise(length: usize, seed: u8) -> Vec<u8> {
    let mut out = vec![0; length];
    blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut out);
    out
}

/// A layer with every type of entry that needs no privileges.
fn create_sample_layer(upper: &Path) {
    fs::create_dir_all(upper.join("etc/deep/er")).unwrap();
    fs::write(upper.join("etc/small"), b"small").unwrap();
    fs::write(upper.join("etc/empty"), b"").unwrap();
    fs::write(upper.join("etc-more"), b"sorts between a directory and its children").unwrap();
    fs::write(upper.join("big"), noise(3 * CHUNK_BYTES + 17, 1)).unwrap();
    fs::set_permissions(upper.join("big"), fs::Permissions::from_mode(0o4755)).unwrap();
    fs::hard_link(upper.join("big"), upper.join("etc/deep/same")).unwrap();
    symlink("/etc/../../outside", upper.join("etc/deep/er/link")).unwrap();
    let sparse = fs::File::create(upper.join("sparse")).unwrap();
    sparse.set_len(64 << 20).unwrap();
    sparse.write_all_at(b"an island", 40 << 20).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, upper.join("fifo"), rustix::fs::Mode::RWXU).unwrap();
    let _socket = std::os::unix::net::UnixListener::bind(upper.join("socket")).unwrap();
}

fn scan(path: &Path) -> Layer {
    Scanner::default().scan(path, true).unwrap()
}

struct Fixture {
    _dir: tempfile::TempDir,
    upper: std::path::PathBuf,
    staging: std::path::PathBuf,
    adopted: std::path::PathBuf,
}

fn fixture() -> Fixture {
    let dir = tempfile::tempdir().unwrap();
    let [upper, staging, adopted] = ["upper", "staging", "adopted"].map(|name| dir.path().join(name));
    fs::create_dir(&upper).unwrap();
    Fixture { _dir: dir, upper, staging, adopted }
}

async fn run_destination(
    stream: impl AsyncRead + AsyncWrite + Send + 'static,
    staging: std::path::PathBuf,
) -> Result<PreparedLayer, ReceiveError> {
    run_destination_with(|_| Some(1 << 30), stream, staging).await
}

async fn run_destination_with(
    space: impl FnMut(u64) -> Option<u64> + Send,
    stream: impl AsyncRead + AsyncWrite + Send + 'static,
    staging: std::path::PathBuf,
) -> Result<PreparedLayer, ReceiveError> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let (id, _) = accept(&mut reader).await?;
    receive((&mut reader, &mut writer), &staging, id, space, no_progress()).await
}

async fn open<S: AsyncRead + AsyncWrite + Send + Unpin>(
    stream: S,
    upper: &Path,
) -> Result<Source<tokio::io::ReadHalf<S>, tokio::io::WriteHalf<S>>, SendError> {
    Source::open(tokio::io::split(stream), (ID, MACHINE), upper.to_owned(), Arc::new(KernelClock), no_progress()).await
}

#[tokio::test]
async fn layer_arrives_intact_without_resending_blocks() {
    let dirs = fixture();
    create_sample_layer(&dirs.upper);
    let (near, far) = tokio::io::duplex(1 << 16);
    let receiver = tokio::spawn(run_destination(far, dirs.staging.clone()));
    let mut source = open(near, &dirs.upper).await.unwrap();
    source.sync().await.unwrap();
    let before = source.passes().len();
    source.sync_once().await.unwrap();
    assert_eq!((source.passes().len(), source.passes()[before].delta_bytes), (before + 1, 0), "nothing has changed");
    // The machine continues to write until it is frozen.
    fs::File::options().write(true).open(dirs.upper.join("big")).unwrap().write_all_at(b"new", 5).unwrap();
    fs::remove_file(dirs.upper.join("etc-more")).unwrap();
    let sent = source.finish().await.unwrap();
    let got = receiver.await.unwrap().unwrap();
    assert_eq!(sent.digest, got.digest);
    assert_eq!(sent.passes.last().unwrap().delta_bytes, CHUNK_BYTES as u64);
    // Expect the content once (holes and hard links are free), the changed block again, and a little overhead.
    let content = scan(&dirs.upper).content_bytes() + CHUNK_BYTES as u64;
    assert!(sent.sent_bytes < content + 32 * 1024, "{} for {content}", sent.sent_bytes);

    assert_eq!(read_prepared_digest(&dirs.staging, ID).unwrap(), Some(sent.digest));
    adopt(&dirs.staging, ID, &dirs.adopted).unwrap();
    assert_eq!(scan(&dirs.adopted), scan(&dirs.upper));
    assert_eq!(scan(&dirs.adopted).digest(), sent.digest);
    let [one, two] = ["big", "etc/deep/same"].map(|name| fs::metadata(dirs.adopted.join(name)).unwrap().ino());
    assert_eq!(one, two);
    assert!(fs::metadata(dirs.adopted.join("sparse")).unwrap().blocks() * 512 < 4 << 20);
    assert_eq!(fs::metadata(dirs.adopted.join("big")).unwrap().mode() & 0o7777, 0o4755);
    assert!(staged_moves(&dirs.staging).unwrap().is_empty());
}

#[tokio::test]
async fn oversized_layer_is_rejected_before_its_content() {
    let dirs = fixture();
    create_sample_layer(&dirs.upper);
    let needed = scan(&dirs.upper).content_bytes();
    let (near, far) = tokio::io::duplex(1 << 16);
    let receiver = tokio::spawn(run_destination_with(move |_| Some(needed - 1), far, dirs.staging.clone()));
    let mut source = open(near, &dirs.upper).await.unwrap();
    let error = source.sync().await.unwrap_err();
    assert!(error.is_disk_full(), "{error:?}");
    let refused = receiver.await.unwrap().unwrap_err();
    assert!(matches!(refused, ReceiveError::NoSpace { needed: n, .. } if n == needed), "{refused}");
}

#[tokio::test]
async fn transfer_aborts_when_free_space_runs_out() {
    let dirs = fixture();
    create_sample_layer(&dirs.upper);
    let (near, far) = tokio::io::duplex(1 << 16);
    let (mut left, mut requests) = (u64::MAX, Vec::new());
    let (tx, rx) = std::sync::mpsc::channel();
    let space = move |needed| {
        requests.push(needed);
        let _ = tx.send(needed);
        // Simulate another writer using up disk space: after the first block, allow one byte less than is needed.
        left = if requests.len() <= 2 { needed } else { left.min(needed) - 1 };
        Some(left)
    };
    let receiver = tokio::spawn(run_destination_with(space, far, dirs.staging.clone()));
    let mut source = open(near, &dirs.upper).await.unwrap();
    let error = source.sync().await.unwrap_err();
    assert!(error.is_disk_full(), "{error:?}");
    assert!(matches!(receiver.await.unwrap().unwrap_err(), ReceiveError::NoSpace { .. }));
    let requests: Vec<u64> = rx.iter().collect();
    let all = scan(&dirs.upper).content_bytes();
    assert!(
        requests.len() == 3 && requests[..2] == [all; 2] && requests[2] < all,
        "received blocks must not be requested again: {requests:?}"
    );
}

#[tokio::test]
async fn entry_type_may_change_between_passes() {
    let dirs = fixture();
    let make = |kind: usize| {
        let at = dirs.upper.join("x");
        let _ = fs::remove_dir_all(&at);
        let _ = fs::remove_file(&at);
        match kind {
            0 => fs::write(&at, b"file").unwrap(),
            1 => symlink("somewhere", &at).unwrap(),
            2 => {
                fs::create_dir(&at).unwrap();
                fs::write(at.join("below"), b"below").unwrap();
            }
            3 => fs::hard_link(dirs.upper.join("a"), &at).unwrap(),
            4 => rustix::fs::mkfifoat(rustix::fs::CWD, &at, rustix::fs::Mode::RWXU).unwrap(),
            _ => {}
        }
    };
    fs::write(dirs.upper.join("a"), b"leader").unwrap();
    for from in 0..6 {
        for to in 0..6 {
            make(from);
            let mut staging = staging::Staging::open(&dirs.staging, ID).unwrap();
            for last in [false, true] {
                if last {
                    make(to);
                }
                let layer = scan(&dirs.upper);
                let within = ConfinedDir::open(&dirs.upper).unwrap();
                for (entry, block) in staging.begin_pass(layer.clone()).unwrap() {
                    let item = &layer.entries[entry as usize];
                    let LayerKindV1::File { size, blocks } = &item.kind else { unreachable!() };
                    let digest = blocks[block as usize];
                    let bytes = scan::read_block(&within, &item.path, *size, block, &digest).unwrap().unwrap();
                    staging.write_block(entry, block, digest, &bytes).unwrap();
                }
            }
            let digest = staging.prepare().unwrap();
            assert_eq!(digest, scan(&dirs.upper).digest(), "{from} -> {to}");
            assert_eq!(scan(&dirs.staging.join(ID.to_string()).join("tree")), scan(&dirs.upper), "{from} -> {to}");
        }
    }
}

/// A connection that fails after `limit` bytes towards the destination: it closes if `cut` is set, and otherwise flips
/// one bit.
fn faulty_connection(limit: usize, cut: bool) -> (tokio::io::DuplexStream, tokio::io::DuplexStream) {
    let (near, inner_near) = tokio::io::duplex(1 << 16);
    let (inner_far, far) = tokio::io::duplex(1 << 16);
    let (mut from_source, mut to_source) = tokio::io::split(inner_near);
    let (mut from_destination, mut to_destination) = tokio::io::split(inner_far);
    let forward = async move {
        let mut left = limit;
        let mut buffer = vec![0; 1 << 14];
        while let Ok(read @ 1..) = from_source.read(&mut buffer).await {
            if read > left {
                if cut {
                    break;
                }
                buffer[left] ^= 1;
                left = usize::MAX;
            }
            left -= read.min(left);
            if to_destination.write_all(&buffer[..read]).await.is_err() {
                break;
            }
        }
    };
    let back = async move { tokio::io::copy(&mut from_destination, &mut to_source).await };
    // When one direction ends, both do.
    tokio::spawn(async move {
        tokio::select! { biased; () = forward => {}, _ = back => {} }
    });
    (near, far)
}

#[tokio::test]
async fn interrupted_transfer_resumes_from_staged_blocks() {
    let dirs = fixture();
    fs::write(dirs.upper.join("big"), noise(6 * CHUNK_BYTES, 2)).unwrap();
    let (near, far) = faulty_connection(4 * CHUNK_BYTES, true);
    let receiver = tokio::spawn(run_destination(far, dirs.staging.clone()));
    let error = open(near, &dirs.upper).await.unwrap().finish().await.unwrap_err();
    assert!(matches!(error, SendError::Stream(_)), "{error:?}");
    receiver.await.unwrap().unwrap_err();
    assert_eq!(read_prepared_digest(&dirs.staging, ID).unwrap(), None);
    assert!(adopt(&dirs.staging, ID, &dirs.adopted).is_err());

    let (near, far) = tokio::io::duplex(1 << 16);
    let receiver = tokio::spawn(run_destination(far, dirs.staging.clone()));
    let sent = open(near, &dirs.upper).await.unwrap().finish().await.unwrap();
    receiver.await.unwrap().unwrap();
    assert!(sent.sent_bytes < 4 * CHUNK_BYTES as u64, "{}", sent.sent_bytes);
    adopt(&dirs.staging, ID, &dirs.adopted).unwrap();
    assert_eq!(scan(&dirs.adopted), scan(&dirs.upper));
}

#[tokio::test]
async fn corrupt_block_fails_both_sides() {
    let dirs = fixture();
    fs::write(dirs.upper.join("big"), noise(6 * CHUNK_BYTES, 3)).unwrap();
    let (near, far) = faulty_connection(4 * CHUNK_BYTES, false);
    let receiver = tokio::spawn(run_destination(far, dirs.staging.clone()));
    let sent = open(near, &dirs.upper).await.unwrap().finish().await;
    let error = receiver.await.unwrap().unwrap_err();
    assert!(matches!(error, ReceiveError::Stream(stream::StreamError::Corrupt { .. })), "{error:?}");
    sent.unwrap_err();
    assert_eq!(read_prepared_digest(&dirs.staging, ID).unwrap(), None);
}

#[tokio::test]
async fn a_hostile_manifest_is_refused_before_it_touches_anything() {
    let dirs = fixture();
    let outside = dirs.staging.join("evil");
    let (near, far) = tokio::io::duplex(1 << 16);
    let receiver = tokio::spawn(run_destination(far, dirs.staging.clone()));
    let (mut reader, mut writer) = tokio::io::split(near);
    stream::write_record(&mut writer, &TransferOpenV1 { id: ID, machine: MACHINE }).await.unwrap();
    let _ready: TransferReadyV1 = stream::read_record(&mut reader, stream::IDLE_TIMEOUT).await.unwrap();
    let entry = |path: &[u8], kind| LayerEntryV1 {
        path: path.to_vec(),
        kind,
        mode: 0o644,
        uid: 0,
        gid: 0,
        mtime_s: 0,
        mtime_ns: 0,
        xattrs: vec![],
    };
    let file = LayerKindV1::File { size: 0, blocks: vec![] };
    let layer = Layer { entries: vec![entry(b"", LayerKindV1::Dir), entry(b"../../evil", file)] };
    for page in layer.pages() {
        stream::write_record(&mut writer, &page).await.unwrap();
    }
    let end = LayerEndV1 { pass: 1, last: true, digest: layer.digest() };
    stream::write_record(&mut writer, &end).await.unwrap();
    let error = stream::read_record::<MissingBlocksV1>(&mut reader, stream::IDLE_TIMEOUT).await.unwrap_err();
    assert!(matches!(error, stream::StreamError::Refused(refusal) if refusal.code == Code::LayerRefused));
    assert!(matches!(receiver.await.unwrap(), Err(ReceiveError::Layer(LayerError::Path(_)))));
    assert!(!outside.exists());
}

#[tokio::test]
async fn crash_leftovers_are_listed_and_removable() {
    let dirs = fixture();
    let other = MoveId([9; 16]);
    drop(staging::Staging::open(&dirs.staging, ID).unwrap());
    let held = staging::Staging::open(&dirs.staging, other).unwrap();
    assert!(matches!(staging::Staging::open(&dirs.staging, other), Err(staging::StagingError::Busy(_))));
    drop(held);
    assert_eq!(staged_moves(&dirs.staging).unwrap(), [ID, other].into());
    abort(&dirs.staging, ID).unwrap();
    abort(&dirs.staging, ID).unwrap();
    assert_eq!(staged_moves(&dirs.staging).unwrap(), [other].into());
    abort(&dirs.staging, other).unwrap();
    assert_eq!(fs::read_dir(&dirs.staging).unwrap().count(), 0);
    assert!(staged_moves(&dirs.upper.join("absent")).unwrap().is_empty());
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn whiteouts_xattrs_and_owners_are_transferred() {
    let dirs = fixture();
    create_sample_layer(&dirs.upper);
    let gone = dirs.upper.join("gone");
    let device = rustix::fs::FileType::CharacterDevice;
    rustix::fs::mknodat(rustix::fs::CWD, &gone, device, rustix::fs::Mode::empty(), 0).unwrap();
    let flags = rustix::fs::XattrFlags::empty();
    for (name, value) in [("trusted.overlay.opaque", "y"), ("trusted.overlay.origin", "host"), ("user.note", "hi")] {
        rustix::fs::lsetxattr(dirs.upper.join("etc"), name, value.as_bytes(), flags).unwrap();
    }
    std::os::unix::fs::lchown(dirs.upper.join("etc/small"), Some(100_123), Some(100_456)).unwrap();
    std::os::unix::fs::lchown(dirs.upper.join("etc/deep/er/link"), Some(100_123), Some(100_456)).unwrap();
    let (near, far) = tokio::io::duplex(1 << 16);
    let receiver = tokio::spawn(run_destination(far, dirs.staging.clone()));
    let sent = open(near, &dirs.upper).await.unwrap().finish().await.unwrap();
    receiver.await.unwrap().unwrap();
    adopt(&dirs.staging, ID, &dirs.adopted).unwrap();
    let layer = scan(&dirs.adopted);
    assert_eq!(layer.digest(), sent.digest);
    let find = |path: &[u8]| layer.entries.iter().find(|entry| entry.path == path).unwrap();
    assert_eq!(find(b"gone").kind, LayerKindV1::Whiteout);
    let names: Vec<_> = find(b"etc").xattrs.iter().map(|(name, _)| display_path(name)).collect();
    assert_eq!(names, ["trusted.overlay.opaque", "user.note"]);
    assert_eq!(find(b"etc/small").uid, 100_123);
    assert_eq!(find(b"etc/deep/er/link").gid, 100_456);
}
