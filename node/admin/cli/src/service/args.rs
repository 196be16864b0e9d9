//! The arguments of `service`. Flags shared with docker have the same names.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde::de::DeserializeOwned;
use serde_json::{Map, Number, Value, json};
use smartnode_api_types::types::{Job, OnFailure, Scaling, UpdateOrder, UpdatePolicy, UpdateService};
use smartnode_settings::units::{self, Ports};

use crate::arg_error::ArgError;
use crate::environment::parse_variable;
use crate::flags::{ListArgs, Tail, millis, parse_tail};
use crate::machine::create::CreateArgs;
use crate::secret::SecretFlags;
use crate::site::deployments::{ExportArgs, ServiceSitesArgs};
use crate::update_helpers::{
    OrNone, cores_or_none, domain_or_none, list_patch, map_patch, or_none, parse_json_or_string, ports_or_none,
    ports_patch, size_or_none,
};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum ServiceCommand {
    /// Create a service or a job
    ///
    /// A service keeps a number of identical machines (replicas) running. A job runs a machine to completion, once or
    /// on a schedule.
    Create(Box<CreateServiceArgs>),
    /// List services and jobs
    #[command(visible_alias = "ls")]
    List(ListArgs),
    /// Show a service's spec, machines, last update and job runs
    Inspect {
        /// Name of the service; if omitted, the command acts as `unit inspect`
        name: Option<String>,
    },
    /// Update a service
    ///
    /// Machines are replaced in a rolling update if necessary. Use --dry-run to see which changes require that.
    Update(Box<UpdateServiceArgs>),
    /// Set the number of replicas or an autoscaling range
    Scale(ScaleArgs),
    /// Restart services, and apply changed secrets
    ///
    /// The machines restart in turn, and keep their files.
    Restart {
        /// Names of the services.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Keep the secret versions that are in use
        #[arg(long)]
        keep_secrets: bool,
        /// Replace the machines in a rolling update, and quarantine their disks
        #[arg(long)]
        recreate: bool,
    },
    /// Stop services, and keep their machines and data
    Stop {
        /// Names of the services.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Kill the machines immediately; unsaved data is lost
        #[arg(short, long)]
        force: bool,
    },
    /// Start stopped services
    Start {
        /// Names of the services.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Roll a service back to an earlier version
    #[command(visible_alias = "roll-back")]
    Rollback {
        /// Name of the service.
        name: String,
        /// Template number, as shown by service inspect [default: the previous one]
        #[arg(long, value_name = "TEMPLATE")]
        to: Option<u64>,
    },
    /// Resume a paused rolling update
    Resume {
        /// Name of the service.
        name: String,
    },
    /// Rotate the token of a service created with --api
    ///
    /// Revokes the old token and replaces the service's machines.
    RotateToken {
        /// Name of the service.
        name: String,
    },
    /// Make a service or machine reachable from other sites
    Export(ExportArgs),
    /// Remove an export from all sites
    Unexport {
        /// Name of the service or machine
        name: String,
    },
    /// Run a job now
    Run {
        /// Name of the job.
        name: String,
    },
    /// Delete services and their machines
    #[command(visible_alias = "rm")]
    Delete {
        /// Names of the services.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Skip the confirmation prompt (same as --yes)
        #[arg(short, long)]
        force: bool,
    },
    /// Show the logs of a service's machines
    Logs(ServiceLogsArgs),
}

#[derive(Debug, Args)]
pub struct ServiceLogsArgs {
    /// Name of the service.
    pub name: String,
    /// Stream new lines, including those of new machines
    #[arg(short, long)]
    pub follow: bool,
    /// Number of lines to show from the end of each machine's log
    #[arg(short = 'n', long, value_name = "LINES", default_value = "all", value_parser = parse_tail)]
    pub tail: Tail,
    /// Show timestamps
    #[arg(short, long)]
    pub timestamps: bool,
}

/// Default autoscaling target for CPU usage, as a percentage of a machine's guaranteed cores.
pub(super) const DEFAULT_CPU_PERCENT: u32 = 60;

/// Parses an API enum value, such as a policy.
fn parse_api_enum<T: DeserializeOwned>(text: &str) -> Result<T, serde_json::Error> {
    serde_json::from_value(Value::String(text.to_owned()))
}

/// Parses `2..10`.
fn parse_range(text: &str) -> Result<(u32, u32), ArgError> {
    let bounds = text.split_once("..").and_then(|(min, max)| Some((min.parse().ok()?, max.parse().ok()?)));
    bounds.ok_or_else(|| ArgError::Range { text: text.to_owned() })
}

/// Parses `60%` or `60`.
fn parse_percent(text: &str) -> Result<u32, ArgError> {
    let number = text.strip_suffix('%').unwrap_or(text).parse();
    number.map_err(|_| ArgError::Percent { text: text.to_owned() })
}

#[derive(Debug, Default, Args)]
pub struct UpdatePolicyArgs {
    /// Number of machines to replace at a time [default: 1]
    #[arg(long, value_name = "N")]
    update_parallelism: Option<u32>,
    /// Replacement order: start-first or stop-first; "none" resets it [default: stop-first for machines that are
    /// exclusive or have a fixed address]
    #[arg(long, value_name = "ORDER", value_parser = |text: &str| or_none(text, parse_api_enum::<UpdateOrder>))]
    update_order: Option<OrNone<UpdateOrder>>,
    /// Action when new machines do not become ready: rollback, pause or continue [default: rollback]
    #[arg(long, value_name = "ACTION", value_parser = parse_api_enum::<OnFailure>)]
    update_failure_action: Option<OnFailure>,
    /// Time a new machine must stay ready before the update continues [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
    update_monitor: Option<Duration>,
    /// Maximum time for a new machine to become ready [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
    update_ready_within: Option<Duration>,
    /// Time an old machine gets to finish its requests after traffic has moved away [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
    update_drain: Option<Duration>,
    /// Number of replicas that may be unavailable while nodes are drained or balanced [default: 1]
    #[arg(long, value_name = "N")]
    max_unavailable: Option<u32>,
}

impl UpdatePolicyArgs {
    /// Builds a merge patch with only the fields given on the command line.
    fn to_patch(&self) -> Map<String, Value> {
        let fields = [
            ("parallelism", self.update_parallelism.map(Value::from)),
            ("max_unavailable", self.max_unavailable.map(Value::from)),
            ("order", self.update_order.as_ref().map(|order| json!(order.0))),
            ("on_failure", self.update_failure_action.map(|action| json!(action))),
            ("monitor_ms", self.update_monitor.map(|time| millis(time).into())),
            ("ready_within_ms", self.update_ready_within.map(|time| millis(time).into())),
            ("drain_ms", self.update_drain.map(|time| millis(time).into())),
        ];
        fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
    }

    /// Builds the full update policy, with defaults for omitted flags.
    pub fn policy(&self) -> UpdatePolicy {
        serde_json::from_value(Value::Object(self.to_patch())).unwrap_or_default()
    }
}

#[derive(Debug, Default, Args)]
pub struct JobArgs {
    /// Create a job that runs once
    #[arg(long)]
    job: bool,
    /// Create a job that runs on a cron schedule, such as "0 3 * * *" or @daily
    #[arg(long, value_name = "CRON")]
    schedule: Option<String>,
    /// Time zone of the schedule, such as Europe/Berlin [default: UTC]
    #[arg(long, value_name = "ZONE", requires = "schedule")]
    time_zone: Option<String>,
    /// Start a run even if the previous one has not finished
    #[arg(long, requires = "schedule")]
    overlap: bool,
    /// Number of times to retry a failed run [default: 0]
    #[arg(long, value_name = "N")]
    retries: Option<u32>,
    /// Stop a run that takes longer than this
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
    deadline: Option<Duration>,
}

impl JobArgs {
    /// Builds the job settings, or returns `None` if no job flag was given.
    pub fn into_job(self) -> Option<Job> {
        let is_job = self.job || self.schedule.is_some() || self.retries.is_some() || self.deadline.is_some();
        is_job.then(|| Job {
            schedule: self.schedule,
            time_zone: self.time_zone.unwrap_or_default(),
            overlap: self.overlap,
            retries: self.retries.unwrap_or(0),
            deadline_ms: self.deadline.map(millis),
        })
    }
}

#[derive(Debug, Args)]
pub(crate) struct MetricArgs {
    /// Autoscaling target per machine for a Prometheus metric that the machines expose, such as queue_length=100, or
    /// "none"
    #[arg(long, value_name = "NAME=N", value_parser = |text: &str| or_none(text, parse_metric), requires = "scale")]
    metric: Option<OrNone<(String, Number)>>,
    /// HTTP path of the metrics endpoint [default: unchanged, or /metrics]
    #[arg(long, value_name = "PATH", requires = "metric")]
    metric_path: Option<String>,
    /// Port of the metrics endpoint; "none" resets it [default: unchanged, or the image's exposed port]
    #[arg(long, value_name = "PORT", value_parser = number_or_none::<u16>, requires = "metric")]
    metric_port: Option<OrNone<u16>>,
}

fn number_or_none<T: std::str::FromStr>(text: &str) -> Result<OrNone<T>, T::Err> {
    or_none(text, str::parse)
}

/// A merge patch with the fields that have a value.
fn given_fields<const N: usize>(fields: [(&str, Option<Value>); N]) -> Value {
    Value::Object(fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect())
}

/// Parses `queue_length=100`.
fn parse_metric(text: &str) -> Result<(String, Number), ArgError> {
    let target = text.split_once('=').and_then(|(name, target)| Some((name, serde_json::from_str(target).ok()?)));
    let (name, target) = target.ok_or_else(|| ArgError::Metric { text: text.to_owned() })?;
    Ok((name.to_owned(), target))
}

impl MetricArgs {
    /// Builds a merge patch for the autoscaling settings, with only the fields given on the command line.
    fn to_patch(&self, (min, max): (u32, u32), cpu_percent: Option<u32>, requests: Option<&OrNone<u32>>) -> Value {
        let metric = |(name, target): &(String, Number)| {
            given_fields([
                ("name", Some(json!(name))),
                ("target", Some(json!(target))),
                ("path", self.metric_path.clone().map(Value::from)),
                ("port", self.metric_port.as_ref().map(|port| json!(port.0))),
            ])
        };
        given_fields([
            ("min", Some(min.into())),
            ("max", Some(max.into())),
            ("cpu_percent", cpu_percent.map(Value::from)),
            ("requests_per_second", requests.map(|requests| json!(requests.0))),
            ("metric", self.metric.as_ref().map(|it| it.0.as_ref().map_or(Value::Null, metric))),
        ])
    }
}

#[derive(Debug, Args)]
pub struct ScalingArgs {
    /// Autoscale within this range of replicas, such as 2..10
    #[arg(long, value_name = "MIN..MAX", value_parser = parse_range)]
    scale: Option<(u32, u32)>,
    /// Autoscaling target for average CPU usage, as a percentage of the guaranteed cores [default: unchanged, or 60%]
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent, requires = "scale")]
    scale_cpu: Option<u32>,
    /// Autoscaling target for ingress requests per second per machine, or "none"
    #[arg(long, value_name = "N", value_parser = number_or_none::<u32>, requires = "scale")]
    scale_requests: Option<OrNone<u32>>,
    #[command(flatten)]
    metric: MetricArgs,
}

