//! Returns freed memory to the kernel. By itself, glibc only shrinks a heap from its end, so a daemon would keep the
//! peak of its startup, of every snapshot and of every large request.

use std::time::Duration;

use smartnode_cluster::{Cluster, sleep_or_shutdown};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Trimming locks the heap, so it waits until the memory has grown by this fraction.
const GROWTH_DIVISOR: u64 = 16;
/// Memory that was freed without new growth is returned after this many checks.
const CHECKS_PER_TRIM: u64 = 60;
/// Growth is often temporary, so another trim follows after this many checks.
const CHECKS_AFTER_GROWTH: u64 = 3;

pub(super) async fn trim_periodically(cluster: Cluster) {
    let (mut trimmed_pages, mut checks_left) = (0, CHECKS_PER_TRIM);
    while sleep_or_shutdown(&cluster, CHECK_INTERVAL).await {
        checks_left -= 1;
        let has_grown = anonymous_pages() > trimmed_pages + trimmed_pages / GROWTH_DIVISOR;
        if has_grown || checks_left == 0 {
            trim();
            trimmed_pages = anonymous_pages();
            checks_left = if has_grown { CHECKS_AFTER_GROWTH } else { CHECKS_PER_TRIM };
        }
    }
}

fn anonymous_pages() -> u64 {
    let text = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let field = |at: usize| text.split(' ').nth(at).and_then(|word| word.parse::<u64>().ok()).unwrap_or(0);
    let (resident, file_backed) = (field(1), field(2));
    resident.saturating_sub(file_backed)
}

#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "no safe wrapper exists")]
pub(super) fn trim() {
    // SAFETY: `malloc_trim` is thread-safe and has no preconditions.
    unsafe { nix::libc::malloc_trim(0) };
}

#[cfg(not(target_env = "gnu"))]
pub(super) fn trim() {}
