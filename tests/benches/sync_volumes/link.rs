//! A link with a short round trip. `SlowLink` forwards frames in batches, which alone adds most of a millisecond.

use std::io::IoSlice;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use netvirt::tap::Tap;
use smartnode_tests::Cluster;
use smartnode_tests::report::Summary;
use smartnode_tests::routers::shell;
use tokio::sync::oneshot;

const CALIBRATION_ROUNDS: usize = 3;
const FRAME_BYTES_MAX: usize = 2_048;

struct Frame {
    due: Instant,
    bytes: Vec<u8>,
}

/// Delays the frames between a host and the switch. Dropping it disconnects the host.
pub(super) struct DelayedLink {
    /// The delay in each direction.
    delay_us: Arc<AtomicU64>,
    _stop: oneshot::Sender<()>,
}

impl DelayedLink {
    /// Inserts a link without delay in front of host `at`.
    pub(super) fn insert(cluster: &Cluster, at: usize) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let [near, far] = cluster.in_network(None, || {
            let _runtime = runtime.enter();
            ["near", "far"].map(Tap::open_plain)
        });
        let (near, far) = (Arc::new(near?), Arc::new(far?));
        let (delay_us, (stop, stopped)) = (Arc::new(AtomicU64::new(0)), oneshot::channel::<()>());
        let link = DelayedLink { delay_us: delay_us.clone(), _stop: stop };
        std::thread::spawn(move || {
            raise_priority();
            runtime.block_on(async {
                tokio::select! {
                    _ = stopped => {}
                    () = forward(&near, far.clone(), &delay_us) => {}
                    () = forward(&far, near.clone(), &delay_us) => {}
                }
            });
        });
        let ip = format!("ip -n {} link", cluster.lab.switch_namespace());
        shell(&format!(
            "{ip} add delayed up type bridge
            {ip} set near master delayed txqueuelen 10000 up
            {ip} set far master br0 txqueuelen 10000 up
            {ip} set v{} master delayed",
            at + 1
        ));
        Ok(link)
    }

    /// Adjusts the delay until the round trip between two hosts is close to `target_ms`, and returns that round trip.
    pub(super) fn calibrate(&self, cluster: &Cluster, from: usize, to: usize, target_ms: f64) -> Result<f64> {
        for _ in 0..CALIBRATION_ROUNDS {
            let missing_us = (target_ms - round_trip_ms(cluster, from, to)?) * 1e3;
            let delay_us = self.delay_us.load(Ordering::Relaxed) as f64 + missing_us / 2.0;
            self.delay_us.store(delay_us.max(0.0) as u64, Ordering::Relaxed);
        }
        round_trip_ms(cluster, from, to)
    }
}

/// The median of 100 pings.
pub(super) fn round_trip_ms(cluster: &Cluster, from: usize, to: usize) -> Result<f64> {
    let address = cluster.lab.host(to).address.to_string();
    let output = cluster.run_on(from, "ping", &["-n", "-c", "100", "-i", "0.01", &address]);
    let parse = |line: &str| line.split_once("time=")?.1.split(' ').next()?.parse::<f64>().ok();
    let times: Vec<f64> = output.stdout.lines().filter_map(parse).collect();
    ensure!(!times.is_empty(), "failed to ping {address}: {output:?}");
    Ok(Summary::of(&times).median)
}

/// A real link does not stall when its hosts are busy. Without the privilege, this one is only less accurate.
fn raise_priority() {
    let _ = Command::new("renice").args(["-n", "-20", "-p", &nix::unistd::gettid().to_string()]).output();
}

fn sleep_until(due: Instant) {
    std::thread::sleep(due.saturating_duration_since(Instant::now()));
}

async fn forward(from: &Tap, to: Arc<Tap>, delay_us: &AtomicU64) {
    let (queue, frames) = mpsc::channel::<Frame>();
    // Tokio's timers are only accurate to a millisecond.
    std::thread::spawn(move || {
        raise_priority();
        for frame in frames {
            sleep_until(frame.due);
            // This fails only while the namespace is being removed.
            let _ = to.write(&[IoSlice::new(&frame.bytes)]);
        }
    });
    let mut buffer = [0; FRAME_BYTES_MAX];
    while let Ok(length) = from.read(&mut buffer).await {
        let due = Instant::now() + Duration::from_micros(delay_us.load(Ordering::Relaxed));
        if queue.send(Frame { due, bytes: buffer[..length].to_vec() }).is_err() {
            break;
        }
    }
}
