//! Services and jobs.

mod policy;

use std::collections::BTreeMap;
use std::net::IpAddr;

use fabric::NodeId;
use fabric::model::{self, Name, Schedule, ScheduleError};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Number, Value};

use super::machine::spec_from_model;
use super::update::{apply_merge_patch, changed_fields};
use super::{
    CreateMachine, Desired, Health, MachineSpec, MachineState, NodeName, Restart, ServiceAddresses, parse_name,
};
use crate::failure::Failure;
use crate::json::deserialize_value;

pub use policy::*;

/// A metric that machines expose in Prometheus text format, such as a queue length.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Metric {
    /// Metric name. Samples with different labels are summed.
    pub name: String,
    /// Target value per machine. The service scales up when the average exceeds it.
    #[cfg_attr(feature = "openapi", schema(value_type = f64))]
    pub target: Number,
    /// HTTP path of the metrics endpoint.
    #[serde(default = "metrics_path")]
    pub path: String,
    /// Port of the metrics endpoint. Defaults to the port that the image exposes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
}

fn metrics_path() -> String {
    "/metrics".to_owned()
}

const TARGET_MAX: f64 = 1e12;

/// Converts thousandths to a number.
pub fn from_thousandths(thousandths: u64) -> Number {
    match (thousandths % 1_000, Number::from_f64(thousandths as f64 / 1_000.0)) {
        (1.., Some(number)) => number,
        _ => (thousandths / 1_000).into(),
    }
}

/// Autoscaling settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Scaling {
    /// Minimum machine count. With 0, the service scales to zero while it receives no ingress requests. In that case
    /// the machine must set `domains` and must not set `publish`.
    pub min: u32,
    /// Maximum machine count.
    pub max: u32,
    /// Target average CPU usage, as a percentage of the guarantee.
    pub cpu_percent: u32,
    /// Target average ingress requests per second per machine. Ignored if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<u32>,
    /// A custom metric to scale by.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metric: Option<Metric>,
    /// Cooldown before scaling up again.
    #[serde(default = "grow_after_ms")]
    pub grow_after_ms: u64,
    /// How long the load must stay low before the service scales down.
    #[serde(default = "shrink_after_ms")]
    pub shrink_after_ms: u64,
}

fn grow_after_ms() -> u64 {
    model::Scaling::between(1, 1, 1).grow_after_ms
}
fn shrink_after_ms() -> u64 {
    model::Scaling::between(1, 1, 1).shrink_after_ms
}

/// A slice of a domain's ingress requests, as a range within 0 to 100 percent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Share {
    /// Start of the range.
    pub from: u8,
    /// End of the range. If equal to `from`, the share is empty.
    pub to: u8,
}

/// A service whose machine runs to completion.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Job {
    /// Cron schedule: `MINUTE HOUR DAY MONTH WEEKDAY`, `@daily` or similar. If absent, the job runs once, immediately.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// The time zone of its schedule, as in `Europe/Berlin`; empty means UTC.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub time_zone: String,
    /// Start a run even if the previous one is still running.
    pub overlap: bool,
    /// Number of retries for a failed run.
    pub retries: u32,
    /// Time limit of a run, including retries.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deadline_ms: Option<u64>,
}

/// The specification of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ServiceSpec {
    /// The machine template.
    pub machine: MachineSpec,
    /// Desired machine count. With `scaling`, the initial count.
    #[serde(default = "one")]
    pub replicas: u32,
    /// Run one machine on every node instead of `replicas` machines.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub every_node: bool,
    /// Rolling update policy.
    #[serde(default)]
    pub update: UpdatePolicy,
    /// Autoscaling settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scaling: Option<Scaling>,
    /// Makes the service a job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<Job>,
    /// The service's share of requests for domains that other services also use. Unrestricted if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share: Option<Share>,
    /// Checksum of the compose file's settings for this service, excluding the machine template. Set by `smartnode up`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compose_sum: Option<u32>,
}

