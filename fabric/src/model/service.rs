//! Services: replica counts, update policies and jobs.
//!
//! A service's machines are exactly those listed in its [`ServiceRecord`]; a label does not make a machine part of a
//! service.

mod eviction;
mod record;
mod schedule;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use rkyv::with::Skip;
use rkyv::{Archive, Deserialize, Serialize};

use super::check::rule::invalid;
use super::check::{Invalid, check_spec};
use super::{MachineOptions, MachineSpec, MachineSpecV1, PortKind, Restart, Vni};
use crate::extension::WithExtension;
use crate::reason;
use crate::records;

pub use eviction::*;
pub use record::*;
pub use schedule::{Schedule, ScheduleError};

/// Maximum machines per service.
pub const REPLICAS_MAX: u32 = 1_000;
/// Maximum scaling target in requests per second per machine.
const REQUESTS_PER_SECOND_MAX: u32 = 1_000_000;
const METRIC_NAME_BYTES_MAX: usize = 128;
const METRIC_PATH_BYTES_MAX: usize = 255;
/// Longest schedule, and longest name of a time zone, in bytes.
const SCHEDULE_BYTES_MAX: usize = 128;
const RETRIES_MAX: u32 = 100;
/// Upper limit for the durations in update and scaling policies: one day.
const POLICY_MS_MAX: u64 = 24 * 3_600_000;
/// Drain time for a machine without client connections. This is long enough for all nodes to reroute its ports and
/// domains.
const IDLE_DRAIN_MS: u64 = 2_000;
/// Like [`IDLE_DRAIN_MS`], for a machine in a network, whose clients may cache DNS records for five seconds.
const NETWORK_IDLE_DRAIN_MS: u64 = 6_000;
/// Longest run of a job: a year.
const RUN_MS_MAX: u64 = 366 * POLICY_MS_MAX;

/// The order in which a machine is replaced.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdateOrderV1 {
    /// The new machine is ready before the old one is stopped.
    StartFirst,
    /// The old machine is gone before the new one starts.
    StopFirst,
}
pub type UpdateOrder = UpdateOrderV1;

/// The action to take when new machines do not become ready during an update.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnFailureV1 {
    /// Roll back to the last version whose machines were all ready.
    #[default]
    RollBack,
    /// Pause the update until a user resumes it or rolls it back.
    Pause,
    /// The update continues with the next machines.
    Continue,
}
pub type OnFailure = OnFailureV1;

/// How the machines of a service are replaced during an update.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct UpdatePolicyV1 {
    /// Number of machines that are replaced at the same time.
    pub parallelism: u32,
    /// Replacement order; `None` derives it from the machine spec (see [`ServiceSpecV1::update_order`]).
    pub order: Option<UpdateOrder>,
    pub on_failure: OnFailure,
    /// How long a new machine must stay ready before the update continues.
    pub monitor_ms: u64,
    /// A new machine counts as failed if it is not ready within this time.
    pub ready_within_ms: u64,
    /// How long a replaced machine may finish its requests after ports and DNS names have switched to other machines.
    pub drain_ms: u64,
}
pub type UpdatePolicy = UpdatePolicyV1;

impl Default for UpdatePolicyV1 {
    fn default() -> Self {
        UpdatePolicyV1 {
            parallelism: 1,
            order: None,
            on_failure: OnFailure::default(),
            monitor_ms: 5_000,
            ready_within_ms: 300_000,
            // Longer than the five seconds for which clients may cache DNS records of machines.
            drain_ms: 10_000,
        }
    }
}

/// Autoscaling policy.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScalingV1 {
    /// Minimum replicas. With 0, the service scales to zero while the ingress receives no requests for it.
    pub min: u32,
    pub max: u32,
    /// Target average CPU usage, as a percentage of the guaranteed CPU.
    pub cpu_percent: u32,
    /// Target average ingress request rate per machine; `None` disables scaling by requests. With several targets, the
    /// autoscaler uses the highest resulting replica count.
    pub requests_per_second: Option<u32>,
    /// Cooldown after a change before scaling up again.
    pub grow_after_ms: u64,
    /// How long fewer machines must have been sufficient before scaling down.
    pub shrink_after_ms: u64,
}
pub type Scaling = ScalingV1;

