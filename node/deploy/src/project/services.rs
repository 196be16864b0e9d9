//! Checks all services of a project before any of them changes, and then creates or changes them.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::codes;
use serde::Deserialize;
use serde_json::{Value, json};
use smartnode_api::LAST_LINES;
use smartnode_api::backend::Result;
use smartnode_api::direct::Method;
use smartnode_api::failure::{Class, Failure};
use smartnode_api::types::{
    Answer, Health, Machine, MachineState, PlannedAction, PlannedChange, Rollout, RolloutState, ServiceChanges,
    ServiceMachine, ServiceSpec, difference,
};
use smartnode_compose::plan::{Service, Until};
use tokio::time::{Instant, sleep};

use super::images::Images;
use super::steps::{Ending, MARK, Present, SUM, Wanted, change, ending, is_reached, wanted};
use super::wishes::located;
use crate::job::if_there;
use crate::output::{LastOutput, last_lines};
use crate::{Job, LEVEL};

/// Interval between two checks of a service: it doubles from the first to the second.
const LOOKS: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(300));
/// An update whose machines do not work is undone within this time, if there is a version to return to.
const STUCK: Duration = Duration::from_secs(5);
/// Most machines whose last output is shown, of those that do not stay up.
const SHOWN_MAX: usize = 3;

/// The state and the goal of `up`.
pub struct Work<'a> {
    job: Job<'a>,
    /// Images in the cluster, by service.
    images: &'a Images,
    /// The services that existed before.
    before: &'a [Present],
    /// Ports that other machines of the project will release.
    freed: &'a BTreeSet<u16>,
    /// Services whose machines are what the file says, though an earlier version of this program has marked them.
    alike: BTreeSet<String>,
}

/// Networks, and versions of secrets, that services are to use and that do not exist yet.
#[derive(Debug, Default)]
pub struct Coming {
    /// Names of networks.
    pub networks: BTreeSet<String>,
    /// Secrets, as specs name them.
    pub secrets: BTreeSet<String>,
}

impl Coming {
    /// Takes them out of a request, which the cluster would refuse for them. Returns the fields that had any.
    fn leave_out(&self, body: &mut Value) -> Vec<String> {
        let has = |names: &BTreeSet<String>, name: &Value| name.as_str().is_some_and(|name| names.contains(name));
        let mut fields = vec![];
        if let Some(Value::Array(places)) = body.pointer_mut("/spec/machine/networks") {
            let all = places.len();
            places.retain(|place| !has(&self.networks, &place["network"]));
            fields.extend((places.len() < all).then(|| "networks".to_owned()));
        }
        if let Some(Value::Object(secrets)) = body.pointer_mut("/spec/machine/secrets") {
            let all = secrets.len();
            secrets.retain(|_, used| !has(&self.secrets, used));
            fields.extend((secrets.len() < all).then(|| "secrets".to_owned()));
        }
        fields
    }
}

/// The part of an answer that says what a request has changed.
#[derive(Debug, Deserialize)]
struct Changed {
    #[serde(default)]
    changes: ServiceChanges,
}

impl<'a> Work<'a> {
    /// What is to be done with these services.
    pub fn new(job: Job<'a>, images: &'a Images, before: &'a [Present], freed: &'a BTreeSet<u16>) -> Self {
        Work { job, images, before, freed, alike: BTreeSet::new() }
    }

