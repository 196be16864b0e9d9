use super::*;
use crate::random::stream;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// A file system with the directories `/a` and `/b`, and the unsynced file `/a/file`.
fn with_file() -> (FileSystem, Arc<dyn Files>, Arc<dyn BlockFile>) {
    let disk = FileSystem::default();
    let files = disk.start_process();
    files.create_dir(Path::new("/a")).unwrap();
    files.create_dir(Path::new("/b")).unwrap();
    let file = files.open(Path::new("/a/file"), OpenMode::Create).unwrap();
    file.write_from(&[1; BLOCK_BYTES], 0).unwrap();
    (disk, files, file)
}

/// The file's modification time after a power cut that loses all unsynced changes.
fn durable_time(disk: &FileSystem, path: &str) -> Option<SystemTime> {
    let fork = disk.fork();
    fork.cut_power(WriteLoss::DropAll, &mut stream(1, "cut", &[]));
    fork.start_process().modified(Path::new(path)).ok()
}

#[test]
fn only_a_new_name_is_durable_without_a_directory_sync() {
    let (disk, files, file) = with_file();
    let durable = || ["/a/file", "/a/renamed", "/b/link"].map(|path| durable_time(&disk, path).is_some());
    assert_eq!(durable(), [false; 3]);
    files.hard_link(Path::new("/a/file"), Path::new("/b/link")).unwrap();
    files.rename(Path::new("/a/file"), Path::new("/a/renamed")).unwrap();
    file.sync_content().unwrap();
    assert_eq!(durable(), [true, false, false]);
    files.sync_dir(Path::new("/b")).unwrap();
    assert_eq!(durable(), [true, false, true]);
    files.sync_dir(Path::new("/a")).unwrap();
    files.remove(Path::new("/b/link")).unwrap();
    assert_eq!(durable(), [false, true, true]);
}

#[test]
fn modification_time_is_durable_only_after_a_full_sync() {
    let (disk, files, file) = with_file();
    let modified = files.modified(Path::new("/a/file")).unwrap();
    file.sync_content().unwrap();
    assert!(durable_time(&disk, "/a/file").unwrap() < modified);
    files.sync_files(&[&*file]).unwrap();
    assert_eq!(durable_time(&disk, "/a/file"), Some(modified));
}

#[test]
fn punched_hole_keeps_the_length() {
    let (_disk, _, file) = with_file();
    file.write_from(&[2; 2 * BLOCK_BYTES], BLOCK).unwrap();
    file.punch_hole(0, BLOCK).unwrap();
    file.punch_hole(2 * BLOCK, 9 * BLOCK).unwrap();
    assert_eq!((file.length().unwrap(), file.next_data(0), file.next_data(2 * BLOCK)), (3 * BLOCK, Some(BLOCK), None));
    assert_eq!([0, BLOCK, 9 * BLOCK].map(|from| file.next_hole(from)), [0, 2 * BLOCK, 9 * BLOCK]);
    assert_eq!(file.read_into(&mut [0; 1], 3 * BLOCK).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    file.read_into(&mut [], 9 * BLOCK).unwrap();
}

#[test]
fn write_on_a_full_disk_ends_at_the_first_hole() {
    let (disk, files, file) = with_file();
    disk.arm(Trigger::Operation(0), Interruption::FullDisk);
    assert_eq!(file.write_from(&[2; 2 * BLOCK_BYTES], 0).unwrap_err().kind(), ErrorKind::StorageFull);
    let mut first = [0; 1];
    file.read_into(&mut first, 0).unwrap();
    assert_eq!((first, file.length().unwrap()), ([2], BLOCK));
    assert_eq!(files.open(Path::new("/a/new"), OpenMode::Create).unwrap_err().kind(), ErrorKind::StorageFull);
    disk.free_space();
    file.write_from(&[2; 2 * BLOCK_BYTES], 0).unwrap();
}

#[test]
fn stopped_process_leaves_its_writes_in_the_cache() {
    let (disk, _, file) = with_file();
    disk.arm(Trigger::Sync(0), Interruption::Stop);
    file.resize(2 * BLOCK).unwrap();
    assert!(file.sync_content().is_err() && file.length().is_err() && disk.is_stopped());
    let reopened = disk.start_process().open(Path::new("/a/file"), OpenMode::Read).unwrap();
    assert_eq!((reopened.length().unwrap(), durable_time(&disk, "/a/file")), (2 * BLOCK, None));
}
