//! Host file systems, limited links and fast writers, for the tests and benchmarks of large volumes.
#![expect(clippy::disallowed_methods, reason = "works on the files and clocks of real hosts")]

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use serde_json::Value;

use crate::cluster::Cluster;
use crate::machines::pid;
use crate::poll;
use crate::tenants::words;

/// The speed of the link of a [`FastWriter`].
pub const LINK_BYTES_PER_SEC: u64 = 2_500_000;
/// A link that needs a second for one write call.
pub const SLOW_LINK_BYTES_PER_SEC: u64 = 400_000;
/// Frequent queries would slow the syncs that they observe.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The wall clock in Unix milliseconds.
pub fn unix_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

impl Cluster {
    /// Mounts a new `ext4` or `xfs` file system on a host's data directory. The cluster's teardown unmounts it.
    pub fn mount_data_disk(&self, at: usize, kind: &str, mebibytes: u32) {
        let script = r#"truncate --size "$3"M "$1"; mkfs.$4 -q "$1"; mount -o loop "$1" "$2"; chmod 700 "$2""#;
        let mut command = Command::new("sh");
        command.args(["-ec", script, "sh"]).arg(self.path(&format!("disk-{at}"))).arg(&self.lab.host(at).data_dir);
        let status = command.arg(mebibytes.to_string()).arg(kind).status().expect("sh runs");
        assert!(status.success(), "failed to mount {kind}; scripts/setup packages installs mkfs.{kind}");
    }

    /// The used space on the file system of a host's data directory.
    pub fn disk_used_bytes(&self, at: usize) -> u64 {
        let disk = nix::sys::statvfs::statvfs(&self.lab.host(at).data_dir).expect("the data directory exists");
        (disk.blocks() - disk.blocks_free()) * disk.fragment_size()
    }

    /// The bytes that all hosts have sent so far, including Ethernet headers.
    pub fn total_sent_bytes(&self) -> u64 {
        let sent_by = |at: usize| -> Option<u64> {
            let devices = self.run_on(at, "cat", &["/proc/net/dev"]).stdout;
            let counters = devices.lines().find_map(|line| line.trim().strip_prefix("eth0:"))?;
            counters.split_whitespace().nth(8)?.parse().ok()
        };
        (0..self.lab.hosts().len()).map(|at| sent_by(at).expect("the host has eth0")).sum()
    }

    /// The host's path to the root directory of a running machine. The host can change its files, but not create any.
    pub fn machine_root(&self, at: usize, name: &str) -> PathBuf {
        let (pid, _) = poll::until(&format!("{name} has a process"), || pid(&self.inspect(at, name)?));
        PathBuf::from(format!("/proc/{pid}/root"))
    }

    fn describe_volume(&self, at: usize, volume: &str) -> Option<Value> {
        self.get(at, &format!("/v1/tenants/{}/volumes/{volume}", self.tenant()))
    }

    /// The directory of a volume on `host`, according to host `at`.
    pub fn volume_dir(&self, at: usize, volume: &str, host: usize) -> PathBuf {
        let (view, _) = poll::until("the volume is readable", || self.describe_volume(at, volume));
        self.lab.host(host).data_dir.join("volumes").join(view["id"].as_str().expect("a volume has an id"))
    }

    /// The time of the oldest copy. `None` unless all requested copies are complete.
    pub fn oldest_copy_ms(&self, at: usize, volume: &str) -> Option<u64> {
        let view = self.describe_volume(at, volume)?;
        let complete = view["copies"].as_array()?.iter().filter(|copy| copy["complete"] == true);
        let times: Vec<u64> = complete.filter_map(|copy| copy["as_of_ms"].as_u64()).collect();
        let wanted = view["copies_wanted"].as_u64()?;
        times.iter().copied().min().filter(|_| times.len() as u64 >= wanted)
    }

    /// Waits until every copy has a checkpoint from after `after_ms`, and returns the oldest one's time.
    pub fn wait_copies_after(&self, at: usize, volume: &str, after_ms: u64, limit: Duration) -> u64 {
        let check = || self.oldest_copy_ms(at, volume).filter(|as_of_ms| *as_of_ms > after_ms);
        let message = || format!("all copies are newer than {after_ms}: {:?}", self.describe_volume(at, volume));
        poll::until_every(POLL_INTERVAL, limit, check, message).0
    }

    /// Waits until every copy has all earlier writes. A sync that is already running may miss some, so this takes two.
    pub fn wait_copies_current(&self, at: usize, volume: &str, limit: Duration) {
        let first_ms = self.wait_copies_after(at, volume, unix_ms(), limit);
        self.wait_copies_after(at, volume, first_ms, limit);
    }
}