impl ScalingV1 {
    /// Creates a policy that scales between `min` and `max` replicas, with the default cooldowns.
    pub fn between(min: u32, max: u32, cpu_percent: u32) -> Self {
        let requests_per_second = None;
        ScalingV1 { min, max, cpu_percent, requests_per_second, grow_after_ms: 30_000, shrink_after_ms: 300_000 }
    }
}

/// A metric that a workload exposes in Prometheus text format, such as a queue length.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct Metric {
    pub name: String,
    /// Maximum average value per machine, in thousandths.
    pub target_millis: u64,
    /// HTTP path to scrape.
    pub path: String,
    /// Port of the HTTP server; none means the port that the image exposes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
}

/// A service whose machine runs to completion.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct JobV1 {
    /// A cron expression (see [`Schedule`]); `None` runs once, immediately.
    pub schedule: Option<String>,
    /// The time zone of its schedule, such as `Europe/Berlin`; empty means UTC.
    pub time_zone: String,
    /// Allows a run to start while the previous one is still active.
    pub overlap: bool,
    /// How often a failed run is retried.
    pub retries: u32,
    /// Time limit for a run including retries, after which it is terminated.
    pub deadline_ms: Option<u64>,
}
pub type Job = JobV1;

/// Extension fields of service specs and records.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct ServiceOptions {
    /// Splits traffic between services that share a domain: this service receives the slice from the first percentage
    /// to the second. `None` means no split.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub share: Option<[u8; 2]>,
    /// A metric by which the service scales, in addition to CPU.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metric: Option<Metric>,
    /// The service's own addresses, one per subnet of each network. The ledger assigns them, so they are set in the
    /// service record and never in a spec.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub addresses: BTreeMap<Vni, Vec<IpAddr>>,
    /// During updates, a running new machine replaces an old one even if its health check fails.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ignores_health: bool,
    /// Checksum of the service-level settings last applied from a Compose file (the machine spec is not included). The
    /// `up` command only overwrites these settings when the checksum changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compose_sum: Option<u32>,
    /// The tenant whose token last changed the service, or `None` if an operator did. New machines are checked against
    /// that caller's limits. Set in the service record, never in a spec.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requested_by: Option<super::Name>,
    /// The ledger index at which the service's token was issued. Stored in the record, not the spec, so rollbacks do
    /// not restore it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_generation: Option<u64>,
    /// Whether a user has stopped the service. Set in the service record, never in a spec.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// The replacement that was admitted above the tenant's quota, until any member is deleted. Set in the service
    /// record, never in a spec.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub surge: Option<crate::ids::MachineId>,
    /// See `ServiceSpecV1::max_unavailable`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_unavailable: Option<u32>,
    /// Planned moves in progress. Set in the service record, never in a spec.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub evictions: Vec<ReplicaEviction>,
    /// The machines that the current rollout restarts in place, instead of replacing them. Set in the service record,
    /// never in a spec.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub restarting: BTreeSet<crate::ids::MachineId>,
    /// The routes (`HOST/PATH`) that any template had before feature level 6. They default to `source=loopback`. Set in
    /// the service record, never in a spec.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub loopback_routes: Vec<String>,
    /// Whether a push has moved the tag that the service follows. Set in the service record, never in a spec.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub release_pending: bool,
    /// The image that an update selects, instead of resolving the image name. Set only in a request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_digest: Option<crate::Digest>,
    /// Fields written by newer versions.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, serde_json::Value>,
}

/// The desired configuration of a service.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ServiceSpecV1 {
    /// The spec of each of its machines.
    #[rkyv(with = WithExtension)]
    pub machine: MachineSpec,
    /// Number of machines; the initial number when autoscaling.
    pub replicas: u32,
    /// One machine on every node, instead of a fixed number.
    pub every_node: bool,
    pub update: UpdatePolicy,
    /// Enables autoscaling.
    pub scaling: Option<Scaling>,
    /// Makes the service a job, whose machines run to completion.
    pub job: Option<Job>,
    /// Extension fields.
    #[rkyv(with = Skip)]
    pub options: ServiceOptions,
}
pub type ServiceSpec = ServiceSpecV1;

