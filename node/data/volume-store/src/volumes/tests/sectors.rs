//! Volumes on a disk with 4 KiB sectors.

use std::os::unix::fs::MetadataExt;

use super::btrfs::{is_direct, run};
use super::*;

#[test]
#[ignore = "needs root and loop devices"]
fn device_uses_direct_io_or_has_its_space_reserved() {
    unshare_mounts();
    let directory = tempfile::tempdir().unwrap();
    // Detaching a mounted device only marks it for release.
    let script =
        "truncate -s 256M disk; mkfs.ext4 -q -b 4096 disk; mkdir host; device=$(losetup -f --show -b 4096 disk)
        trap 'losetup -d $device' EXIT; mount $device host";
    run(directory.path(), script);
    let host = Mounted(directory.path().join("host"));
    for (block_bytes, can_be_direct) in [(4096, true), (1024, false)] {
        run(&host.0, &format!("truncate -s 16M {block_bytes}; mkfs.ext4 -q -b {block_bytes} {block_bytes}"));
        let image = host.0.join(block_bytes.to_string());
        let device = device::Device::attach(&image).unwrap();
        assert_eq!(is_direct(&image), can_be_direct, "{block_bytes}");
        let is_reserved = fs::metadata(&image).unwrap().blocks() * 512 >= 16 << 20;
        assert_eq!(is_reserved, !can_be_direct, "{block_bytes}");
        device.mount_root().unwrap();
    }
}