impl ScalingArgs {
    /// Builds the autoscaling settings, or returns `None` if `--scale` was not given.
    pub fn scaling(&self) -> Option<Scaling> {
        let mut fields = self.to_patch()?;
        fields["cpu_percent"] = self.scale_cpu.unwrap_or(DEFAULT_CPU_PERCENT).into();
        serde_json::from_value(fields).ok()
    }

    fn to_patch(&self) -> Option<Value> {
        self.scale.map(|range| self.metric.to_patch(range, self.scale_cpu, self.scale_requests.as_ref()))
    }
}

#[derive(Debug, Args)]
pub struct CreateServiceArgs {
    /// Number of replicas [default: 1]
    #[arg(long, value_name = "N", conflicts_with_all = ["every_node", "scale"])]
    pub replicas: Option<u32>,
    /// Run one machine on every node
    #[arg(long, conflicts_with = "scale")]
    pub every_node: bool,
    #[command(flatten)]
    pub sites: ServiceSitesArgs,
    #[command(flatten, next_help_heading = "Autoscaling options")]
    pub scaling: ScalingArgs,
    /// Allow the machines to inspect and scale their own service; the API URL is in $SMARTNODE_SERVICE and the token in
    /// /run/secrets/smartnode-token
    #[arg(long, help_heading = None)]
    pub api: bool,
    #[command(flatten, next_help_heading = "Rolling update options")]
    pub policy: UpdatePolicyArgs,
    #[command(flatten, next_help_heading = "Job options")]
    pub job: JobArgs,
    #[command(flatten, next_help_heading = None)]
    pub machine: CreateArgs,
}