    fn before(&self, service: &Service) -> Option<&'a Present> {
        self.before.iter().find(|present| present.name == service.name)
    }

    fn has_written(&self, verb: &str, service: &Service) -> bool {
        self.job.site.has_written(verb, &service.name)
    }

    /// Whether an earlier runner has changed the service. If the cluster has undone that since, it must not be done again.
    fn is_changed(&self, service: &Service) -> bool {
        self.has_written("update-service", service) || self.has_written("resume-service", service)
    }

    /// The state of a service's update when this order began; none for a service that it has created.
    fn rollout_before(&self, service: &Service) -> Option<Rollout> {
        match self.before(service).filter(|_| !self.has_written("create-service", service)) {
            Some(_) if self.is_changed(service) => {
                Some(Rollout { state: RolloutState::Done, since_ms: 0, reason: None })
            }
            present => present.map(|present| present.rollout.clone()),
        }
    }

    fn wanted(&self, service: &Service) -> Result<Wanted> {
        let image = self.images.get(&service.key).map_or(&service.machine.image, |image| &image.name);
        let mut wanted = wanted(service, image).map_err(|error| Failure::internal(error.to_string()))?;
        if let Some(spec) = wanted.spec.as_object_mut().filter(|_| self.job.site.level() < LEVEL) {
            // Nodes of version 0.3 would not heed these.
            spec.remove(SUM);
            spec.get_mut("update").and_then(Value::as_object_mut).map(|update| update.remove("ignore_health"));
        }
        Ok(wanted)
    }

    /// The request that creates or changes a service; none if it is as planned.
    fn request(&self, service: &Service) -> Result<Option<(Method, String, Value)>> {
        if self.is_changed(service) || self.has_written("create-service", service) {
            return Ok(None);
        }
        let wanted = self.wanted(service)?;
        let Some(there) = self.before(service) else {
            let body = json!({ "name": service.name, "spec": wanted.spec });
            return Ok(Some((Method::POST, self.job.all("services"), body)));
        };
        let path = self.job.one("services", &service.name);
        let mut change = change(&there.spec, &wanted).unwrap_or_else(|| json!({}));
        if let Some(fields) = change.as_object_mut().filter(|_| self.alike.contains(&service.name)) {
            fields.remove("machine");
        }
        // The name of an image may stand for another one since, by a pull or a build.
        let is_renewed = self.images.get(&service.key).is_some_and(|image| there.image_digest != image.digest);
        if change != json!({}) || is_renewed {
            return Ok(Some((Method::PATCH, path, json!({ "spec": change, "pull": is_renewed }))));
        }
        // The same file may work now.
        let is_paused = there.rollout.state == RolloutState::Paused;
        Ok(is_paused.then(|| (Method::POST, format!("{path}/resume"), json!({}))))
    }

    async fn rehearse(&self, method: Method, path: &str, body: &Value) -> Result<ServiceChanges> {
        Ok(self.job.send::<Changed>(method, &format!("{path}?dry_run=true"), body).await?.changes)
    }

    /// Has the cluster check a service, unless its image is still to come.
    pub async fn check(&mut self, service: &Service, coming: &Coming) -> Result<PlannedChange> {
        let planned = |action, fields| PlannedChange { fields, ..PlannedChange::new(action, "service", &service.name) };
        let Some((method, path, mut body)) = self.request(service)? else {
            return Ok(planned(PlannedAction::Keep, vec![]));
        };
        let is_change = method == Method::PATCH;
        let action = if self.before(service).is_some() { PlannedAction::Update } else { PlannedAction::Create };
        if !self.images.contains_key(&service.key) {
            return Ok(planned(action, if is_change { vec!["image".to_owned()] } else { vec![] }));
        }
        if let Some(Value::Object(labels)) = body.pointer_mut("/spec/machine/labels").filter(|_| is_change) {
            // A new mark alone is no reason to replace machines.
            labels.remove(MARK);
        }
        let mut fields = coming.leave_out(&mut body);
        match self.rehearse(method, &path, &body).await {
            Ok(changes) if is_change => {
                if changes.by_replacement.is_empty() && fields.is_empty() {
                    self.alike.insert(service.name.clone());
                }
                fields.extend(changes.by_replacement.into_iter().chain(changes.at_once));
                let fields: BTreeSet<String> = fields.into_iter().filter(|field| field != SUM).collect();
                Ok(planned(if fields.is_empty() { PlannedAction::Keep } else { action }, fields.into_iter().collect()))
            }
            Err(failure) if !self.is_freed(&failure) => Err(refused(service, failure)),
            _ => Ok(planned(action, vec![])),
        }
    }

    /// Words about the fields in which a service differs from its file, though that says the same as at the last `up`.
    pub async fn by_hand(&self, service: &Service) -> Option<String> {
        let (there, wanted) = (self.before(service)?, self.wanted(service).ok()?);
        let (had, says) = (&there.spec["machine"], &wanted.spec["machine"]);
        if had["labels"][MARK] != says["labels"][MARK] {
            return None;
        }
        let mut spec = json!({ "machine": difference(had, says) });
        if there.spec[SUM] == wanted.spec[SUM] {
            spec["replicas"] = service.replicas.into();
        }
        let path = self.job.one("services", &service.name);
        let changes = self.rehearse(Method::PATCH, &path, &json!({ "spec": spec })).await.ok()?;
        let fields = [changes.by_replacement, changes.at_once].concat().join(", ");
        let name = &service.name;
        (!fields.is_empty())
            .then(|| format!("service {name} was changed by hand ({fields}): that stays until the file changes it"))
    }

    /// A note if the tenant's quota or limits do not allow all machines of these services.
    pub fn limit_note(&self, services: &[Service], removed: &[Present]) -> Option<String> {
        let planned = |service: &Service| {
            let (name, mut spec) = (service.name.parse().ok()?, self.wanted(service).ok()?.spec);
            // A replica count that was set manually stays until the file changes.
            if let Some(present) = self.before(service).filter(|it| it.spec[SUM] == spec[SUM] && !service.every_node) {
                spec["replicas"] = present.wanted.into();
            }
            // The image may not be pulled yet, and does not affect the result.
            spec["machine"]["image"] = "image".into();
            let spec: ServiceSpec = serde_json::from_slice(spec.to_string().as_bytes()).ok()?;
            spec.into_domain(&name, None).ok().map(|spec| (name, spec))
        };
        let services: Vec<_> = services.iter().filter_map(planned).collect();
        let removed: Vec<_> = removed.iter().filter_map(|service| service.name.parse().ok()).collect();
        let reason = self.job.site.exceeded_limit(&services, &removed)?;
        Some(format!("some machines will not be created, because {reason}"))
    }

    /// Creates a service, or changes it if its files or its image have changed.
    pub async fn apply(&self, service: &Service) -> Result<()> {
        let name = &service.name;
        let Some((method, path, body)) = self.request(service)? else {
            let done = match self.has_written("create-service", service) {
                true => "made",
                false if self.is_changed(service) => "changed",
                false => "as planned",
            };
            self.job.say(format!("service {name} is {done}"));
            return Ok(());
        };
        let deadline = Instant::now() + self.job.patience;
        let Changed { changes } = loop {
            match self.job.send(method.clone(), &path, &body).await {
                Ok(changed) => break changed,
                Err(failure) if self.is_freed(&failure) && Instant::now() < deadline => {
                    self.job.site.phase(&failure.refusal.message);
                    sleep(LOOKS.1).await;
                }
                Err(failure) => return Err(refused(service, failure)),
            }
        };
        self.job.say(match method {
            Method::PATCH if changes == ServiceChanges::default() => format!("service {name} is as planned"),
            Method::PATCH => format!("service {name} is changed"),
            _ if path.ends_with("/resume") => format!("service {name}: its last update goes on"),
            _ => format!("service {name} is made"),
        });
        Ok(())
    }

    /// Starts exited machines of a service again, unless this `up` creates or replaces them.
    pub async fn rerun(&self, service: &Service, exited: &[&Machine]) -> Result<()> {
        let is_new = self.has_written("create-service", service);
        let Some(before) = self.before(service).filter(|_| !exited.is_empty() && !is_new) else { return Ok(()) };
        let now = self.job.find::<Present>("services", &service.name).await?;
        if now.is_none_or(|now| now.template != before.template) {
            return Ok(());
        }
        for machine in exited.iter().filter(|machine| !self.job.site.has_written("start-machine", &machine.id)) {
            if before.machines.iter().any(|it| it.name == machine.name && it.template == before.template && !it.leaving)
            {
                let path = format!("{}/start", self.job.one("machines", &machine.name));
                if_there(self.job.write(Method::POST, &path, &json!({})).await)?;
            }
        }
        Ok(())
    }

    /// Whether a request was refused only for a port that will soon be released.
    fn is_freed(&self, failure: &Failure) -> bool {
        let refusal = &failure.refusal;
        let port = refusal.value.as_ref().and_then(|value| value.parse().ok());
        failure.class == Class::Conflict
            && refusal.field.as_deref() == Some("publish")
            && port.is_some_and(|port: u16| self.freed.contains(&port))
    }

    /// Looks at a service until it is far enough. `ends` includes the end of its update: no old machine answers any more.
    pub async fn watch(&self, service: &Service, until: Until, ends: bool) -> Result<()> {
        let (job, name) = (&self.job, &service.name);
        let look = format!("smartnode service inspect {name}");
        let (deadline, before) = (Instant::now() + job.patience, self.rollout_before(service));
        let (mut output, mut stuck_since, mut pause) = (LastOutput::default(), None::<Instant>, LOOKS.0);
        let failed = |output: &LastOutput, failure| output.add_to(located(&["services", &service.key], "", failure));
        loop {
            let Answer { item: there, .. } = job.get::<Answer<Present>>(&job.one("services", name)).await?;
            output.read(job, &there.rollout, there.template, &there.machines).await;
            let is_far = match is_reached(&there, before.as_ref(), until) {
                Ok(is_far) => is_far,
                Err(why) => return Err(failed(&output, Failure::new(codes::FAILED, why).hint(look))),
            };
            let ending = if ends { ending(&there, before.as_ref()) } else { Ending::Over };
            stuck_since = stuck_since.or_else(|| Some(Instant::now())).filter(|_| ending == Ending::Stuck);
            let is_stuck = stuck_since.is_some_and(|since| since.elapsed() >= STUCK);
            if is_far && (ending == Ending::Over || is_stuck) {
                let created = there.machines.len();
                if let Some(reason) = there.waiting.as_ref().filter(|_| ends && created < there.wanted as usize) {
                    job.say(format!("{name}: only {created}/{} machines created: {reason}", there.wanted));
                }
                tell_unproven(job, &there, before.as_ref().filter(|_| ends));
                return Ok(());
            }
            let why =
                there.machines.iter().rev().find_map(|machine| machine.reason.as_ref()).or(there.waiting.as_ref());
            let why = why.map(|why| format!(" ({why})")).unwrap_or_default();
            let open = if ending == Ending::Open { ", and is being updated" } else { "" };
            let words = format!("{name} has {} of {} ready{open}{why}", there.ready, there.wanted);
            if Instant::now() >= deadline && is_far && until == Until::Started {
                job.say(format!("{words}. To see how that ends: {look}"));
                return Ok(());
            }
            if Instant::now() >= deadline {
                let hint = format!("{look}; to wait longer, use --timeout 10m");
                return Err(failed(&output, Failure::new("timeout", words).hint(hint)));
            }
            job.site.phase(&words);
            sleep(pause).await;
            pause = LOOKS.1.min(2 * pause);
        }
    }
}

