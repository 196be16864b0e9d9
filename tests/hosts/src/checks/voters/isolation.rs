//! The limits of a restricted tenant on the kernel that it shares with another tenant's machine.

use super::{TOOLS, ensure_tools};
use crate::cluster::Cluster;
use crate::host::Host;
use crate::network::EXTERNAL_V4;
use crate::shell::{Output, quote};

const CRASH: &str = r#"kill "SEGV", $$; sleep 9"#;
/// Prints the error number of io_setup.
const SET_UP_ASYNC_IO: &str = r#"$id = "\0" x 8; syscall(206, 65536, $id); print 0 + $!"#;
const ENOSYS: &str = "38";
const COUNT_TERMINALS: &str = r#"$n++ while open($t[$n], "+<", "/dev/ptmx"); print $n"#;
/// Sends datagrams to 20,000 unused addresses of its own network, and to as many ports of the address `$router`.
const SEND_DATAGRAMS: &str = r#"socket(S, 2, 2, 0); open(R, "/proc/net/route");
    ($net) = map { /^eth0\s+\w{4}(\w{4})\s+0{8}/ ? hex $1 : () } <R>;
    for $n (300 .. 20300) {
        send(S, "x", 64, pack("S n v n x8", 2, 9, $net, $n));
        send(S, "x", 64, pack("S n C4 x8", 2, $n, split(/\./, $router)));
    }"#;

fn run_perl(host: &Host, tenant: &str, program: &str) -> Output {
    host.try_run(&format!("sn --tenant {tenant} machine exec limits -- /usr/bin/perl -e {}", quote(program)))
}

fn assert_no_core_dump_handler(host: &Host) {
    host.run("sysctl --write 'kernel.core_pattern=|/usr/bin/touch /run/handled'");
    run_perl(host, "greedy", CRASH);
    host.run("test ! -e /run/handled");
    run_perl(host, "default", CRASH);
    host.until("a crash in an unrestricted machine runs the handler", "test -e /run/handled");
    host.run("sysctl --write kernel.core_pattern=core");
}

fn assert_kernel_tables_are_limited(host: &Host) {
    assert_eq!(run_perl(host, "greedy", SET_UP_ASYNC_IO).checked(SET_UP_ASYNC_IO), ENOSYS);
    assert_eq!(run_perl(host, "greedy", COUNT_TERMINALS).checked(COUNT_TERMINALS), "64");
    run_perl(host, "greedy", &format!("$router = '{EXTERNAL_V4}'; {SEND_DATAGRAMS}")).checked(SEND_DATAGRAMS);
    let log = host.run("dmesg");
    let overflow = log.lines().find(|line| line.contains("table overflow") || line.contains("table full"));
    assert_eq!(overflow, None, "a restricted machine filled a kernel table");
}

fn assert_memory_is_limited(host: &Host) {
    host.run(
        "sn --tenant greedy machine create hog --image tools --node n2 --memory 8MiB \
            -- /usr/bin/perl -e 'push @all, q(x) x 1e6 while 1'",
    );
    host.until("hog is OOM-killed", "sn events | grep 'hog crashed.*out of memory'");
    let limit = |file: &str| {
        let text = host.run(&format!("cat /sys/fs/cgroup/smartnode-*/{file}"));
        text.parse::<u64>().unwrap_or_else(|_| panic!("{file} is {text:?}: expected a limit"))
    };
    assert!(limit("pids.max") > 0);
    assert!(limit("tenant-greedy/memory.max") < limit("memory.max"), "the tenant can take another one's memory");
}

pub(crate) fn tenant_isolation(cluster: &Cluster) {
    ensure_tools(cluster);
    let host = &cluster.hosts[1];
    host.run(&format!("sn tenant create greedy; sn --tenant greedy image from-host tools {TOOLS}"));
    for tenant in ["greedy", "default"] {
        host.run(&format!(
            "sn --tenant {tenant} machine create limits --image tools --node n2 --memory 96MiB --wait \
                -- /bin/sleep infinity"
        ));
    }
    let pid = host.json("machine inspect limits")["status"]["pid"].as_u64().expect("a running machine");
    assert_no_core_dump_handler(host);
    assert_kernel_tables_are_limited(host);
    assert_memory_is_limited(host);
    assert_eq!(host.json("machine inspect limits")["status"]["pid"], pid, "the other tenant's machine was killed");
    host.run("sn --tenant greedy machine delete hog limits --wait; sn machine delete limits --wait");
}
