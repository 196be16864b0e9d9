//! Services and jobs.

mod policy;

use std::collections::BTreeMap;
use std::net::IpAddr;

use fabric::ids::NodeId;
use fabric::model::{self, Name, Schedule, ScheduleError};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Number, Value};

use super::machine::spec_of;
use super::update::{changed_fields, merge};
use super::{CreateMachine, Desired, Health, MachineSpec, MachineState, Restart, ServiceAddresses, parse_name};
use crate::extract::read_value;
use crate::failure::Failure;

pub use policy::*;

/// A number that programs tell of themselves in Prometheus' text format, such as the length of a queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Metric {
    /// Its name there. Samples that differ in their labels are added up.
    pub name: String,
    /// What each machine is to have of it at most on average.
    #[cfg_attr(test, schema(value_type = f64))]
    pub target: Number,
    /// Where it is served.
    #[serde(default = "metrics_path")]
    pub path: String,
    /// The port there. Absent: the one that the image exposes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
}

fn metrics_path() -> String {
    "/metrics".to_owned()
}

/// Largest target of a metric.
const TARGET_MAX: f64 = 1e12;

/// Converts thousandths to a number.
pub fn decimal(thousandths: u64) -> Number {
    match (thousandths % 1_000, Number::from_f64(thousandths as f64 / 1_000.0)) {
        (1.., Some(number)) => number,
        _ => (thousandths / 1_000).into(),
    }
}

/// How a service follows its load.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Scaling {
    /// Fewest machines. With 0 there are none while no front door is asked for them: only where these alone lead there, by
    /// `domains` and without `publish`.
    pub min: u32,
    /// Most machines.
    pub max: u32,
    /// What the machines are to use on average, in percent of the cores that they are guaranteed.
    pub cpu_percent: u32,
    /// Requests a second that each machine is to get of front doors on average. Absent: they do not count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<u32>,
    /// What their programs tell of themselves. Absent: that does not count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metric: Option<Metric>,
    /// Calm before it grows again.
    #[serde(default = "grow_after_ms")]
    pub grow_after_ms: u64,
    /// It shrinks when fewer machines would have done for so long.
    #[serde(default = "shrink_after_ms")]
    pub shrink_after_ms: u64,
}

fn grow_after_ms() -> u64 {
    model::Scaling::between(1, 1, 1).grow_after_ms
}
fn shrink_after_ms() -> u64 {
    model::Scaling::between(1, 1, 1).shrink_after_ms
}

/// A part of the requests that front doors get for a domain, in percent of all.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Share {
    /// Where it begins.
    pub from: u8,
    /// Where it ends; a part that ends where it begins is none.
    pub to: u8,
}

/// A service whose machine does its work and ends.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Job {
    /// When it runs: `MINUTE HOUR DAY MONTH WEEKDAY` as for cron, or `@daily` and the like. Absent: once, at once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// The time zone of its schedule, as in `Europe/Berlin`; empty means UTC.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub time_zone: String,
    /// A run begins although the one before goes on.
    pub overlap: bool,
    /// How often a run that failed is tried again.
    pub retries: u32,
    /// A run that takes longer, with all its tries, is ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deadline_ms: Option<u64>,
}

/// What is asked of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ServiceSpec {
    /// What each of its machines is to be.
    pub machine: MachineSpec,
    /// How many there are to be; with `scaling`, how many to begin with.
    #[serde(default = "one")]
    pub replicas: u32,
    /// One on every node instead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub every_node: bool,
    /// How they are replaced.
    #[serde(default)]
    pub update: UpdatePolicy,
    /// Their number follows the load.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scaling: Option<Scaling>,
    /// They do their work and end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<Job>,
    /// The part of the requests of its domains that its machines get, where machines of others have the same domains. Absent: any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share: Option<Share>,
    /// A checksum that `smartnode up` keeps here, of what the compose file said of the service apart from its machines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compose_sum: Option<u32>,
}

fn one() -> u32 {
    1
}

