use std::os::unix::fs::MetadataExt;
use std::process::Command;

use super::*;

pub(super) fn run(directory: &Path, script: &str) {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

fn loop_device(image: &Path) -> String {
    format!("loop{}", device::Device::find(image).unwrap().unwrap().number)
}

pub(super) fn is_direct(image: &Path) -> bool {
    fs::read_to_string(format!("/sys/block/{}/loop/dio", loop_device(image))).unwrap().trim() == "1"
}

#[tokio::test]
#[ignore = "needs root and loop devices"]
async fn checksummed_btrfs_files_never_use_direct_io() {
    let has_btrfs = fs::read_to_string("/proc/filesystems").unwrap().contains("btrfs");
    if !has_btrfs || Command::new("mkfs.btrfs").arg("--version").output().is_err() {
        return eprintln!("skipped: needs btrfs and btrfs-progs");
    }
    unshare_mounts();
    let directory = tempfile::tempdir().unwrap();
    run(directory.path(), "truncate -s 2G disk; mkfs.btrfs -q disk; mkdir host; mount disk host; chattr +c host");
    let host = Mounted(directory.path().join("host"));
    let open = |name: &str| {
        HostVolumes::new(host.0.join(name).join("volumes"), format!("smartnode-btrfs-{name}-{}", std::process::id()))
    };
    let buffered = |name: &str| count_buffered_volumes(&host.0.join(name));
    let (primary, other, mut nonce) = (open("a"), open("b"), 0);
    primary.begin_epoch(VOLUME, 1, EpochOrigin::Empty, SIZE).await.unwrap();
    sync_copy(&primary, &other, &mut nonce).await;
    assert_eq!([buffered("a"), buffered("b")], [Some(0); 2]);

    // A plain copy lacks the attribute, like the files of earlier versions.
    let guard = primary.quiesce(VOLUME).await;
    run(&host.0, "cp -r --reflink=never a old");
    drop(guard);
    assert_eq!(buffered("old"), Some(1));
    let old = open("old");
    let image = old.image_path(VOLUME).unwrap();
    let mounted = Mounted::new(&old, VOLUME, directory.path().join("volume")).await;
    assert!(!is_direct(&image));
    assert!(fs::metadata(&image).unwrap().blocks() * 512 >= SIZE, "its space is reserved");
    sync_copy(&old, &other, &mut nonce).await;
    fs::write(mounted.0.join("file"), "buffered").unwrap();
    sync_copy(&old, &other, &mut nonce).await;
    let copy = Mounted::new(&other, VOLUME, directory.path().join("copy")).await;
    assert_eq!(fs::read_to_string(copy.0.join("file")).unwrap(), "buffered");
    assert!(is_direct(&other.image_path(VOLUME).unwrap()));

    run(&host.0, &format!("losetup --direct-io=on /dev/{}", loop_device(&image)));
    drop(old);
    let _upgraded = open("old");
    assert!(!is_direct(&image));
}