/// A changed spec for a service.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ServiceSpecUpdateV1 {
    /// The complete new spec, derived from the current one.
    #[rkyv(with = WithExtension)]
    pub spec: ServiceSpec,
    /// Whether to resolve the image name to a digest again, even if the name is unchanged.
    pub pull: bool,
}
pub type ServiceSpecUpdate = ServiceSpecUpdateV1;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum ServiceChangeV1 {
    Spec(Box<ServiceSpecUpdate>),
    /// Roll back to the template (spec version) with this number. `None` selects the previous one.
    RollBack(Option<u64>),
    /// Continue a paused update.
    Resume,
    /// Run the job once, now.
    Run,
    /// Revoke the service's token and issue a new one.
    RotateToken,
    /// Replace all machines in a rolling update.
    Restart {
        /// Whether the new machines get the current version of each secret.
        update_secrets: bool,
    },
    /// Stop all machines and keep them.
    Stop {
        /// Whether to kill the machines without a grace period.
        force: bool,
    },
    /// Start a stopped service.
    Start,
    /// Restart the machines in turn, each with its disk.
    RestartInPlace {
        /// Whether the machines get the current version of each secret.
        update_secrets: bool,
    },
}
pub type ServiceChange = ServiceChangeV1;

records!(MachineSpecV1 = (25, 1), ServiceSpecV1 = (26, 1));

crate::extensible!(MachineSpecV1, options: MachineOptions);

crate::extensible!(ServiceSpecV1, options: ServiceOptions);

impl ServiceSpecV1 {
    /// A service of one machine, with defaults for everything else.
    pub fn new(machine: MachineSpec) -> Self {
        ServiceSpecV1 {
            machine,
            replicas: 1,
            every_node: false,
            update: UpdatePolicy::default(),
            scaling: None,
            job: None,
            options: ServiceOptions::default(),
        }
    }

    /// The effective update order. The configured order is overridden with stop-first if the old and new machine cannot
    /// coexist:
    ///
    /// - The machine has a fixed address.
    /// - A single replica writes to a volume. It may be a database that cannot share its files.
    /// - Each replica has its own volume. The new machine must take over the old one's replica number to get that
    ///   volume.
    pub fn update_order(&self) -> UpdateOrder {
        self.update_order_with(true)
    }

    /// Like [`ServiceSpecV1::update_order`]. `shared_writes` is whether the cluster allows several machines to write to
    /// one volume.
    pub fn update_order_with(&self, shared_writes: bool) -> UpdateOrder {
        let options = &self.machine.options;
        let writes_volume = options.writes_to(None);
        let is_sole_writer = writes_volume && !(shared_writes && self.is_replicated());
        if is_sole_writer || options.has_per_replica_volumes() || self.has_fixed_addresses() {
            return UpdateOrder::StopFirst;
        }
        let default_order =
            if writes_volume || self.machine.exclusive { UpdateOrder::StopFirst } else { UpdateOrder::StartFirst };
        self.update.order.unwrap_or(default_order)
    }

    /// The disruption budget: how many replicas may be unavailable after a planned move has stopped one.
    pub fn max_unavailable(&self) -> u32 {
        self.options.max_unavailable.unwrap_or(1)
    }

    /// Whether the service can have several machines at once.
    fn is_replicated(&self) -> bool {
        self.every_node || self.replicas > 1 || self.scaling.is_some()
    }

    /// The effective autoscaling policy. The minimum is raised to one machine unless the service is only reached
    /// through the ingress, which can start it on demand. Validation checks this too, but a rollback may restore a spec
    /// with published ports.
    pub fn effective_scaling(&self) -> Option<Scaling> {
        let floor = u32::from(!self.is_ingress_only());
        self.scaling.map(|scaling| Scaling { min: scaling.min.max(floor), ..scaling })
    }

    /// Whether the service scales to zero when idle. Its domains stay reserved for the tenant.
    pub fn scales_to_zero(&self) -> bool {
        self.effective_scaling().is_some_and(|scaling| scaling.min == 0)
    }

    fn is_ingress_only(&self) -> bool {
        !self.machine.options.domains.is_empty() && self.machine.ports().next().is_none()
    }

    fn has_fixed_addresses(&self) -> bool {
        self.machine.networks.iter().any(|network| !network.addresses.is_empty())
    }