#[derive(Debug, Args)]
pub struct UpdateServiceArgs {
    /// Name of the service.
    pub name: String,
    /// New image
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// Pull the image again
    #[arg(long)]
    pull: bool,
    /// Number of replicas
    #[arg(long, value_name = "N", conflicts_with = "scale")]
    replicas: Option<u32>,
    #[command(flatten)]
    pub sites: ServiceSitesArgs,
    #[command(flatten)]
    scaling: ScalingArgs,
    /// Guaranteed CPU cores per machine
    #[arg(long, value_name = "CORES", value_parser = units::parse_cpu)]
    cpu: Option<u32>,
    /// Guaranteed memory per machine, such as 256MiB, 512m or 1g
    #[arg(long, value_name = "SIZE", value_parser = units::parse_size)]
    memory: Option<u64>,
    /// CPU limit per machine, or "none"
    #[arg(long, value_name = "CORES", value_parser = cores_or_none)]
    burst_cpu: Option<OrNone<u32>>,
    /// Memory limit per machine, or "none"
    #[arg(long, value_name = "SIZE", value_parser = size_or_none)]
    burst_memory: Option<OrNone<u64>>,
    /// Replace the published ports; "none" removes them (repeatable)
    #[arg(short, long, value_name = "[IP:]HOST:PORT[/udp]", value_parser = ports_or_none)]
    publish: Vec<OrNone<Ports>>,
    /// Replace the routed domains; "none" removes them (repeatable)
    ///
    /// Options follow in the same argument, as in 'example.org sticky timeout=5m': protocol=https|grpc|grpcs|h2c|h2,
    /// timeout=TIME, sticky, redirect=HOST, strip-prefix, header="NAME: VALUE", compress, slash-redirect=off,
    /// request-header="NAME: VALUE", keep-header=NAME, buffer, keep-alive=off|TIME, allow-http, access-log=off,
    /// source=network|loopback; access: allow=CIDR, rate=N/s|m|h, burst=N, max-body=SIZE, basic-auth=USER:HASH,
    /// forward-auth=URL, auth-header=NAME; TLS backends: verify, verify=NAME, verify-ca=PEM, verify-pin=SHA256; behind
    /// a login: bearer, open=/PATH, preflight
    #[arg(long = "domain", value_name = "HOST[/PATH][=PORT]", value_parser = domain_or_none)]
    domains: Vec<OrNone<String>>,
    #[command(flatten)]
    placement: crate::constraint_flags::ConstraintFlags,
    /// Set an environment variable (repeatable)
    #[arg(short, long = "env", value_name = "K[=V]", value_parser = parse_variable)]
    environment: Vec<(String, String)>,
    /// Remove an environment variable (repeatable)
    #[arg(long = "remove-env", value_name = "KEY")]
    removed_environment: Vec<String>,
    #[command(flatten)]
    pub secrets: SecretFlags,
    #[command(flatten)]
    pub(super) volumes: crate::volume_flags::VolumeFlags,
    /// Set a label (repeatable)
    #[arg(short, long = "label", value_name = "K=V", value_parser = units::parse_key_value)]
    labels: Vec<(String, String)>,
    /// Remove a label (repeatable)
    #[arg(long = "remove-label", value_name = "KEY")]
    removed_labels: Vec<String>,
    #[command(flatten)]
    policy: UpdatePolicyArgs,
    /// New cron schedule for a job, or "none"
    #[arg(long, value_name = "CRON")]
    schedule: Option<String>,
    /// Set any field of the machine spec (see inspect -o json) to a JSON value; null resets it (repeatable)
    #[arg(long = "set", value_name = "FIELD=JSON", value_parser = units::parse_key_value)]
    fields: Vec<(String, String)>,
    /// New command and arguments
    #[arg(last = true, value_name = "CMD")]
    command: Vec<String>,
}