impl ServiceSpec {
    /// One machine with everything else at its default.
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

    /// The domain's form with its limits checked; `machine.node` has been resolved to `pinned`.
    ///
    /// # Errors
    /// `invalid`, with the field.
    pub fn into_domain(self, name: &Name, pinned: Option<NodeId>) -> Result<model::ServiceSpec, Failure> {
        let mut machine = self.machine;
        if self.job.is_some() {
            machine.restart = Restart::Never;
        }
        let request = CreateMachine { name: name.to_string(), spec: machine, desired: Desired::Running };
        if let Some(text) = self.job.as_ref().and_then(|job| job.schedule.as_ref()) {
            let invalid = |error: ScheduleError| Failure::invalid("schedule", text, error.to_string());
            text.parse::<Schedule>().map_err(invalid)?;
        }
        let metric = self.scaling.as_ref().and_then(|scaling| scaling.metric.clone());
        let spec = model::ServiceSpec {
            machine: request.into_domain(pinned)?.spec,
            replicas: self.replicas,
            every_node: self.every_node,
            update: self.update.into(),
            scaling: self.scaling.map(Into::into),
            job: self.job.map(Into::into),
            options: model::ServiceOptions {
                share: self.share.map(|Share { from, to }| [from, to]),
                metric: metric.map(Metric::into_domain).transpose()?,
                ignores_health: self.update.ignore_health,
                compose_sum: self.compose_sum,
                ..Default::default()
            },
        };
        spec.check()?;
        Ok(spec)
    }

    /// The API's form; `pinned` names the node of `machine.pinned`.
    pub fn of(spec: model::ServiceSpec, pinned: Option<String>) -> Self {
        let metric = spec.options.metric.map(Into::into);
        ServiceSpec {
            machine: spec_of(spec.machine, pinned),
            replicas: spec.replicas,
            every_node: spec.every_node,
            update: UpdatePolicy { ignore_health: spec.options.ignores_health, ..spec.update.into() },
            scaling: spec.scaling.map(|scaling| Scaling { metric, ..scaling.into() }),
            job: spec.job.map(Into::into),
            share: spec.options.share.map(|[from, to]| Share { from, to }),
            compose_sum: spec.options.compose_sum,
        }
    }
}

/// A service to be made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateService {
    /// Its name, unique among the tenant's services; its machines are called NAME-1, NAME-2 and so on.
    pub name: String,
    /// What is asked of it.
    pub spec: ServiceSpec,
}

impl CreateService {
    /// The domain's form with its limits checked.
    ///
    /// # Errors
    /// `invalid`, with the field.
    pub fn into_domain(self, pinned: Option<NodeId>) -> Result<(Name, model::ServiceSpec), Failure> {
        let name = parse_name("name", &self.name)?;
        let spec = self.spec.into_domain(&name, pinned)?;
        Ok((name, spec))
    }
}

/// Changes to a service; what is absent stays.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct UpdateService {
    /// Fields of its spec, as by RFC 7386: null brings a field back to its default, an object such as `machine` or `machine.env`
    /// changes the entries that it names (null removes one), and a list replaces the whole list.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub spec: BTreeMap<String, Value>,
    /// Take what the image's name means now, though the name stays.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pull: bool,
}

impl UpdateService {
    /// The spec that results when the change is applied to `spec`.
    ///
    /// # Errors
    /// As for a spec that is read: for unknown fields and wrong types.
    pub fn applied_to(&self, spec: &ServiceSpec) -> serde_json::Result<ServiceSpec> {
        let mut merged = serde_json::to_value(spec)?;
        merge(&mut merged, &Value::Object(self.spec.clone().into_iter().collect()));
        read_value(merged)
    }
}

/// What an update of a service changes, by the names of the spec's fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ServiceChanges {
    /// What holds at once, without another machine.
    pub at_once: Vec<String>,
    /// Fields of `machine` that its machines get by being replaced, as `update` says.
    pub by_replacement: Vec<String>,
}