fn one() -> u32 {
    1
}

impl ServiceSpec {
    /// Creates a spec with one replica and default settings.
    pub fn new(machine: MachineSpec) -> Self {
        ServiceSpec {
            machine,
            replicas: 1,
            every_node: false,
            update: UpdatePolicy::default(),
            scaling: None,
            job: None,
            share: None,
            compose_sum: None,
        }
    }

    /// Validates the spec and converts it to the model type. `pinned` is the resolved `machine.node`.
    pub fn into_model(self, name: &Name, pinned: Option<NodeId>) -> Result<model::ServiceSpec, Failure> {
        let mut machine = self.machine;
        if self.job.is_some() {
            machine.restart = Restart::Never;
        }
        let request = CreateMachine { name: name.to_string(), spec: machine, desired: Desired::Running };
        if let Some(text) = self.job.as_ref().and_then(|job| job.schedule.as_ref()) {
            let invalid = |error: ScheduleError| Failure::malformed("schedule", text, error.to_string());
            text.parse::<Schedule>().map_err(invalid)?;
        }
        let metric = self.scaling.as_ref().and_then(|scaling| scaling.metric.clone());
        let spec = model::ServiceSpec {
            machine: request.into_model(pinned)?.spec,
            replicas: self.replicas,
            every_node: self.every_node,
            update: self.update.into(),
            scaling: self.scaling.map(Into::into),
            job: self.job.map(Into::into),
            options: model::ServiceOptions {
                share: self.share.map(|Share { from, to }| [from, to]),
                metric: metric.map(Metric::into_model).transpose()?,
                ignores_health: self.update.ignore_health,
                max_unavailable: self.update.max_unavailable,
                compose_sum: self.compose_sum,
                ..Default::default()
            },
        };
        spec.check()?;
        Ok(spec)
    }

    /// Converts from the model type. `pinned` is the name of the node in `machine.pinned`.
    pub fn from_model(spec: model::ServiceSpec, pinned: Option<String>) -> Self {
        let metric = spec.options.metric.map(Into::into);
        ServiceSpec {
            machine: spec_from_model(spec.machine, pinned),
            replicas: spec.replicas,
            every_node: spec.every_node,
            update: UpdatePolicy {
                ignore_health: spec.options.ignores_health,
                max_unavailable: spec.options.max_unavailable,
                ..spec.update.into()
            },
            scaling: spec.scaling.map(|scaling| Scaling { metric, ..scaling.into() }),
            job: spec.job.map(Into::into),
            share: spec.options.share.map(|[from, to]| Share { from, to }),
            compose_sum: spec.options.compose_sum,
        }
    }
}

/// A request to create a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateService {
    /// Service name, unique within the tenant. Machines are named NAME-1, NAME-2 and so on.
    pub name: String,
    /// The specification.
    pub spec: ServiceSpec,
}

impl CreateService {
    /// Validates the request and converts it to the model type.
    pub fn into_model(self, pinned: Option<NodeId>) -> Result<(Name, model::ServiceSpec), Failure> {
        let name = parse_name("name", &self.name)?;
        let spec = self.spec.into_model(&name, pinned)?;
        Ok((name, spec))
    }
}

/// A service update. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct UpdateService {
    /// A JSON merge patch (RFC 7386) for the spec: null resets a field to its default, an object such as `machine` or
    /// `machine.env` changes only the listed entries (null removes one), and a list replaces the whole list.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub spec: BTreeMap<String, Value>,
    /// Resolve the image name again, even if it is unchanged.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pull: bool,
    /// Use this image, even if its name now refers to another. It must be the named image or one in the service's
    /// `history`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_digest: Option<String>,
}

