//! Checks from inside a machine what its processes can and cannot access. `docs/operations/security.md` lists the
//! restrictions.

use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Duration;

use fabric::model::{HealthCheck, ImageConfig, Init, MachineState, Restart};
use fabric::testing;
use smartnode_runtime::traits::*;
use smartnode_runtime::{Launch, SecretFiles};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::world::{World, wait_until};

fn strings(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

/// A Perl script that prints whether each given system call is blocked.
const PROBE_SYSCALLS: &str = r#"my %calls = @ARGV; my $room = "\0" x 512;
for my $name (sort keys %calls) {
    $! = 0;
    my $first = $name eq "adjtimex" ? $room : 0;
    syscall($calls{$name} + 0, $first, $room, 0, 0, 0, 0);
    print "$name ", ($! + 0 == 1 ? "refused" : "open"), "\n";
}"#;

/// One blocked system call of each kind, as name and number.
const BLOCKED_SYSCALLS: [&str; 28] = [
    "add_key",
    "248",
    "bpf",
    "321",
    "clock_settime",
    "227",
    "init_module",
    "175",
    "io_uring_setup",
    "425",
    "keyctl",
    "250",
    "mount",
    "165",
    "open_by_handle_at",
    "304",
    "perf_event_open",
    "298",
    "request_key",
    "249",
    "setns",
    "308",
    "syslog",
    "103",
    "unshare",
    "272",
    "userfaultfd",
    "323",
];

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn machine_root_cannot_reach_host_or_other_machines() {
    let world = World::new();
    let other = world.start(&world.script_launch(1, "sleep 43219")).await;
    let id = world.start(&world.script_launch(2, "sleep 60")).await;
    let host = TcpListener::bind("127.0.0.1:0").unwrap();
    let connects = format!(
        "perl -MIO::Socket::INET -e 'exit !IO::Socket::INET->new(\"127.0.0.1:{}\")'",
        host.local_addr().unwrap().port()
    );
    let kills = format!("kill -0 {}", world.supervisor_pid(other));
    for script in [
        "mount -t tmpfs none /tmp",
        "echo 1 > /proc/sys/kernel/panic",
        "echo h > /proc/sysrq-trigger",
        "touch /sys/mine",
        "mkdir /sys/fs/cgroup/mine",
        "mknod /tmp/mem c 1 1",
        "ls /proc/1/root/ /proc/1/cwd/",
        &connects,
        &kills,
    ] {
        let (out, code) = world.exec(id, &["sh", "-c", script]).await;
        assert_ne!(code, 0, "{script}: {out}");
    }
    let script = "cat /proc/[0-9]*/cmdline /proc/mounts /proc/self/cgroup /proc/keys /proc/interrupts /proc/net/tcp";
    let (visible, _) = world.exec(id, &["sh", "-c", script]).await;
    assert!(visible.contains("init"), "{visible}");
    for foreign in ["43219", &world.cgroup_prefix(), world.data.to_str().unwrap(), "0100007F:"] {
        assert!(!visible.contains(foreign), "{foreign} in {visible}");
    }
    let (open, _) = world.exec(id, &["ls", "/proc/self/fd"]).await;
    assert_eq!(open, "0\n1\n2\n3\n", "its own, and the directory that it lists");
    if cfg!(target_arch = "x86_64") {
        let (out, _) = world.exec(id, &[&["perl", "-e", PROBE_SYSCALLS][..], &BLOCKED_SYSCALLS].concat()).await;
        assert_eq!(out.matches(" refused\n").count(), BLOCKED_SYSCALLS.len() / 2, "{out}");
        let open = ["adjtimex", "159", "modify_ldt", "154", "name_to_handle_at", "303", "process_vm_readv", "310"];
        let (out, _) = world.exec(id, &[&["perl", "-e", PROBE_SYSCALLS][..], &open].concat()).await;
        assert_eq!(out.matches(" open\n").count(), 4, "{out}");
    }
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn host_devices_and_kernel_info_are_hidden() {
    let world = World::new();
    let launch = world.script_launch(1, "sleep 60");
    let planted = launch.rootfs.join("planted");
    assert!(Command::new("mknod").arg(&planted).args(["c", "1", "3"]).status().unwrap().success());
    let id = world.start(&launch).await;
    let (out, code) = world.exec(id, &["cat", "/planted"]).await;
    assert!(code != 0 && out.contains("Permission denied"), "{out}");
    let (out, _) = world.exec(id, &["ls", "/dev"]).await;
    let expected = "fd full mqueue null ptmx pts random shm stderr stdin stdout tty urandom zero";
    assert_eq!(out.split_whitespace().collect::<Vec<_>>().join(" "), expected);
    let script = "cd /proc; cat interrupts kcore keys latency_stats sched_debug timer_list timer_stats 2> /dev/null; \
                  for place in acpi asound scsi /sys/firmware /sys/devices/virtual/powercap; do ls $place 2> /dev/null; done";
    assert_eq!(world.exec(id, &["sh", "-c", script]).await.0, "");
    // vsock sockets bypass network namespaces, and `AF_ALG` crypto sockets can reach the image's files. Expect `EPERM`,
    // which shows that the sandbox blocks them even if the kernel supports them.
    let sockets = "for ([40, 1], [38, 5]) { socket(S, $_->[0], $_->[1], 0); print 0 + $!, ' ' }";
    assert_eq!(world.exec(id, &["perl", "-e", sockets]).await.0, "1 1 ");
    // System calls newer than the blocklist must fail with `ENOSYS`, even if this kernel has them (467 is
    // `open_tree_attr`).
    let calls = "for (467, 9999) { syscall($_, -1, 0, 0, 0, 0); print 0 + $!, ' ' }";
    assert_eq!(world.exec(id, &["perl", "-e", calls]).await.0, "38 38 ");
    // Sibling cgroups on the host must not be visible.
    let (out, _) = world.exec(id, &["ls", "-R", "/sys/fs/cgroup"]).await;
    assert!(out.contains("memory.") && !out.contains("smartnode"), "{out}");
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn granted_devices_and_capabilities_allow_nothing_more() {
    let world = World::new();
    let mut launch = world.script_launch(1, "sleep 60");
    launch.spec.options.devices = strings(&["/dev/zero:/dev/mine:r"]);
    launch.spec.options.cap_add = strings(&["SYS_ADMIN"]);
    launch.spec.options.no_new_privileges = true;
    let id = world.start(&launch).await;
    let script = "head -c 3 /dev/mine | wc -c; mount -t tmpfs none /tmp && grep NoNewPrivs /proc/self/status";
    let (out, _) = world.exec(id, &["sh", "-c", script]).await;
    assert_eq!(out, "3\nNoNewPrivs:\t1\n");
    for script in ["echo x > /dev/mine", "perl -e 'exit !chmod 0666, \"/dev/mine\"'", "echo 1 > /proc/sys/kernel/panic"]
    {
        let (out, code) = world.exec(id, &["sh", "-c", script]).await;
        assert_ne!(code, 0, "{script}: {out}");
    }
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn builder_profile_allows_only_mounts_and_two_namespaces() {
    use nix::libc;

    let world = World::new();
    let mut launch = world.script_launch(1, "sleep 60");
    launch.spec.options.builder = true;
    let id = world.start(&launch).await;
    let (out, code) = world.exec(id, &["mount", "-t", "tmpfs", "none", "/tmp"]).await;
    assert_eq!(code, 0, "{out}");
    let (unshare, denied) = (libc::SYS_unshare, libc::EPERM);
    for (call, argument, errno) in [
        (unshare, libc::CLONE_NEWNS | libc::CLONE_NEWUTS, 0),
        (unshare, libc::CLONE_NEWNS | libc::CLONE_NEWUSER, denied),
        (unshare, libc::CLONE_NEWNET, denied),
        (unshare, libc::CLONE_NEWPID, denied),
        (unshare, libc::CLONE_NEWIPC, denied),
        (unshare, libc::CLONE_NEWCGROUP, denied),
        (libc::SYS_clone, libc::CLONE_NEWUSER, denied),
        (libc::SYS_clone3, 0, libc::ENOSYS),
        (libc::SYS_setns, -1, denied),
        (libc::SYS_fsopen, 0, denied),
        (libc::SYS_move_mount, -1, denied),
    ] {
        let script = format!("print syscall({call}, {argument}, 0, 0, 0, 0) < 0 ? 0 + $! : 0");
        assert_eq!(world.exec(id, &["perl", "-e", &script]).await.0, errno.to_string(), "{script}");
    }
}

/// A launch whose image defines its own users.
fn launch_with_users(world: &World, number: u8, script: &str) -> Launch {
    let launch = world.script_launch(number, script);
    let etc = launch.rootfs.join("etc");
    std::fs::create_dir_all(&etc).unwrap();
    std::fs::write(etc.join("passwd"), "root:x:0:0::/root:/bin/sh\nweb:x:33:34::/srv/web:/bin/sh\n").unwrap();
    std::fs::write(etc.join("group"), "root:x:0:\nweb:x:34:\nlog:x:41:web\n").unwrap();
    launch
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn process_gets_image_user_options_and_std_streams() {
    let world = World::new();
    let mut launch = launch_with_users(&world, 1, "echo $(id -u) $(id -G) $HOME $(pwd) > /dev/stdout; sleep 60");
    launch.config = ImageConfig { user: "web".into(), workdir: "/srv/new".into(), ..ImageConfig::default() };
    launch.spec.resources.burst_memory_bytes = Some(64 << 20);
    launch.spec.options.shm_bytes = Some(8 << 20);
    launch.spec.options.ulimits = strings(&["nofile=100:200"]);
    launch.spec.options.hosts = strings(&["db:10.0.0.5"]);
    let settings = [("net.core.somaxconn", "77"), ("kernel.shmmax", "12345")];
    launch.spec.options.sysctls = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let id = world.start(&launch).await;
    world.expect_line(id, "33 34 41 /srv/web /srv/new").await;

    let script = "cat /dev/stdin; echo out > /dev/stdout; echo err > /dev/stderr; id -u";
    let mut stream = world.runtime.exec(id, &strings(&["sh", "-c", script])).await.unwrap();
    stream.stdin.write_all(b"abc\n").await.unwrap();
    drop(std::mem::replace(&mut stream.stdin, Box::new(tokio::io::sink())));
    let (mut out, mut err) = (String::new(), String::new());
    timeout(testing::deadline(), stream.stdout.read_to_string(&mut out)).await.unwrap().unwrap();
    timeout(testing::deadline(), stream.stderr.read_to_string(&mut err)).await.unwrap().unwrap();
    assert_eq!((out.as_str(), err.as_str()), ("abc\nout\n33\n", "err\n"));

    let script = "df -k /dev/shm; ulimit -n; ulimit -Hn; cat /etc/hosts /proc/sys/net/core/somaxconn \
                  /proc/sys/kernel/shmmax /proc/sys/net/ipv4/ip_unprivileged_port_start; \
                  cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes";
    let (found, _) = world.exec(id, &["sh", "-c", script]).await;
    for part in [" 8192 ", "\n100\n200\n", "127.0.1.1 machine-1\n10.0.0.5 db\n", "\n77\n12345\n0\n", "\n67108864\n"] {
        assert!(found.contains(part), "no {part:?} in {found}");
    }
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn read_only_machine_can_write_only_to_tmpfs() {
    let world = World::new();
    let mut launch = world.script_launch(1, "sleep 60");
    launch.spec.options.read_only = true;
    launch.spec.options.tmpfs = strings(&["/scratch:size=1m"]);
    launch.spec.options.cap_drop = strings(&["ALL"]);
    launch.spec.options.files = [("/run/secrets/key:ro,mode=400".to_owned(), "secret\n".to_owned())].into();
    launch.secrets = SecretFiles { files: vec![("/run/secrets/db".to_owned(), b"hunter2\n".to_vec())] };
    let id = world.start(&launch).await;
    let script = "cat /run/secrets/key && ls -ln /run/secrets/key && ! echo x > /run/secrets/key";
    let (out, code) = world.exec(id, &["sh", "-c", script]).await;
    assert!(code == 0 && out.starts_with("secret\n-r-------- 1 0 0 7 "), "{out}");
    let (out, code) = world.exec(id, &["sh", "-c", "cat /run/secrets/db && ! echo x > /run/secrets/db"]).await;
    assert!(code == 0 && out.starts_with("hunter2\n"), "{out}");
    let record = std::fs::read(world.machine_dir(id).join("launch")).unwrap();
    assert!(!record.windows(7).any(|bytes| bytes == b"hunter2"), "the disk has no secret");
    let (out, code) = world.exec(id, &["touch", "/mine"]).await;
    assert!(code != 0 && out.contains("Read-only"), "{out}");
    let (out, code) = world.exec(id, &["sh", "-c", "touch /scratch/mine && grep CapBnd /proc/self/status"]).await;
    assert_eq!((out.as_str(), code), ("CapBnd:\t0000000000000000\n", 0));
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn start_error_names_32_bit_binary_or_unknown_user() {
    let world = World::new();
    let mut launch = world.script_launch(1, "");
    let old = launch.rootfs.join("bin/old");
    std::fs::write(&old, [b"\x7fELF\x01\x01\x01".as_slice(), &[0; 11], &[3, 0], &[0; 64]].concat()).unwrap();
    std::fs::set_permissions(&old, std::fs::Permissions::from_mode(0o755)).unwrap();
    launch.spec.command = strings(&["old"]);
    let error = world.runtime.start(&launch).await.unwrap_err().to_string();
    assert!(error.contains("/bin/old is a 32-bit binary"), "{error}");
    let mut launch = launch_with_users(&world, 2, "sleep 60");
    launch.spec.options.user = "nobody-here".into();
    let error = world.runtime.start(&launch).await.unwrap_err().to_string();
    assert!(error.contains("user \"nobody-here\" not found in the machine's /etc/passwd"), "{error}");
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn process_can_be_pid_1_with_custom_stop_signal() {
    let world = World::new();
    let mut launch = world.script_launch(1, "trap 'exit 4' USR1; echo pid $$; while true; do sleep 0.02; done");
    launch.spec.options.init = Init::Program;
    launch.spec.options.stop_signal = "SIGUSR1".into();
    let id = world.start(&launch).await;
    world.expect_line(id, "pid 1").await;
    world.runtime.stop(id, Duration::from_secs(10)).await.unwrap();
    assert_eq!(world.expect_state(id, MachineState::Stopped).await.exit_code, Some(4));
    launch.spec.command = strings(&["/no/such/program"]);
    let error = world.runtime.start(&launch).await.unwrap_err().to_string();
    assert!(error.contains("executable /no/such/program not found in the image"), "{error}");
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn unhealthy_process_is_restarted_and_its_run_recorded() {
    let world = World::new();
    let mut launch = world.script_launch(1, "echo begun; touch /ok; sleep 4321");
    launch.spec.restart = Restart::Always;
    let test = strings(&["CMD", "ls", "/ok"]);
    launch.spec.options.health = HealthCheck { test, interval_ms: 1_000, retries: 1, ..HealthCheck::default() };
    let id = world.start(&launch).await;
    let ready = async |restarts| {
        let status = world.runtime.status(id).await.unwrap();
        status.details.ready == Some(true) && status.restarts == restarts
    };
    wait_until("it is healthy", async || ready(0).await).await;
    world.exec(id, &["perl", "-e", "unlink '/ok'"]).await;
    wait_until("the machine is healthy after a restart", async || ready(1).await).await;
    let past = world.runtime.past_runs(id).await;
    assert_eq!((past.len(), &past[0].last_lines[..]), (1, &["begun".to_owned()][..]));
    assert!(past[0].reason.contains("health check failed 1 times: ls: cannot access"), "{past:?}");
}
