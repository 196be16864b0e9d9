//! Logs of the software under test on standard error, with simulated time and host.

use smartnode_sim::ambient;
use tracing::Level;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

struct WorldTime;

impl FormatTime for WorldTime {
    fn format_time(&self, out: &mut Writer<'_>) -> std::fmt::Result {
        match ambient::current_step() {
            Some((now_us, host)) => write!(out, "{:>9} h{host}", now_us / 1000),
            None => write!(out, "{:>9} --", ""),
        }
    }
}

/// Starts logging at this level.
pub(crate) fn start(level: Level) {
    ambient::allow_wall_clock();
    tracing_subscriber::fmt().with_max_level(level).with_timer(WorldTime).with_writer(std::io::stderr).init();
}