impl UpdateService {
    /// Returns `spec` with the patch applied. Fails on unknown fields and wrong types.
    pub fn applied_to(&self, spec: &ServiceSpec) -> serde_json::Result<ServiceSpec> {
        let mut merged = serde_json::to_value(spec)?;
        apply_merge_patch(&mut merged, &Value::Object(self.spec.clone().into_iter().collect()));
        let mut spec: ServiceSpec = deserialize_value(merged)?;
        // Another spelling of the same route is not a change.
        spec.machine.domains = spec.machine.domains.into_iter().map(super::machine::normalize_domain).collect();
        Ok(spec)
    }
}

/// The spec fields that a service update changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ServiceChanges {
    /// Fields that apply immediately, without replacing machines.
    pub at_once: Vec<String>,
    /// Fields of `machine` that apply by replacing machines according to `update`.
    pub by_replacement: Vec<String>,
}

impl ServiceChanges {
    /// The differences between two specs.
    pub fn between(old: &ServiceSpec, new: &ServiceSpec) -> Self {
        let fields = |spec: &ServiceSpec| match serde_json::to_value(spec) {
            Ok(Value::Object(mut fields)) => {
                // The checksum is only bookkeeping, so do not report it as a change.
                fields.remove("compose_sum");
                (fields.remove("machine"), fields)
            }
            _ => (None, Map::new()),
        };
        let ((old_machine, old), (new_machine, new)) = (fields(old), fields(new));
        let object = |machine: Option<Value>| match machine {
            Some(Value::Object(fields)) => fields,
            _ => Map::new(),
        };
        ServiceChanges {
            at_once: changed_fields(&old, &new),
            by_replacement: changed_fields(&object(old_machine), &object(new_machine)),
        }
    }
}

/// A request to roll a service back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RollBackService {
    /// Template number from the service's `history`. Defaults to the latest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<u64>,
}

/// The state of a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum RolloutState {
    /// New machines are replacing old ones.
    Running,
    /// All machines match the spec.
    Done,
    /// New machines did not become ready. The rollout waits for user action.
    Paused,
    /// New machines did not become ready and are being reverted to the last healthy template.
    RollingBack,
    /// All machines are back on the last healthy template.
    RolledBack,
}

/// A rolling update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Rollout {
    /// Current state.
    pub state: RolloutState,
    /// When this state was entered.
    pub since_ms: u64,
    /// Why it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// Formats a service's progress towards `wanted` machines of its current `template`, such as `web: 1/3 replaced`.
/// `blocker` is the reason why machines cannot be created, if any.
pub fn describe_progress(
    name: &str,
    template: u64,
    wanted: u32,
    machines: &[ServiceMachine],
    blocker: Option<&str>,
) -> String {
    let active = || machines.iter().filter(|machine| !machine.leaving);
    let new = || active().filter(|machine| machine.template == template);
    let (count, goal) = if machines.iter().any(|machine| machine.template != template) {
        let retired = (wanted as usize).saturating_sub(active().count() - new().count());
        (retired.min(new().filter(|machine| machine.state == MachineState::Running).count()), "replaced")
    } else {
        (new().filter(|machine| machine.ready).count().min(wanted as usize), "ready")
    };
    match blocker.or_else(|| new().filter(|machine| !machine.ready).find_map(|machine| machine.reason.as_deref())) {
        Some(reason) => format!("{name}: {count}/{wanted} {goal} ({reason})"),
        None => format!("{name}: {count}/{wanted} {goal}"),
    }
}

/// A machine of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ServiceMachine {
    /// Machine name.
    pub name: String,
    /// The machine's node. Absent while unscheduled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub node: Option<NodeName>,
    /// Observed state.
    pub state: MachineState,
    /// Whether the machine passes its health check or, without one, has been running for a short time.
    pub ready: bool,
    /// Number of the machine's template, or 0 if it must be replaced to get a new service token.
    pub template: u64,
    /// Whether the machine is draining: it gets no new traffic and finishes in-flight work.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaving: bool,
    /// Health check result. Absent without a health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    /// Why it is not ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Number of restarts by the restart policy. Absent if there were none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarts: Option<u32>,
    /// Why the process last exited, such as for lack of memory. Remains after an automatic restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_exit: Option<String>,
    /// Start of the current run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_ms: Option<u64>,
    /// Memory in use. Absent unless the machine is running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// The memory limit. Absent if the machine has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_limit_bytes: Option<u64>,
}

