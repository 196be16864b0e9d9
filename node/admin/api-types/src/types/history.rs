//! Resource usage history.

use serde::{Deserialize, Serialize};

use super::NodeList;

/// Resource usage of machines: one average per step, oldest first, or null where no data exists.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct History {
    /// When the first step began, Unix milliseconds.
    pub from_ms: u64,
    /// Step length: 10 seconds for a range of up to an hour, 5 minutes for up to a day, and otherwise one hour.
    pub step_ms: u64,
    /// CPU usage in thousandths of a core.
    pub cpu_millis: Vec<Option<u64>>,
    /// Memory in use.
    pub memory_bytes: Vec<Option<u64>>,
    /// Disk reads and writes.
    pub disk_bytes_per_second: Vec<Option<u64>>,
    /// Network traffic in both directions.
    pub network_bytes_per_second: Vec<Option<u64>>,
    /// Ingress requests.
    pub requests_per_second: Vec<Option<f64>>,
    /// Whether data is missing because some nodes did not respond.
    #[serde(serialize_with = "crate::freshness::serialize_partial")]
    pub partial: bool,
    /// Names of the nodes that did not respond, if the caller may see them.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub unreachable: NodeList,
}