impl UpdateServiceArgs {
    pub fn into_request(self) -> UpdateService {
        let machine = [
            ("image", self.image.map(Value::from)),
            ("cpu_millis", self.cpu.map(Value::from)),
            ("memory_bytes", self.memory.map(Value::from)),
            ("burst_cpu_millis", self.burst_cpu.map(|limit| json!(limit.0))),
            ("burst_memory_bytes", self.burst_memory.map(|limit| json!(limit.0))),
            ("publish", ports_patch(&self.publish)),
            ("domains", list_patch(self.domains)),
            ("constraints", self.placement.required().map(Value::from)),
            ("preferences", self.placement.preferred().map(Value::from)),
            ("env", map_patch(self.environment, self.removed_environment)),
            ("labels", map_patch(self.labels, self.removed_labels)),
            ("command", (!self.command.is_empty()).then(|| json!(self.command))),
        ];
        let named = machine.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
        let machine: Map<String, Value> =
            named.chain(self.fields.into_iter().map(|(name, text)| (name, parse_json_or_string(&text)))).collect();
        let non_empty = |fields: Map<String, Value>| (!fields.is_empty()).then_some(Value::Object(fields));
        let fields = [
            ("machine", non_empty(machine)),
            ("replicas", self.replicas.map(Value::from)),
            // A fixed replica count disables autoscaling.
            ("scaling", self.replicas.map(|_| Value::Null).or(self.scaling.to_patch())),
            ("update", non_empty(self.policy.to_patch())),
            ("job", self.schedule.map(|schedule| json!({ "schedule": (schedule != "none").then_some(schedule) }))),
        ];
        let spec = fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
        UpdateService { spec, pull: self.pull, image_digest: None }
    }
}

