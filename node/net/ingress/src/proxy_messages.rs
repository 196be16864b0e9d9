//! Messages between the two halves of the ingress, in the daemon and in the proxy process.

use fabric::model::{Name, Subnet};
use fabric::{MachineId, records};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_agent::ResponseCountsV1;

use crate::rates::RatesV1;

/// The inputs of the routing table. Only a proxy of the same binary receives them.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TableInputs {
    /// An encoded `IngressView`.
    pub view: Vec<u8>,
    pub trusted: Vec<Subnet>,
    pub settings: ProxySettings,
    pub status: RouteStatus,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ProxySettings {
    /// The domain that serves requests for unknown hosts.
    pub default_host: Option<String>,
    pub client_idle_timeout_ms: Option<u64>,
}

/// The inputs that change independently of the routes.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RouteStatus {
    pub feature_level: u32,
    /// Sorted.
    pub ready: Vec<MachineId>,
    /// The ports that the images of local machines expose.
    pub exposed_ports: Vec<(MachineId, u16)>,
    /// Restricted tenants, sorted, with the top-level tenant that pays for their traffic.
    pub payers: Vec<(Name, Name)>,
    /// `None` while the HTTPS port is closed.
    pub https_port: Option<u16>,
}

/// The request rates of one proxy process. After an upgrade, the draining process reports too.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProxyRatesV1 {
    pub pid: u32,
    pub rates: RatesV1,
}

/// Billable requests since the last report, by tenant and host.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProxyUsageV1(pub Vec<((Name, String), u64)>);

/// The responses of each machine since the last report.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProxyResponsesV1(pub Vec<(MachineId, ResponseCountsV1)>);

records!(ProxyRatesV1 = (753, 1), ProxyUsageV1 = (754, 1), ProxyResponsesV1 = (1433, 1));
