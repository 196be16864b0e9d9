//! A writer at ten times the link's speed, on a host with cgroup v2.

use crate::fixtures::{ensure_second_node, until_running, until_synced};
use crate::host::Host;
use crate::shell::until;

const LINK_BYTES_PER_SEC: u64 = 400_000;
const MAX_LOSS_MS: u64 = 30_000;
const DURATION_MS: u64 = 2 * MAX_LOSS_MS;
/// Rewrites a file that the link carries in 100 s, with up to ten steps of 400 kB per second. It counts them in `/steps`.
const WRITER: &str = r#"$| = 1; open R, "<", "/dev/urandom"; read R, $data, 500_000;
    open F, ">", "/data/file" or die; open S, ">", "/steps" or die;
    sleep 1 until -e "/data/go";
    for ($n = 0; ; $n++) {
        sysseek F, $n % 100 * 400_000, 0; syswrite F, $data, 400_000, $n % 99_991; syswrite S, "x";
        select undef, undef, undef, 0.1;
    }"#;

/// By the host's clock, which may be slower than real time.
fn now_ms(host: &Host) -> u64 {
    host.run("date +%s%3N").parse().unwrap()
}

pub(super) fn copy_stays_within_the_maximum_loss(host: &Host) {
    host.use_clock(host.slow_clock());
    ensure_second_node(host);
    assert_eq!(host.run("stat --file-system --format=%T /sys/fs/cgroup"), "cgroup2fs");
    // The second node is a worker, which stores no copies, so the writer runs there.
    host.defer("sn node uncordon n1; sn machine delete fast --wait; sn volume delete fast");
    host.run(&format!(
        "sn image from-host perl /usr/bin/perl; sn volume create fast --size 128MiB --copies 1 --every 1s --max-loss 30s
        sn node cordon n1
        sn machine create fast --image perl --network none --memory 256MiB -v fast:/data --wait \
            -- /usr/bin/perl -e '{WRITER}'
        sn node uncordon n1"
    ));
    until_running(host, "fast", "n2");
    assert_eq!(until_synced(host, "fast"), "n1");
    host.defer("tc -n n2 qdisc delete dev eth0 root");
    host.run(&format!(
        r#"tc -n n2 qdisc replace dev eth0 root tbf rate {LINK_BYTES_PER_SEC}bps burst 64kb latency 50ms
        sn machine exec fast -- /usr/bin/perl -e 'open F, ">", "/data/go" or die'"#
    ));

    let started_ms = now_ms(host);
    let (mut synced_ms, mut greatest_age_ms, mut was_throttled) = (started_ms, 0, false);
    let observe = || {
        let (volume, now_ms) = (host.json("volume inspect fast"), now_ms(host));
        // Until this poll, the copy was as old as the previous one reported.
        greatest_age_ms = greatest_age_ms.max(now_ms - synced_ms);
        synced_ms = volume["copies"][0]["as_of_ms"].as_u64().unwrap_or(synced_ms).clamp(synced_ms, now_ms);
        was_throttled |= !volume["write_limit"].is_null();
        now_ms - started_ms
    };
    let elapsed_ms = until("the writer has run for twice the maximum loss", observe, |ms| *ms >= DURATION_MS);
    let steps: u64 = host.run(r#"sn machine exec fast -- /usr/bin/perl -e 'print -s "/steps"'"#).parse().unwrap();
    let rate = steps * 400_000 * 1_000 / elapsed_ms;
    println!("    greatest age {greatest_age_ms} ms; the writer reached {rate} B/s");
    assert!(was_throttled, "the writer was never throttled");
    assert!(greatest_age_ms <= MAX_LOSS_MS);
    assert!(rate > LINK_BYTES_PER_SEC / 4);
}