#[derive(Debug, Args)]
pub struct ScaleArgs {
    /// Service and replica count (web=5), or autoscaling range (web=2..10)
    #[arg(id = "scale", required = true, value_name = "NAME=N", value_parser = parse_replica_target)]
    pub services: Vec<(String, ReplicaTarget)>,
    /// Autoscaling target for average CPU usage, as a percentage of the guaranteed cores [default: unchanged, or 60%]
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    cpu: Option<u32>,
    /// Autoscaling target for ingress requests per second per machine, or "none"
    #[arg(long, value_name = "N", value_parser = number_or_none::<u32>)]
    requests: Option<OrNone<u32>>,
    #[command(flatten)]
    metric: MetricArgs,
}

/// The requested number of machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaTarget {
    Fixed(u32),
    /// An autoscaling range.
    Range(u32, u32),
}

fn parse_replica_target(text: &str) -> Result<(String, ReplicaTarget), ArgError> {
    let invalid = || ArgError::ReplicaTarget { text: text.to_owned() };
    let (name, number) = text.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or_else(invalid)?;
    let replica_target = match (number.parse(), parse_range(number)) {
        (Ok(number), _) => ReplicaTarget::Fixed(number),
        (_, Ok((min, max))) => ReplicaTarget::Range(min, max),
        _ => return Err(invalid()),
    };
    Ok((name.to_owned(), replica_target))
}

impl ScaleArgs {
    /// Whether an autoscaling flag such as `--cpu` was given, although no service has a replica range.
    pub fn lacks_range(&self) -> bool {
        let has_rule = self.cpu.is_some() || self.requests.is_some() || self.metric.metric.is_some();
        has_rule && self.services.iter().all(|(_, replica_target)| matches!(replica_target, ReplicaTarget::Fixed(_)))
    }