    /// Validates the spec and reports the first invalid field. This check must give the same result on every node, so
    /// parsing the job schedule is left to the API.
    pub fn check(&self) -> Result<(), Invalid> {
        self.check_with(true)
    }

    /// Like [`ServiceSpecV1::check`]. `shared_writes` is whether the cluster allows several machines to write to one
    /// volume.
    pub fn check_with(&self, shared_writes: bool) -> Result<(), Invalid> {
        check_spec(&self.machine)?;
        let is_replicated = self.is_replicated();
        if self.replicas > REPLICAS_MAX {
            return Err(invalid("replicas", self.replicas, reason!(AtMost, REPLICAS_MAX)));
        }
        if is_replicated && self.has_fixed_addresses() {
            return Err(invalid("networks", "an address", reason!(SharedFixedAddress)));
        }
        let writes = self.machine.options.writes_shared_volume();
        if is_replicated && writes && !shared_writes {
            return Err(invalid("volumes", "several machines", reason!(SingleWriter)));
        }
        if self.every_node && writes {
            let rule = reason!(EveryNodeWriter);
            return Err(invalid("volumes", "used on every node", rule));
        }
        if self.every_node && self.machine.pinned.is_some() {
            return Err(invalid("every_node", true, reason!(EveryNodePinned)));
        }
        self.update.check()?;
        if self.max_unavailable() > REPLICAS_MAX {
            return Err(invalid("max_unavailable", self.max_unavailable(), reason!(AtMost, REPLICAS_MAX)));
        }
        if let Some([from, to]) = self.options.share.filter(|[from, to]| from > to || *to > 100) {
            return Err(invalid("share", format!("{from} to {to}"), reason!(ShareRange)));
        }
        if let Some(scaling) = &self.scaling {
            scaling.check()?;
            if scaling.min == 0 && !self.is_ingress_only() {
                let rule = reason!(ScaleToZero);
                return Err(invalid("scaling", format!("0..{}", scaling.max), rule));
            }
        }
        if let Some(metric) = &self.options.metric {
            metric.check()?;
        }
        let Some(job) = &self.job else { return Ok(()) };
        if is_replicated || self.replicas == 0 {
            return Err(invalid("job", "several machines", reason!(SingleJobReplica)));
        }
        if self.machine.restart != Restart::Never {
            return Err(invalid("restart", format!("{:?}", self.machine.restart), reason!(JobRestartPolicy)));
        }
        job.check()
    }
}

impl UpdatePolicyV1 {
    /// How long a machine keeps running after its traffic is rerouted: the drain time, or less if no client is
    /// connected.
    pub fn drain_ms_for(&self, machine: &MachineSpec, in_use: Option<bool>) -> u64 {
        // UDP clients do not show up as connections, so a machine with UDP ports always gets the full drain time.
        if in_use != Some(false) || machine.ports().any(|(kind, _)| kind == PortKind::Udp) {
            return self.drain_ms;
        }
        self.drain_ms.min(if machine.networks.is_empty() { IDLE_DRAIN_MS } else { NETWORK_IDLE_DRAIN_MS })
    }

    fn check(&self) -> Result<(), Invalid> {
        if !(1..=REPLICAS_MAX).contains(&self.parallelism) {
            return Err(invalid("parallelism", self.parallelism, format!("1 to {REPLICAS_MAX}")));
        }
        let times =
            [("monitor_ms", self.monitor_ms), ("ready_within_ms", self.ready_within_ms), ("drain_ms", self.drain_ms)];
        match times.into_iter().find(|(_, time)| *time > POLICY_MS_MAX) {
            Some((field, time)) => Err(invalid(field, time, reason!(AtMostOneDay))),
            None => Ok(()),
        }
    }
}

impl ScalingV1 {
    fn check(&self) -> Result<(), Invalid> {
        if self.max == 0 || self.min > self.max || self.max > REPLICAS_MAX {
            let rule = reason!(ScalingRange, REPLICAS_MAX);
            return Err(invalid("scaling", format!("{}..{}", self.min, self.max), rule));
        }
        if !(1..=10_000).contains(&self.cpu_percent) {
            return Err(invalid("cpu_percent", self.cpu_percent, reason!(CpuPercentRange)));
        }
        if let Some(requests) =
            self.requests_per_second.filter(|requests| !(1..=REQUESTS_PER_SECOND_MAX).contains(requests))
        {
            return Err(invalid("requests_per_second", requests, format!("1 to {REQUESTS_PER_SECOND_MAX}")));
        }
        if self.grow_after_ms > POLICY_MS_MAX || self.shrink_after_ms > POLICY_MS_MAX {
            let longest = self.grow_after_ms.max(self.shrink_after_ms);
            return Err(invalid("scaling", format!("{longest} ms"), reason!(ScalingDelayRange)));
        }
        Ok(())
    }
}

