//! The cluster and the data set of one volume size.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use smartnode_lab::external_client::ExternalClient;
use smartnode_tests::machines::IMAGE;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, poll, smartnode};

use crate::disks::NodeDisk;
use crate::nodes::{until, until_image_everywhere};

/// The leader. It is cordoned and never killed, so that no failover includes an election.
pub(super) const OBSERVER: usize = 0;
/// Has the primary between measurements.
pub(super) const EXT4_NODE: usize = 1;
pub(super) const XFS_NODE: usize = 2;
/// Maximum time for a step that transfers the whole data set.
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1_200);
pub(super) const MIB: f64 = (1 << 20) as f64;
const FILES: u64 = 4;
const PAGE_BYTES: u64 = 8 << 10;
const PORT: u16 = 8080;

/// Fills a buffer with incompressible bytes (SplitMix64), several times faster than `/dev/urandom`.
fn fill_random(state: &mut u64, buffer: &mut [u8]) {
    for word in buffer.as_chunks_mut::<8>().0 {
        *word = next_random(state).to_le_bytes();
    }
}

fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (*state ^ (*state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

pub(super) fn drop_caches() -> Result<()> {
    nix::unistd::sync();
    fs::write("/proc/sys/vm/drop_caches", "3").context("failed to drop the page cache")
}

/// Counters of the whole cluster, in MiB. A daemon's death resets its share of `read`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Traffic {
    /// Read from disks by the daemons.
    pub(super) read: f64,
    pub(super) sent: f64,
}

/// Three nodes, and the machine `counter` on the 1 TiB volume `data`, which has one copy.
pub(super) struct VolumeLab {
    pub(super) cluster: Cluster,
    pub(super) mebibytes: u64,
    random: u64,
    /// Dropped after the cluster.
    _disks: [NodeDisk; 2],
}

impl VolumeLab {
    pub(super) fn create(mebibytes: u64) -> Result<Self> {
        let disks = [NodeDisk::create()?, NodeDisk::create_xfs()?];
        let mut cluster = Cluster::with_hosts(3, "blarge");
        cluster.lab.host_mut(EXT4_NODE).data_dir = disks[0].data_dir();
        cluster.lab.host_mut(XFS_NODE).data_dir = disks[1].data_dir();
        cluster.form();
        let mut lab = VolumeLab { cluster, mebibytes, random: 0, _disks: disks };
        let binary = smartnode().display().to_string();
        lab.cluster.cli(OBSERVER, &["image", "from-host", IMAGE, &binary, "/bin/sh", "/bin/dd", "/bin/sleep"]).ok();
        until_image_everywhere(&lab.cluster);
        lab.run("node cordon n1");
        lab.run("node cordon n3");
        // A cordon would not keep a replacement copy off the observer, and its transfer would count as the resync's.
        lab.run("node update n2 --label use=data");
        lab.run("node update n3 --label use=data");
        lab.run("volume create data --size 1TiB --every 1s --max-loss any --constraint labels.use==data");
        let script = format!(
            "for n in 0 1 2 3; do : >> /data/$n; done; exec '{binary}' counter-server --port {PORT} --file /data/count"
        );
        let publish = format!("{PORT}:{PORT}");
        lab.cluster.create_machine(OBSERVER, "counter", &["--volume", "data:/data", "--publish", &publish], &script);
        drop(lab.start_client()?);
        lab.fill()?;
        lab.run("node uncordon n3");
        lab.run("volume copies data 1");
        lab.wait_synced();
        Ok(lab)
    }

    /// Runs a command that must succeed.
    pub(super) fn run(&self, line: &str) -> CommandOutput {
        let line = format!("--timeout {}s {line}", TRANSFER_TIMEOUT.as_secs());
        self.cluster.cli(OBSERVER, &words(&line)).ok()
    }

    pub(super) fn wait_synced(&self) {
        self.cluster.wait_copies_current(OBSERVER, "data", TRANSFER_TIMEOUT);
    }

    /// The host's path to the mounted volume.
    pub(super) fn data_path(&self) -> PathBuf {
        self.cluster.machine_root(OBSERVER, "counter").join("data")
    }

    fn open_files(&self) -> Result<Vec<File>> {
        let directory = self.data_path();
        let open = |number: u64| File::options().write(true).open(directory.join(number.to_string()));
        (0..FILES).map(|number| open(number).context("failed to open a file in the volume")).collect()
    }

    fn fill(&mut self) -> Result<()> {
        let mut buffer = vec![0; (1 << 20) / FILES as usize];
        for file in self.open_files()? {
            for part in 0..self.mebibytes {
                fill_random(&mut self.random, &mut buffer);
                file.write_all_at(&buffer, part * buffer.len() as u64)?;
            }
            file.sync_all()?;
        }
        Ok(())
    }

    /// Rewrites one random page in every hundred.
    pub(super) fn change_one_percent(&mut self) -> Result<()> {
        let (pages, mut page) = ((self.mebibytes << 20) / FILES / PAGE_BYTES, [0; PAGE_BYTES as usize]);
        for file in self.open_files()? {
            for hundred in 0..pages / 100 {
                fill_random(&mut self.random, &mut page);
                file.write_all_at(&page, (hundred * 100 + next_random(&mut self.random) % 100) * PAGE_BYTES)?;
            }
            file.sync_all()?;
        }
        Ok(())
    }

    /// Starts a client whose requests each write to the volume, and waits for its first response.
    pub(super) fn start_client(&self) -> Result<ExternalClient> {
        let address = SocketAddr::new(self.cluster.lab.host(OBSERVER).address, PORT);
        let client = ExternalClient::start(&self.cluster.lab.switch_namespace(), vec![address])
            .context("failed to start the external client")?;
        until("the machine responds", || client.last_response());
        Ok(client)
    }

    /// Runs a command. Returns its duration and the client's longest wait, in milliseconds.
    pub(super) fn time_with_client(&self, line: &str) -> Result<(f64, f64)> {
        let client = self.start_client()?;
        let started = Instant::now();
        self.run(line);
        let finished = Instant::now();
        until("the machine responds", || client.first_response_after(finished));
        let (last, first) = client.longest_gap(started).context("no response recorded before the command")?;
        Ok(((finished - started).as_secs_f64() * 1e3, (first.received_at - last.received_at).as_secs_f64() * 1e3))
    }

    pub(super) fn traffic(&self) -> Result<Traffic> {
        let mut read_bytes = 0.0;
        for pid in (0..self.cluster.lab.hosts().len()).filter_map(|at| self.cluster.lab.daemon_pid(at)) {
            let counters = fs::read_to_string(format!("/proc/{pid}/io"))?;
            let value = counters.lines().find_map(|line| line.strip_prefix("read_bytes: "));
            read_bytes += value.context("incomplete /proc/PID/io")?.parse::<f64>()?;
        }
        Ok(Traffic { read: read_bytes / MIB, sent: self.cluster.total_sent_bytes() as f64 / MIB })
    }

    pub(super) fn traffic_since(&self, before: Traffic) -> Result<Traffic> {
        let now = self.traffic()?;
        Ok(Traffic { read: now.read - before.read, sent: now.sent - before.sent })
    }

    /// Frees the disk space of all retained data.
    pub(super) fn delete_retained(&self) {
        poll::within("the retained data is deleted", TRANSFER_TIMEOUT, || {
            let list = self.cluster.get(OBSERVER, "/v1/kept-volumes")?;
            let Some(retained) = list["items"].as_array()?.first() else { return Some(()) };
            self.cluster.cli(OBSERVER, &["volume", "retained", "delete", retained["id"].as_str()?, "--yes"]);
            None
        });
    }
}
