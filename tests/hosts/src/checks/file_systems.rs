//! Data directories on each supported file system, with a power cut.

use crate::fixtures::{REMOVE_NODES, ensure_node, ensure_package, until_running};
use crate::host::{Clock, Host};
use crate::shell::until;

/// Keeps updating the 1,024 blocks of a file while a second process syncs it, like a database and its checkpointer.
/// Pages then change during writeback, which breaks btrfs checksums. The system calls are fdatasync and pwrite.
const WRITER: &str = r#"open F, "+<", "/data/db" or die; $fd = fileno F; $| = 1;
    if (!fork) { for (;;) { syscall 75, $fd; print "synced\n"; select undef, undef, undef, 0.1 } }
    for (;; $n++) { $value = pack "Q", $n; syscall 18, $fd, $value, 8, $n % 1024 * 4096 }"#;
/// Counts the blocks in which the bytes that the writer leaves alone are intact.
const READER: &str = r#"open F, "<", "/data/db" or die;
    print scalar grep { sysseek F, $_ * 4096 + 8, 0; sysread(F, $block, 4088) && $block eq "x" x 4088 } 0..1023"#;

fn assert_survives_power_cut(host: &Host, next_clock: Clock) {
    ensure_node(host);
    host.defer("sn machine delete writer --wait; sn volume delete writer");
    host.run(
        "sn image from-host perl /usr/bin/perl; sn volume create writer --size 64MiB
        sn machine create writer --image perl --node n1 --network none -v writer:/data --wait -- /usr/bin/perl -e sleep",
    );
    // Until then, a slow host may freeze the machine.
    until("the lease is waived", || host.json("machine inspect writer"), |it| it["lease_waived"] == true);
    until_running(host, "writer", "n1");
    host.run(
        r#"sn machine exec writer -- /usr/bin/perl -e 'open F, ">", "/data/db" or die; print F "x" x (4 << 20)'; sync"#,
    );
    host.run(&format!("setsid -f smartnode machine exec writer -- /usr/bin/perl -e '{WRITER}' &> /run/syncs"));
    host.until("the writer has synced ten times", "test $(grep -c synced /run/syncs) -ge 10");
    host.power_cycle(next_clock);
    until_running(host, "writer", "n1");
    assert_eq!(host.run(&format!("sn machine exec writer -- /usr/bin/perl -e '{READER}'")), "1024");
}

fn mount_data_directory(host: &Host, kind: &str) {
    ensure_package(host);
    host.run(REMOVE_NODES);
    host.use_clock(Clock::Real);
    host.defer("sed -i /vdb/d /etc/fstab; umount /var/lib/smartnode; systemctl daemon-reload");
    host.defer(REMOVE_NODES);
    host.run(&format!(
        "mkfs.{kind} -q -f /dev/vdb; echo '/dev/vdb /var/lib/smartnode {kind} defaults' >> /etc/fstab
        mkdir -p /var/lib/smartnode; mount /var/lib/smartnode; systemctl daemon-reload"
    ));
    assert_eq!(host.run("stat --file-system --format=%T /var/lib/smartnode"), kind);
}

pub(super) fn ext4(host: &Host) {
    // The KVM tests follow, so this clock saves a boot.
    assert_survives_power_cut(host, host.slow_clock());
}

pub(super) fn xfs(host: &Host) {
    mount_data_directory(host, "xfs");
    assert_survives_power_cut(host, Clock::Real);
}

pub(super) fn btrfs(host: &Host) {
    mount_data_directory(host, "btrfs");
    assert_survives_power_cut(host, Clock::Real);
}