    /// Builds the update request that scales one service.
    pub fn to_request(&self, replica_target: ReplicaTarget) -> UpdateService {
        let spec = match replica_target {
            ReplicaTarget::Fixed(replicas) => [("replicas", json!(replicas)), ("scaling", Value::Null)].to_vec(),
            ReplicaTarget::Range(min, max) => {
                [("scaling", self.metric.to_patch((min, max), self.cpu, self.requests.as_ref()))].to_vec()
            }
        };
        UpdateService {
            spec: spec.into_iter().map(|(name, value)| (name.to_owned(), value)).collect(),
            ..UpdateService::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCli {
        #[command(subcommand)]
        service: ServiceCommand,
    }

    fn parse(line: &[&str]) -> ServiceCommand {
        TestCli::try_parse_from([&["service"][..], line].concat()).unwrap_or_else(|error| panic!("{error}")).service
    }

    #[test]
    fn update_body_contains_only_the_given_flags() {
        let body = |line: &[&str]| match parse(&[&["update", "web"][..], line].concat()) {
            ServiceCommand::Update(args) => json!(args.into_request()),
            other => panic!("{other:?}"),
        };
        assert_eq!(body(&[]), json!({}));
        let limits = json!({"spec": {"machine": {"burst_cpu_millis": null, "burst_memory_bytes": 512 << 20}}});
        assert_eq!(body(&["--burst-cpu", "none", "--burst-memory", "512m"]), limits);
        let image = json!({"spec": {"machine": {"image": "next", "env": {"A": "1", "B": null}}}});
        assert_eq!(body(&["--image", "next", "-e", "A=1", "--remove-env", "B"]), image);
        let policy =
            json!({"spec": {"update": {"order": "stop-first", "drain_ms": 2_000}, "replicas": 2, "scaling": null}});
        assert_eq!(body(&["--update-order", "stop-first", "--update-drain", "2s", "--replicas", "2"]), policy);
        assert_eq!(body(&["--domain", "none"]), json!({"spec": {"machine": {"domains": []}}}));
        let rest = json!({"spec": {"machine": {"command": ["/bin/ls"], "pids_max": 9}}, "pull": true});
        assert_eq!(body(&["--pull", "--set", "pids_max=9", "--", "/bin/ls"]), rest);
    }

    #[test]
    fn scale_accepts_a_count_or_a_range() {
        let ServiceCommand::Scale(args) = parse(&["scale", "web=5", "api=2..10", "--cpu", "70%"]) else { panic!() };
        assert_eq!(args.services[0], ("web".to_owned(), ReplicaTarget::Fixed(5)));
        assert_eq!(json!(args.to_request(args.services[0].1)), json!({"spec": {"replicas": 5, "scaling": null}}));
        let scaling = &json!(args.to_request(args.services[1].1))["spec"]["scaling"];
        assert_eq!((&scaling["min"], &scaling["max"], &scaling["cpu_percent"]), (&json!(2), &json!(10), &json!(70)));
        assert_eq!(scaling.get("requests_per_second"), None);
        let ServiceCommand::Scale(args) = parse(&["scale", "web=2..10", "--requests", "200", "--metric", "none"])
        else {
            panic!()
        };
        let scaling = &json!(args.to_request(args.services[0].1))["spec"]["scaling"];
        assert_eq!((&scaling["requests_per_second"], scaling.get("metric")), (&json!(200), Some(&Value::Null)));
        let lacks = |line: &[&str]| match parse(&[&["scale"][..], line].concat()) {
            ServiceCommand::Scale(args) => args.lacks_range(),
            other => panic!("{other:?}"),
        };
        assert!(lacks(&["web=5", "--requests", "200"]) && lacks(&["web=5", "--cpu", "70%"]));
        assert!(!lacks(&["web=5"]) && !lacks(&["web=5", "api=2..10", "--cpu", "70%"]));
        for bad in ["web", "=5", "web=many", "web=2..", "web=-1"] {
            assert!(parse_replica_target(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_metric_needs_a_range() {
        assert!(parse_metric("queue_length").is_err() && parse_metric("queue_length=long").is_err());
        let line = ["scale", "web=2..10", "--metric", "queue_length=0.5"];
        let ServiceCommand::Scale(args) = parse(&line) else { panic!() };
        let metric = json!({"name": "queue_length", "target": 0.5});
        assert_eq!(json!(args.to_request(args.services[0].1))["spec"]["scaling"]["metric"], metric);
        let line = ["update", "web", "--scale", "2..10", "--metric", "queue_length=0.5"];
        let ServiceCommand::Update(args) = parse(&line) else { panic!() };
        assert_eq!(json!(args.into_request())["spec"]["scaling"]["metric"], metric);
        let without_range = ["service", "update", "web", "--metric", "queue_length=0.5"];
        assert!(TestCli::try_parse_from(without_range).unwrap_err().to_string().contains("--scale"));
    }

    #[test]
    fn a_job_is_recognised_by_its_flags() {
        let create = |line: &[&str]| match parse(&[&["create", "x", "--image", "i"][..], line].concat()) {
            ServiceCommand::Create(args) => *args,
            other => panic!("{other:?}"),
        };
        assert_eq!(create(&["--replicas", "3"]).job.into_job(), None);
        assert_eq!(create(&["--job"]).job.into_job(), Some(Job::default()));
        let nightly =
            create(&["--schedule", "0 3 * * *", "--time-zone", "Europe/Berlin", "--retries", "2"]).job.into_job();
        let nightly = nightly.unwrap();
        assert_eq!((nightly.schedule.as_deref(), nightly.retries), (Some("0 3 * * *"), 2));
        let scaled = create(&["--scale", "2..10", "--update-parallelism", "2"]);
        assert_eq!((scaled.scaling.scaling().unwrap().max, scaled.policy.policy().parallelism), (10, 2));
        assert_eq!(UpdatePolicyArgs::default().policy(), UpdatePolicy::default());
    }
}