/// Adds the place in the files to a refusal. Most fields have the same name in both.
fn refused(service: &Service, failure: Failure) -> Failure {
    let (field, value) = (failure.refusal.field.clone(), failure.refusal.value.clone());
    let key = match field.as_deref().unwrap_or_default() {
        "publish" => "ports",
        "env" => "environment",
        "network" => "networks",
        "replicas" | "node" | "cpu_millis" | "memory_bytes" | "burst_cpu_millis" | "burst_memory_bytes" => "deploy",
        field => field,
    };
    let failure = located(&["services", &service.key, key], &value.unwrap_or_default(), failure);
    if failure.class == Class::Invalid { failure.hint("change it there, and repeat the command") } else { failure }
}

/// Reports problems of machines that have been started.
pub async fn tell_troubles(job: &Job<'_>, machines: Vec<Machine>) {
    let mut shown = 0;
    for Machine { name, status, .. } in machines {
        let words = match (status.state, status.reason, status.exit_code) {
            (MachineState::Running, Some(why), _) => {
                job.say(format!("{name} is running, with a problem: {why}"));
                continue;
            }
            (MachineState::Restarting, Some(why), _) if fabric::model::is_host_interruption(&why) => {
                job.say(format!("{name} is restarting: {why}"));
                continue;
            }
            (MachineState::Restarting, Some(why), _) => format!("{name} does not stay up: {why}"),
            (MachineState::Exited, _, Some(code)) if code != 0 => format!("{name} has ended with {code}"),
            _ => continue,
        };
        shown += 1;
        let last = if shown <= SHOWN_MAX { last_lines(job, &name).await } else { String::new() };
        match last.is_empty() {
            true => job.say(format!("{words}. Its output: smartnode logs {name}")),
            false => job.say(format!("{words}. {LAST_LINES}its log:{last}")),
        }
    }
}

/// Reports new machines that have taken the place of old ones although no health check has passed yet. `before` is the
/// state of the service's update when this `up` began.
fn tell_unproven(job: &Job<'_>, service: &Present, before: Option<&Rollout>) {
    let is_updated = before.is_some_and(|before| *before != service.rollout);
    let waits = |machine: &&ServiceMachine| {
        machine.template == service.template && !machine.ready && machine.health == Some(Health::Starting)
    };
    for ServiceMachine { name, .. } in service.machines.iter().filter(waits).filter(|_| is_updated) {
        job.say(format!("{name} is new and runs, but its health check has not passed yet"));
    }
}