/// A machine that rewrites a file with random data at ten times the speed of its node's link.
#[derive(Debug)]
pub struct FastWriter {
    /// Has one byte per finished step.
    steps: PathBuf,
    /// The link carries one step per second.
    step_bytes: u64,
    started: Instant,
}

/// Ten steps per second, which rewrite a file of `steps` steps.
struct Load {
    steps: u32,
    step_bytes: u64,
    /// Write calls per step.
    calls: u64,
}

impl FastWriter {
    /// The name of the machine and of its volume.
    pub const NAME: &str = "busy";

    /// Starts the writer on host `on`, once its volume has a copy. The file has `steps` times 2.5 MB, at most 400 MB.
    /// `flags` are for `volume create`. The cluster needs an image with `sh`, `dd` and `sleep`.
    ///
    /// The link becomes slow at the same instant, so the copy's age depends on how quickly the node notices both.
    pub fn start(cluster: &Cluster, on: usize, steps: u32, flags: &str) -> Self {
        Self::prepare(cluster, on, Load { steps, step_bytes: LINK_BYTES_PER_SEC, calls: 10 }, flags);
        Self::release(cluster, LINK_BYTES_PER_SEC)
    }

    /// Like [`FastWriter::start`], at [`SLOW_LINK_BYTES_PER_SEC`].
    pub fn start_on_slow_link(cluster: &Cluster, on: usize, steps: u32, flags: &str) -> Self {
        Self::prepare(cluster, on, Load { steps, step_bytes: SLOW_LINK_BYTES_PER_SEC, calls: 1 }, flags);
        Self::release(cluster, SLOW_LINK_BYTES_PER_SEC)
    }

    /// Like [`FastWriter::start`], but one sync crosses the slow link first.
    pub fn start_on_known_link(cluster: &Cluster, on: usize, steps: u32, flags: &str) -> Self {
        Self::prepare(cluster, on, Load { steps, step_bytes: LINK_BYTES_PER_SEC, calls: 10 }, flags);
        let script = "dd if=/dev/urandom of=/data/file bs=1M count=6 conv=fsync";
        cluster.exec(0, Self::NAME, &["/bin/sh", "-c", script]).ok();
        cluster.wait_copies_current(0, Self::NAME, fabric::testing::deadline());
        Self::release(cluster, LINK_BYTES_PER_SEC)
    }

    fn prepare(cluster: &Cluster, on: usize, Load { steps, step_bytes, calls }: Load, flags: &str) {
        let (name, block_bytes) = (Self::NAME, step_bytes / calls);
        cluster.run_ok(&format!("volume create {name} --size 512MiB --copies 1 --every 1s {flags}"));
        let script = format!(
            "trap exit TERM; : > /steps; until [ -e /data/go ]; do sleep 0.1; done; step=0
            while :; do
                sleep 0.1 &
                dd if=/dev/urandom of=/data/file bs={block_bytes} count={calls} seek=$((step % {steps} * {calls})) \
                    conv=notrunc status=none && echo >> /steps
                step=$((step + 1))
                wait
            done"
        );
        // With little memory, the kernel would slow the writer.
        let placement = format!("--node n{} --memory 1GiB --volume {name}:/data", on + 1);
        cluster.create_machine(0, name, &words(&placement), &script);
        cluster.wait_copies_current(0, name, fabric::testing::deadline());
        let shaping = format!("qdisc add dev eth0 root tbf rate {step_bytes}bps burst 64kb latency 50ms");
        cluster.run_on(on, "tc", &words(&shaping)).ok();
    }

    fn release(cluster: &Cluster, step_bytes: u64) -> Self {
        let steps = cluster.machine_root(0, Self::NAME).join("steps");
        cluster.exec(0, Self::NAME, &["/bin/sh", "-c", ": > /data/go"]).ok();
        FastWriter { steps, step_bytes, started: Instant::now() }
    }

    /// The writer's average rate so far.
    pub fn bytes_per_sec(&self) -> f64 {
        let steps = std::fs::metadata(&self.steps).expect("the writer still runs").len();
        (steps * self.step_bytes) as f64 / self.started.elapsed().as_secs_f64()
    }

    /// Watches the copy until the writer has run for `duration`, and returns its greatest age.
    pub fn greatest_copy_age(&self, cluster: &Cluster, duration: Duration) -> Duration {
        let (mut synced_ms, mut greatest_ms) = (unix_ms(), 0_u64);
        let observe = || {
            let now_ms = unix_ms();
            // A copy that is not reported keeps ageing.
            synced_ms = cluster.oldest_copy_ms(0, Self::NAME).unwrap_or(synced_ms);
            greatest_ms = greatest_ms.max(now_ms.saturating_sub(synced_ms));
            (self.started.elapsed() >= duration).then_some(())
        };
        poll::until_every(POLL_INTERVAL, 2 * duration, observe, || "the observation ends".to_owned());
        Duration::from_millis(greatest_ms)
    }
}
