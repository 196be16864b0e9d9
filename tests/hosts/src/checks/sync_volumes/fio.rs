//! Verifying fio on a synchronous volume, while the hosts of the primary and the copy run out of memory.

use std::time::{Duration, Instant};

use super::sleep_until;
use super::{
    HANGS, IO_ERRORS, Random, assert_server_is_protected, check_and_delete, find_server, inspect, is_in_sync,
    until_in_sync, volume_directory,
};
use crate::cluster::{Cluster, WITNESS};
use crate::host::Host;
use crate::shell::{quote, until};

/// Repeats two jobs until `/tmp/stop` exists. The pattern has the pass and the offset, so stale and misplaced blocks
/// fail. The buffered file exceeds the available memory, and fio drops its cache before it verifies.
const JOBS: &str = r#"cd /data; echo started
    repeat() {
        name=$1 pass=0; shift
        while [ ! -e /tmp/stop ]; do
            pass=$((pass + 1))
            /usr/bin/fio --name=$name --filename=$name --ioengine=psync --rw=randwrite --end_fsync=1 "$@" \
                --verify=pattern --verify_pattern=0x$(printf %08x $pass)%o --verify_fatal=1 --verify_state_save=0 \
                --randseed=$pass --clocksource=clock_gettime --disk_util=0 > /dev/null || { echo FAILED $name; return; }
            echo verified $name $pass
        done
        echo finished $name
    }
    repeat buffered --size=128M --bs=64k --fsync=1024 &
    repeat direct --size=4M --bs=4k --direct=1 --fsync=16 &
    wait; exec /bin/sleep 1d"#;
const JOB_NAMES: [&str; 2] = ["buffered", "direct"];
/// Keeps the available memory below 96 MiB for a minute, and then allocates until the OOM killer ends it.
const MEMORY_HOG: &str = r#"sub grow { vec($blocks[@blocks], (4 << 20) - 1, 8) = 1 }
    sub available_kib { open my $file, "<", "/proc/meminfo" or die; /^MemAvailable:\s+(\d+)/ and return $1 for <$file> }
    for (1 .. 60) { grow() while available_kib() > 96 << 10; sleep 1 }
    grow() while 1;"#;
const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// The sum of the counters in `/proc/vmstat` whose names match a regular expression.
fn vmstat(host: &Host, names: &str) -> u64 {
    let counters = host.run(&format!("grep -E '^({names}) ' /proc/vmstat | cut -d ' ' -f 2"));
    counters.lines().map(|count| count.parse::<u64>().unwrap()).sum()
}

fn start_memory_pressure(host: &Host) {
    host.run(&format!(
        "echo {} > hog.pl; test $(sysctl -n kernel.hung_task_timeout_secs) -gt 0
        systemd-run --collect --unit hog -p OOMScoreAdjust=1000 -p Restart=always -p RestartSec=2 \
            -p StartLimitIntervalSec=0 perl /root/hog.pl",
        quote(MEMORY_HOG)
    ));
}

/// Returns the log of fio's machine, and fails at the first error.
fn checked_log(cluster: &Cluster) -> String {
    cluster.assert_consoles_lack(&[HANGS, IO_ERRORS].concat());
    let log = cluster.hosts[0].until("the log of fio is available", "sn machine logs fio 2>&1");
    assert!(!log.contains("FAILED"), "fio failed:\n{log}");
    assert!(log.lines().filter(|line| line.trim() == "started").count() <= 1, "the machine restarted:\n{log}");
    log
}

/// Polls for the configured time. Kills the block server at seeded times, if the kernel can resume its requests.
fn watch(cluster: &Cluster, directory: &str) {
    let (host, settings) = (&cluster.hosts[0], cluster.settings);
    let (started, duration, mut random) =
        (Instant::now(), Duration::from_secs(settings.fio_seconds), Random(settings.seed));
    let mut kill_delay = || Duration::from_millis(settings.kill_seconds * (500 + random.below(1000)));
    // Even a short run has one kill.
    let mut next_kill = if cluster.resumes_fuse_requests() { kill_delay().min(duration / 2) } else { Duration::MAX };
    let (mut kills, mut polls, mut polls_in_sync) = (0_u32, 0_u32, 0_u32);
    while started.elapsed() < duration {
        sleep_until(Instant::now() + next_kill.min(duration).saturating_sub(started.elapsed()).min(POLL_INTERVAL));
        polls += 1;
        polls_in_sync += u32::from(is_in_sync(&inspect(host, "fio")));
        if started.elapsed() >= next_kill {
            let find = find_server(directory);
            let killed = host.run(&format!("{find}; kill -KILL $server; echo $server"));
            host.until("a new block server runs", &format!("{find}; test $server != {killed}"));
            kills += 1;
            next_kill = started.elapsed() + kill_delay();
        }
        let passes = checked_log(cluster).matches("verified").count();
        let seconds = started.elapsed().as_secs();
        println!("    {seconds} s: {passes} passes, {kills} kills, copy in sync at {polls_in_sync}/{polls} polls");
    }
    assert!(polls_in_sync > 0, "the copy was never in sync under memory pressure");
}

pub(crate) fn fio_under_memory_pressure(cluster: &Cluster) {
    let (host, voters) = (&cluster.hosts[0], &cluster.hosts[..WITNESS]);
    cluster.ensure_image("fio", "/bin/{sh,sleep} /usr/bin/fio");
    host.run(&format!(
        "sn volume create fio --size 256MiB --copies 1 --replication sync
        sn machine create fio --image fio --node n1 --network none -v fio:/data --wait -- /bin/sh -c {}",
        quote(JOBS)
    ));
    assert_eq!(until_in_sync(cluster, &["fio"]), 0);
    // Otherwise, a host that stalls under the pressure would freeze or kill the machine.
    let inspect_machine = || host.json("machine inspect fio");
    let machine = until("the lease is waived", inspect_machine, |it| it["lease_waived"] == true);
    let directory = volume_directory(host, "fio");
    assert_server_is_protected(host, &directory);

    let reclaim = |voter: &Host| vmstat(voter, "pgscan_kswapd|pgscan_direct");
    let scanned_before: Vec<u64> = voters.iter().map(reclaim).collect();
    voters.iter().for_each(start_memory_pressure);
    for (voter, before) in voters.iter().zip(scanned_before) {
        until("the kernel reclaims memory", || reclaim(voter), |scanned| *scanned > before);
    }
    watch(cluster, &directory);
    for voter in voters {
        voter.run("systemctl stop hog");
        let (stalls, oom_kills) = (vmstat(voter, "allocstall_.*"), vmstat(voter, "oom_kill"));
        println!("    {stalls} allocations waited for reclaim; {oom_kills} OOM kills");
    }

    host.until("fio is asked to stop", "sn machine exec fio -- /bin/sh -c ': > /tmp/stop'");
    let is_finished = |log: &String| JOB_NAMES.iter().all(|name| log.contains(&format!("finished {name}")));
    let log = until("fio has finished", || checked_log(cluster), is_finished);
    for name in JOB_NAMES {
        let passes = log.matches(&format!("verified {name}")).count();
        println!("    {name}: {passes} verified passes");
        assert!(passes > 0);
    }
    assert_eq!(inspect_machine()["status"]["pid"], machine["status"]["pid"], "the machine restarted");
    assert_server_is_protected(host, &directory);
    check_and_delete(cluster, "fio", &["fio"]);
    cluster.assert_consoles_lack(&[HANGS, IO_ERRORS].concat());
}
