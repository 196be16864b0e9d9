//! Measures the disk's latency as a database sees it, by overwriting and syncing one block. The kernel reports no
//! latency per cgroup, and a device's utilization says little about SSDs.
#![expect(clippy::disallowed_methods, reason = "measures the real disk")]

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::time::{Duration, Instant};

use super::policy::Latency;

const WRITES_PER_ROUND: usize = 5;
const WRITE_INTERVAL: Duration = Duration::from_millis(23);
/// A write is slow if it takes this many times as long as the fastest one so far, plus [`TOLERANCE`].
const SLOW_FACTOR: u32 = 3;
const TOLERANCE: Duration = Duration::from_micros(250);
/// The tolerance for [`Latency::MostSlow`]. Starting a limit takes clearer evidence than adjusting one.
const START_TOLERANCE: Duration = Duration::from_millis(1);
/// The assumed latency until a write is faster: that of a hard disk.
const INITIAL_LATENCY: Duration = Duration::from_millis(20);

/// Writes on its own thread, since a write can block for seconds.
pub(super) struct Probe {
    requests: Sender<()>,
    results: Receiver<Latency>,
    is_running: bool,
}

impl Probe {
    pub(super) fn start(data_dir: &Path) -> io::Result<Self> {
        let ((requests, rounds), (report, results)) = (channel(), channel());
        let data_dir = data_dir.to_owned();
        std::thread::Builder::new().spawn(move || {
            let (mut file, mut fastest) = (None, INITIAL_LATENCY);
            for () in rounds {
                // A full disk fails the round, and the next one retries.
                let open = || OpenOptions::new().write(true).custom_flags(libc::O_TMPFILE).open(&data_dir).ok();
                file = file.or_else(open);
                let _ =
                    report.send(file.as_ref().and_then(|file| measure(file, &mut fastest).ok()).unwrap_or_default());
            }
        })?;
        Ok(Probe { requests, results, is_running: false })
    }

    pub(super) fn start_round(&mut self) {
        self.is_running = self.is_running || self.requests.send(()).is_ok();
    }

    /// The result of the last round. A round that has not finished yet is slow.
    pub(super) fn latency(&mut self) -> Latency {
        let result = self.results.try_recv();
        self.is_running &= result == Err(TryRecvError::Empty);
        result.unwrap_or(if self.is_running { Latency::MostSlow } else { Latency::Normal })
    }
}

fn measure(file: &File, fastest: &mut Duration) -> io::Result<Latency> {
    let (mut slow, mut very_slow) = (0, 0);
    for _ in 0..WRITES_PER_ROUND {
        std::thread::sleep(WRITE_INTERVAL);
        let start = Instant::now();
        file.write_all_at(&[1; 4096], 0)?;
        file.sync_data()?;
        let latency = start.elapsed();
        *fastest = latency.min(*fastest);
        slow += usize::from(latency > *fastest * SLOW_FACTOR + TOLERANCE);
        very_slow += usize::from(latency > *fastest * SLOW_FACTOR + START_TOLERANCE);
    }
    Ok(match slow {
        0 => Latency::Normal,
        _ if very_slow > WRITES_PER_ROUND / 2 => Latency::MostSlow,
        _ => Latency::SomeSlow,
    })
}