impl Metric {
    fn check(&self) -> Result<(), Invalid> {
        let Metric { name, target_millis, path, port } = self;
        let is_name_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | ':');
        let valid_start = name.starts_with(|c: char| is_name_char(c) && !c.is_ascii_digit());
        if !valid_start || !name.chars().all(is_name_char) || name.len() > METRIC_NAME_BYTES_MAX {
            let rule = reason!(MetricNameSyntax, METRIC_NAME_BYTES_MAX);
            return Err(invalid("metric.name", format!("{name:?}"), rule));
        }
        if *target_millis == 0 {
            return Err(invalid("metric.target", 0, reason!(Positive)));
        }
        if !path.starts_with('/') || !path.bytes().all(|b| b.is_ascii_graphic()) || path.len() > METRIC_PATH_BYTES_MAX {
            let rule = reason!(MetricPathSyntax, METRIC_PATH_BYTES_MAX);
            return Err(invalid("metric.path", format!("{path:?}"), rule));
        }
        match port {
            Some(0) => Err(invalid("metric.port", 0, "1 to 65535")),
            _ => Ok(()),
        }
    }
}

impl JobV1 {
    fn check(&self) -> Result<(), Invalid> {
        let schedule = self.schedule.as_deref().unwrap_or_default();
        for (field, text) in [("schedule", schedule), ("time_zone", self.time_zone.as_str())] {
            if text.len() > SCHEDULE_BYTES_MAX || text.chars().any(char::is_control) {
                let rule = reason!(PrintableBytes, SCHEDULE_BYTES_MAX);
                return Err(invalid(field, format!("{text:?}"), rule));
            }
        }
        if self.retries > RETRIES_MAX {
            return Err(invalid("retries", self.retries, reason!(AtMost, RETRIES_MAX)));
        }
        match self.deadline_ms {
            Some(deadline) if !(1_000..=RUN_MS_MAX).contains(&deadline) => {
                Err(invalid("deadline_ms", deadline, reason!(DeadlineRange)))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::extension::{decode, encode};
    use crate::model::{Attachment, OnLoss};

    fn spec() -> ServiceSpec {
        ServiceSpec::new(MachineSpec::new("shell".parse().unwrap()))
    }

    #[test]
    fn machine_extension_fields_round_trip_in_a_service() {
        let mut extended = spec();
        extended.machine.options.on_loss = OnLoss::Wait;
        extended.machine.options.unknown.insert("colour".into(), "red".into());
        assert_eq!(decode::<ServiceSpec>(&encode(&extended)), Ok(extended.clone()));
        extended.options.unknown.insert("weight".into(), 7.into());
        assert_eq!(decode::<ServiceSpec>(&encode(&extended)), Ok(extended));
    }

    #[test]
    fn machines_that_cannot_coexist_use_stop_first() {
        let mut alone = spec();
        assert_eq!(alone.update_order(), UpdateOrder::StartFirst);
        alone.machine.exclusive = true;
        assert_eq!(alone.update_order(), UpdateOrder::StopFirst);
        alone.update.order = Some(UpdateOrder::StartFirst);
        assert_eq!(alone.update_order(), UpdateOrder::StartFirst, "as it is asked for");
        let mut addressed = spec();
        let addresses = vec!["10.0.0.7".parse().unwrap()];
        addressed.machine.networks = vec![Attachment { network: "lan".parse().unwrap(), addresses }];
        assert_eq!(addressed.update_order(), UpdateOrder::StopFirst);
        assert_eq!(addressed.check(), Ok(()));
        addressed.replicas = 2;
        assert_eq!(addressed.check().unwrap_err().field, "networks");
        let mut writes = spec();
        writes.machine.options.volumes = vec!["data:/data".into()];
        writes.update.order = Some(UpdateOrder::StartFirst);
        assert_eq!(
            (writes.update_order(), writes.check()),
            (UpdateOrder::StopFirst, Ok(())),
            "the new one could not start"
        );
        writes.replicas = 2;
        assert_eq!(
            (writes.update_order(), writes.check()),
            (UpdateOrder::StartFirst, Ok(())),
            "they share it in any case"
        );
        assert_eq!(writes.check_with(false).unwrap_err().field, "volumes");
        assert_eq!(writes.update_order_with(false), UpdateOrder::StopFirst, "a rollback can produce such a spec");
        writes.update.order = None;
        assert_eq!(writes.update_order(), UpdateOrder::StopFirst);
        writes.every_node = true;
        assert_eq!(writes.check().unwrap_err().field, "volumes");
        writes.machine.options.volumes = vec!["data-#:/data".into()];
        writes.update.order = Some(UpdateOrder::StartFirst);
        assert_eq!(
            (writes.update_order(), writes.check()),
            (UpdateOrder::StopFirst, Ok(())),
            "each has one of its own"
        );
    }

    #[test]
    fn validation_errors_name_the_field() {
        fn validate(change: fn(&mut ServiceSpec)) -> Result<(), &'static str> {
            let mut spec = spec();
            change(&mut spec);
            spec.check().map_err(|invalid| invalid.field)
        }
        assert_eq!(validate(|_| ()), Ok(()));
        assert_eq!(validate(|spec| spec.replicas = REPLICAS_MAX + 1), Err("replicas"));
        assert_eq!(validate(|spec| spec.update.parallelism = 0), Err("parallelism"));
        assert_eq!(validate(|spec| spec.update.drain_ms = u64::MAX), Err("drain_ms"));
        assert_eq!(validate(|spec| spec.options.share = Some([90, 101])), Err("share"));
        assert_eq!(validate(|spec| spec.scaling = Some(Scaling::between(3, 2, 60))), Err("scaling"));
        assert_eq!(validate(|spec| spec.scaling = Some(Scaling::between(1, 2, 0))), Err("cpu_percent"));
        assert_eq!(validate(|spec| spec.scaling = Some(Scaling::between(0, 2, 60))), Err("scaling"));
        let with_ingress = |spec: &mut ServiceSpec| {
            spec.machine.options.domains = vec!["shop.example.org".into()];
            spec.scaling = Some(Scaling::between(0, 2, 60));
        };
        assert_eq!(validate(with_ingress), Ok(()), "the ingress starts its machines");
        let zero_target = Scaling { requests_per_second: Some(0), ..Scaling::between(1, 2, 60) };
        assert_eq!(
            ServiceSpec { scaling: Some(zero_target), ..spec() }.check().unwrap_err().field,
            "requests_per_second"
        );
        assert_eq!(validate(|spec| spec.job = Some(Job::default())), Err("restart"));
        assert_eq!(validate(|spec| (spec.job, spec.replicas) = (Some(Job::default()), 2)), Err("job"));
        let long = |spec: &mut ServiceSpec| {
            spec.machine.restart = Restart::Never;
            spec.job = Some(Job { schedule: Some("*".repeat(200)), ..Job::default() });
        };
        assert_eq!(validate(long), Err("schedule"));
    }

    #[test]
    fn scaling_metric_is_validated() {
        let validate = |name: &str, target_millis, path: &str, port| {
            let metric = Metric { name: name.into(), target_millis, path: path.into(), port };
            let options = ServiceOptions { metric: Some(metric), ..ServiceOptions::default() };
            ServiceSpec { options, ..spec() }.check().map_err(|invalid| invalid.field)
        };
        assert_eq!(validate("app:queue_length", 1, "/metrics?all", Some(9_090)), Ok(()));
        for name in ["", "queue length", "9lives", "queue{", "q".repeat(129).as_str()] {
            assert_eq!(validate(name, 1, "/metrics", None), Err("metric.name"), "{name}");
        }
        assert_eq!(validate("queue", 0, "/metrics", None), Err("metric.target"));
        assert_eq!(validate("queue", 1, "metrics", None), Err("metric.path"));
        assert_eq!(validate("queue", 1, "/a\r\nb: c", None), Err("metric.path"));
        assert_eq!(validate("queue", 1, "/metrics", Some(0)), Err("metric.port"));
    }
}