impl ServiceChanges {
    /// The differences between two specs.
    pub fn between(old: &ServiceSpec, new: &ServiceSpec) -> Self {
        let fields = |spec: &ServiceSpec| match serde_json::to_value(spec) {
            Ok(Value::Object(mut fields)) => {
                // It has no effect.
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

/// Which template to return to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RollBackService {
    /// Its number, as in the service's `history`; absent means the last one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<u64>,
}

/// How far the machines of a service are what they are to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum RolloutState {
    /// New machines are made, and take the place of old ones.
    Running,
    /// All are as they are to be.
    Done,
    /// New ones did not get ready: nothing is replaced until somebody decides.
    Paused,
    /// New ones did not get ready: they give way to what was well before.
    RollingBack,
    /// All are again what was well before.
    RolledBack,
}

/// The replacement of machines by others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Rollout {
    /// How far it is.
    pub state: RolloutState,
    /// Since when.
    pub since_ms: u64,
    /// Why it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// A machine of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ServiceMachine {
    /// Its name.
    pub name: String,
    /// Name of its owner; absent while it waits for a place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// What its owner observes.
    pub state: MachineState,
    /// It stays up, or passes its health check.
    pub ready: bool,
    /// Number of the template that it was made of; 0 if it must be replaced to get a new service token.
    pub template: u64,
    /// It goes: ports and names lead to others, and it ends what it has begun.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaving: bool,
    /// What its health checks say; absent when it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    /// Why it is not ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

impl ServiceMachine {
    /// Whether an update has made it, and it does not work. `template` is the present one of its service.
    pub fn fails_update(&self, rollout: &Rollout, template: u64) -> bool {
        use MachineState::{Exited, Failed, Restarting, Running};
        // When an update is undone, the present template is again the one from before it.
        let is_rollback = matches!(rollout.state, RolloutState::RollingBack | RolloutState::RolledBack);
        let has_failed =
            matches!(self.state, Exited | Failed | Restarting) || (self.state == Running && self.reason.is_some());
        !self.ready && has_failed && (self.template != template) == is_rollback
    }
}

/// What the machines of a service tell of the metric by which it scales.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ServiceMetric {
    /// What a machine has of it on average; absent while that is unknown of all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(value_type = Option<f64>))]
    pub average: Option<Number>,
    /// What it is to have at most.
    #[cfg_attr(test, schema(value_type = f64))]
    pub target: Number,
    /// Machines of which it is unknown, and why. The service does not shrink meanwhile.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unknown: Vec<String>,
}

/// What machines of a service were made of before.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ServiceTemplate {
    /// Its number.
    pub number: u64,
    /// The spec of each machine.
    pub machine: MachineSpec,
    /// Digest of its image.
    pub image_digest: String,
    /// Until when machines were made of it.
    pub until_ms: u64,
}

/// One run of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct JobRun {
    /// Counts the runs of its job from 1.
    pub number: u64,
    /// When it was to begin.
    pub due_ms: u64,
    /// When it began.
    #[serde(rename = "begun_ms")]
    pub started_ms: u64,
    /// How often it was tried.
    pub tries: u32,
    /// When it ended; absent while it goes on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<u64>,
    /// Why it failed or did not begin; absent when it went well, or goes on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// What its program printed last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub last_lines: Vec<String>,
}

/// A service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Service {
    /// Its tenant.
    pub tenant: String,
    /// Its name.
    pub name: String,
    /// What was asked for.
    pub spec: ServiceSpec,
    /// Digest of its image.
    pub image_digest: String,
    /// Name of its image in a registry, for one that was pulled or imported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_reference: Option<String>,
    /// Number of the template that its machines are made of now.
    pub template: u64,
    /// How far its machines are as asked for.
    pub rollout: Rollout,
    /// How many machines there are to be now.
    pub wanted: u32,
    /// How many are ready, of those that stay.
    pub ready: u32,
    /// Its machines by name.
    pub machines: Vec<ServiceMachine>,
    /// Its own addresses, which stay the same as long as it exists. Its name leads there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<ServiceAddresses>,
    /// The metric by which it scales.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metric: Option<ServiceMetric>,
    /// What they were made of before, the last one at the end.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<ServiceTemplate>,
    /// Runs of a job, the last one at the end.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub runs: Vec<JobRun>,
    /// Why a machine of it cannot be made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting: Option<String>,
    /// When it was made.
    pub created_ms: u64,
    /// Its revision, as in the ETag.
    pub revision: u64,
}