impl ServiceMachine {
    /// Whether the update created this machine and it is failing. `template` is the service's current template.
    pub fn is_failing_update(&self, rollout: &Rollout, template: u64) -> bool {
        use MachineState::{Exited, Failed, Restarting, Running};
        // After a rollback, the current template is the one from before the update.
        let is_rollback = matches!(rollout.state, RolloutState::RollingBack | RolloutState::RolledBack);
        let has_failed =
            matches!(self.state, Exited | Failed | Restarting) || (self.state == Running && self.reason.is_some());
        !self.ready && has_failed && (self.template != template) == is_rollback
    }
}

/// The current value of a service's scaling metric.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ServiceMetric {
    /// Average per machine. Absent if no machine reports a value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<f64>))]
    pub average: Option<Number>,
    /// The configured target value per machine.
    #[cfg_attr(feature = "openapi", schema(value_type = f64))]
    pub target: Number,
    /// Machines without a value, with the reason. The service does not scale down while there are any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unknown: Vec<String>,
}

/// An earlier machine template of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ServiceTemplate {
    /// Template number.
    pub number: u64,
    /// The spec of each machine.
    pub machine: MachineSpec,
    /// Digest of its image.
    pub image_digest: String,
    /// When the template was superseded.
    pub until_ms: u64,
}

/// One run of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct JobRun {
    /// Run number, starting at 1.
    pub number: u64,
    /// Scheduled start time.
    pub due_ms: u64,
    /// Actual start time.
    #[serde(rename = "begun_ms")]
    pub started_ms: u64,
    /// Number of attempts.
    pub tries: u32,
    /// End time. Absent while running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<u64>,
    /// Why the run failed or did not start. Absent if it succeeded or is still running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// The last lines of output.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub last_lines: Vec<String>,
}

/// A service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Service {
    /// Tenant name.
    pub tenant: String,
    /// Service name.
    pub name: String,
    /// The specification.
    pub spec: ServiceSpec,
    /// Digest of its image.
    pub image_digest: String,
    /// Registry reference of the image, if it was pulled or imported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_reference: Option<String>,
    /// Number of the current template.
    pub template: u64,
    /// Rollout status.
    pub rollout: Rollout,
    /// Desired machine count.
    pub wanted: u32,
    /// Whether the service is stopped. `wanted` is then 0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// Number of ready machines, excluding draining ones.
    pub ready: u32,
    /// Machines, sorted by name.
    pub machines: Vec<ServiceMachine>,
    /// Virtual addresses, stable for the service's lifetime. The service name resolves to them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<ServiceAddresses>,
    /// The current value of the custom autoscaling metric.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metric: Option<ServiceMetric>,
    /// Earlier templates, newest last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<ServiceTemplate>,
    /// Job runs, newest last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub runs: Vec<JobRun>,
    /// Why a machine cannot be created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting: Option<String>,
    /// Creation time.
    pub created_ms: u64,
    /// Revision, as in the ETag.
    pub revision: u64,
}

/// The result of a service update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UpdatedService {
    /// The updated service.
    #[serde(flatten)]
    pub service: Service,
    /// The changed fields.
    pub changes: ServiceChanges,
}

/// A service's record and observed state.
#[derive(Debug, Clone)]
pub struct ServiceView {
    pub record: model::ServiceRecord,
    /// Names of the nodes that machines are pinned to, where they are known.
    pub node_names: BTreeMap<NodeId, Name>,
    pub desired_count: u32,
    pub machines: Vec<ServiceMachine>,
    /// Virtual addresses by network name.
    pub addresses: BTreeMap<Name, Vec<IpAddr>>,
    /// The scaling metric, as reported by the machines.
    pub metric: Option<ServiceMetric>,
    /// Registry reference of the image.
    pub image_reference: Option<String>,
}

