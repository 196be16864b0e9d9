//! Limits of the node itself. Each component's limits are in its own package.

use std::time::Duration;

/// Concurrent moves during automatic balancing.
pub const BALANCE_MOVES_MAX: usize = 4;
/// How often the free space on the host's disk is checked.
pub const DISK_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before machines' disk usage is measured again, when the disk is full but no machine uses much of it. Measuring
/// is expensive because it reads every directory of the writable layers.
pub const DISK_MEASURE_DELAY: Duration = Duration::from_secs(30);
/// How often an empty output frame is sent for a silent command, so that the node notices a disconnected client.
pub const EXEC_HEARTBEAT: Duration = Duration::from_secs(5);
/// Maximum number of trusted proxy addresses or subnets.
pub const PROXIES_MAX: usize = 64;
/// Maximum concurrent connections of one `machine forward` command.
pub const FORWARDS_MAX: usize = 256;
/// Minimum interval between scrapes of a machine's autoscaling metric. The service controller polls every five seconds.
pub const METRICS_INTERVAL: Duration = Duration::from_secs(4);
/// Timeout for a metric scrape. It is below [`METRICS_INTERVAL`], so a machine has one scrape at a time.
pub const METRICS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a scraped value is used while later scrapes fail.
pub const METRICS_TTL: Duration = Duration::from_secs(16);
/// Maximum size of a machine's response to a metric scrape, in bytes.
pub const METRICS_BYTES_MAX: usize = 1 << 20;
/// Maximum line length in a metric scrape, in bytes.
pub const METRICS_LINE_BYTES_MAX: usize = 64 << 10;