/// A service that has been changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct UpdatedService {
    /// It.
    #[serde(flatten)]
    pub service: Service,
    /// What has changed.
    pub changes: ServiceChanges,
}

/// A service as a node sees it.
#[derive(Debug, Clone)]
pub struct ServiceView {
    /// Its record in the ledger.
    pub record: model::ServiceRecord,
    /// Names of the nodes that machines are pinned to, where they are known.
    pub nodes: BTreeMap<NodeId, Name>,
    /// How many machines there are to be now.
    pub wanted: u32,
    /// Its machines by name.
    pub machines: Vec<ServiceMachine>,
    /// Its own addresses by the names of networks.
    pub addresses: BTreeMap<Name, Vec<IpAddr>>,
    /// The values that these report of the metric by which it scales.
    pub metric: Option<ServiceMetric>,
    /// Name of its image in a registry.
    pub image_reference: Option<String>,
}

impl From<ServiceView> for Service {
    fn from(view: ServiceView) -> Self {
        let ServiceView { record, nodes, wanted, machines, addresses, metric, image_reference } = view;
        let name_of = |node: Option<NodeId>| node.and_then(|node| nodes.get(&node)).map(ToString::to_string);
        let template = |template: model::Template| {
            let pinned = name_of(template.machine.pinned);
            ServiceTemplate {
                number: template.number,
                machine: spec_of(template.machine, pinned),
                image_digest: template.image.to_string(),
                until_ms: template.until_ms,
            }
        };
        let pinned = name_of(record.spec.machine.pinned);
        let is_serving = |machine: &&ServiceMachine| machine.ready && !machine.leaving;
        Service {
            tenant: record.tenant.to_string(),
            name: record.name.to_string(),
            spec: ServiceSpec::of(record.spec, pinned),
            image_digest: record.image.to_string(),
            image_reference,
            template: record.template,
            rollout: record.rollout.into(),
            wanted,
            ready: machines.iter().filter(is_serving).count() as u32,
            machines,
            addresses: addresses.into_iter().map(Into::into).collect(),
            metric,
            history: record.history.into_iter().map(template).collect(),
            runs: record.runs.into_iter().map(Into::into).collect(),
            waiting: record.wait_reason,
            created_ms: record.created_ms,
            revision: record.revision,
        }
    }
}

impl From<model::JobRun> for JobRun {
    fn from(run: model::JobRun) -> Self {
        let model::JobRun { number, due_ms, started_ms, tries, not_before_ms: _, ended_ms, failure, last_lines } = run;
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
        Rollout { state, since_ms: rollout.since_ms, reason: rollout.reason }
    }
}

impl Metric {
    fn into_domain(self) -> Result<model::Metric, Failure> {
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
        Metric { name, target: decimal(target_millis), path, port }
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
        spec.into_domain(&"web".parse().unwrap(), None)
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
        assert_eq!(ServiceSpec::of(to_model(full.clone()).unwrap(), None), full);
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
        let sum = UpdateService { spec: [("compose_sum".to_owned(), json!(7))].into(), pull: false };
        assert_eq!(ServiceChanges::between(&old, &sum.applied_to(&old).unwrap()), ServiceChanges::default());
        let unknown = UpdateService { spec: [("colour".to_owned(), json!("red"))].into(), pull: false };
        assert!(unknown.applied_to(&old).is_err());
    }
}