impl From<ServiceView> for Service {
    fn from(view: ServiceView) -> Self {
        let ServiceView {
            record,
            node_names: nodes,
            desired_count: wanted,
            machines,
            addresses,
            metric,
            image_reference,
        } = view;
        let name_of = |node: Option<NodeId>| node.and_then(|node| nodes.get(&node)).map(ToString::to_string);
        let template = |template: model::Template| {
            let pinned = name_of(template.machine.pinned);
            ServiceTemplate {
                number: template.number,
                machine: spec_from_model(template.machine, pinned),
                image_digest: template.image.to_string(),
                until_ms: template.until_ms,
            }
        };
        let pinned = name_of(record.spec.machine.pinned);
        let is_serving = |machine: &&ServiceMachine| machine.ready && !machine.leaving && !record.options.stopped;
        Service {
            tenant: record.tenant.to_string(),
            name: record.name.to_string(),
            spec: ServiceSpec::from_model(record.spec, pinned),
            image_digest: record.image.to_string(),
            image_reference,
            template: record.template,
            rollout: record.rollout.into(),
            stopped: record.options.stopped,
            wanted,
            ready: machines.iter().filter(is_serving).count() as u32,
            machines,
            addresses: addresses.into_iter().map(Into::into).collect(),
            metric,
            history: record.history.into_iter().map(template).collect(),
            runs: record.runs.into_iter().map(Into::into).collect(),
            waiting: record.wait_reason.as_deref().map(fabric::render_reason),
            created_ms: record.created_ms,
            revision: record.revision,
        }
    }
}

impl From<model::JobRun> for JobRun {
    fn from(run: model::JobRun) -> Self {
        let model::JobRun {
            number,
            due_ms,
            started_ms,
            attempts: tries,
            not_before_ms: _,
            ended_ms,
            failure,
            last_lines,
        } = run;
        let failure = failure.as_deref().map(fabric::render_reason);
        JobRun { number, due_ms, started_ms, tries, ended_ms, failure, last_lines }
    }
}

impl From<model::Rollout> for Rollout {
    fn from(rollout: model::Rollout) -> Self {
        let state = match rollout.state {
            model::RolloutState::Running => RolloutState::Running,
            model::RolloutState::Done => RolloutState::Done,
            model::RolloutState::Paused => RolloutState::Paused,
            model::RolloutState::RollingBack => RolloutState::RollingBack,
            model::RolloutState::RolledBack => RolloutState::RolledBack,
        };
        Rollout { state, since_ms: rollout.since_ms, reason: rollout.reason.as_deref().map(fabric::render_reason) }
    }
}

impl Metric {
    fn into_model(self) -> Result<model::Metric, Failure> {
        let Metric { name, target, path, port } = self;
        let value = target.as_f64().filter(|value| (0.001..=TARGET_MAX).contains(value));
        let value =
            value.ok_or_else(|| Failure::invalid("metric.target", &target, "a number from 0.001 to 1000000000000"))?;
        Ok(model::Metric { name, target_millis: (value * 1_000.0).round() as u64, path, port })
    }
}

impl From<model::Metric> for Metric {
    fn from(metric: model::Metric) -> Self {
        let model::Metric { name, target_millis, path, port } = metric;
        Metric { name, target: from_thousandths(target_millis), path, port }
    }
}

impl From<Scaling> for model::Scaling {
    fn from(scaling: Scaling) -> Self {
        let Scaling { min, max, cpu_percent, requests_per_second, metric: _, grow_after_ms, shrink_after_ms } = scaling;
        model::Scaling { min, max, cpu_percent, requests_per_second, grow_after_ms, shrink_after_ms }
    }
}

impl From<model::Scaling> for Scaling {
    fn from(scaling: model::Scaling) -> Self {
        let model::Scaling { min, max, cpu_percent, requests_per_second, grow_after_ms, shrink_after_ms } = scaling;
        Scaling { min, max, cpu_percent, requests_per_second, metric: None, grow_after_ms, shrink_after_ms }
    }
}

impl From<Job> for model::Job {
    fn from(job: Job) -> Self {
        let Job { schedule, time_zone, overlap, retries, deadline_ms } = job;
        model::Job { schedule, time_zone, overlap, retries, deadline_ms }
    }
}

impl From<model::Job> for Job {
    fn from(job: model::Job) -> Self {
        let model::Job { schedule, time_zone, overlap, retries, deadline_ms } = job;
        Job { schedule, time_zone, overlap, retries, deadline_ms }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn spec(body: Value) -> ServiceSpec {
        serde_json::from_value(body).unwrap()
    }

    fn to_model(spec: ServiceSpec) -> Result<model::ServiceSpec, Failure> {
        spec.into_model(&"web".parse().unwrap(), None)
    }

    #[test]
    fn spec_has_defaults_and_round_trips() {
        let minimal = spec(json!({"machine": {"image": "http"}}));
        assert_eq!(minimal, ServiceSpec::new(MachineSpec::with_image("http")));
        let full = spec(json!({
            "machine": {"image": "http", "labels": {"a": "b"}}, "replicas": 3,
            "update": {"parallelism": 2, "order": "stop-first", "on_failure": "pause", "drain_ms": 5, "ignore_health": true},
            "scaling": {"min": 2, "max": 10, "cpu_percent": 60, "metric": {"name": "queue_length", "target": 0.5, "port": 90}},
            "share": {"from": 0, "to": 90}, "compose_sum": 7,
        }));
        let scaling = full.scaling.as_ref().unwrap();
        assert_eq!((full.update.monitor_ms, scaling.grow_after_ms), (5_000, 30_000));
        assert_eq!(scaling.metric.as_ref().unwrap().path, "/metrics");
        assert_eq!(ServiceSpec::from_model(to_model(full.clone()).unwrap(), None), full);
    }

    #[test]
    fn job_never_restarts_and_its_schedule_is_validated() {
        let job = |schedule: &str| {
            to_model(spec(json!({"machine": {"image": "http"}, "job": {"schedule": schedule, "retries": 2}})))
        };
        assert_eq!(job("0 3 * * *").unwrap().machine.restart, model::Restart::Never);
        let error = job("at night").unwrap_err();
        assert_eq!(error.refusal.field.as_deref(), Some("schedule"));
        assert!(error.refusal.message.contains("0 3 * * *"), "{error}");
    }

    #[test]
    fn update_reports_fields_that_replace_machines() {
        let old = spec(json!({"machine": {"image": "http", "env": {"A": "1"}}, "replicas": 2}));
        let change = json!({"spec": {"replicas": 5, "machine": {"env": {"A": null}, "image": "next"}}});
        let change: UpdateService = serde_json::from_value(change).unwrap();
        let new = change.applied_to(&old).unwrap();
        assert_eq!((new.replicas, new.machine.env.len()), (5, 0));
        let changes = ServiceChanges::between(&old, &new);
        assert_eq!(
            (changes.at_once.join(" "), changes.by_replacement.join(" ")),
            ("replicas".into(), "env image".into())
        );
        let sum = UpdateService { spec: [("compose_sum".to_owned(), json!(7))].into(), ..UpdateService::default() };
        assert_eq!(ServiceChanges::between(&old, &sum.applied_to(&old).unwrap()), ServiceChanges::default());
        let unknown = UpdateService { spec: [("colour".to_owned(), json!("red"))].into(), ..UpdateService::default() };
        assert!(unknown.applied_to(&old).is_err());
    }
}
