//! Links between a tenant's apps: service bindings, and stores that one app holds and another binds.
//!
//! Except for KV, they connect directly over a shared network. They bypass the ingress, so they cannot wake an app that
//! has scaled to zero.

use std::collections::BTreeSet;

use fabric::Code;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{APP_LABEL, AppBinding, app_stores_service};

use super::manifest::{QUEUE, QUEUE_CONSUMER, SERVICE};
use super::rollout::{ScalingPatch, ServicePatch, patch_service};
use super::service::{Service, parse_version};
use super::store_record::Kind;
use super::version::{self, WorkerInfo};
use super::{copies, home, scope};
use crate::client::DeployJob;

/// The bindings of another app.
pub(crate) struct Peer {
    name: String,
    bindings: Vec<AppBinding>,
    dead_letter_queues: Vec<String>,
}

/// The description of another app's version. An unreadable one is an error, since it may have any links.
async fn read_peer(job: &DeployJob<'_>, app: &str, number: u32) -> Result<Option<WorkerInfo>> {
    match version::read(job, app, number).await {
        Ok(read) => Ok(read.map(|(_, info)| info)),
        Err(mut failure) => {
            failure.refusal.message = format!("failed to read the bindings of app {app}: {}", failure.refusal.message);
            Err(failure.hint(format!("retry when its image is available, or run `smartnode service delete {app}`")))
        }
    }
}

/// The tenant's other Workers projects that can have links.
pub(crate) async fn peers(job: &DeployJob<'_>, app: &str) -> Result<Vec<Peer>> {
    let mut peers = Vec::new();
    for service in job.list::<Service>(Some(APP_LABEL)).await? {
        let machine = &service.spec.machine;
        let can_link = !machine.networks.is_empty() || !machine.volumes.is_empty();
        if service.is_app()
            && service.name != app
            && can_link
            && let Some(mut info) = read_peer(job, &service.name, service.version()).await?
        {
            if copies::is_copy(&service) {
                info.bindings.retain(|it| it.kind != QUEUE_CONSUMER && it.app.is_some());
                info.dead_letter_queues.clear();
            }
            peers.push(Peer {
                name: service.name,
                bindings: info.bindings,
                dead_letter_queues: info.dead_letter_queues,
            });
        }
    }
    Ok(peers)
}

/// The first app that has a service binding to `app`.
pub(crate) fn caller_of<'a>(peers: &'a [Peer], app: &str) -> Option<&'a str> {
    let calls = |binding: &AppBinding| binding.kind == SERVICE && binding.app.as_deref() == Some(app);
    peers.iter().find(|peer| peer.bindings.iter().any(calls)).map(|peer| peer.name.as_str())
}

/// The first queue on the volume of `app` to which another app sends.
pub(crate) fn incoming_queue(peers: &[Peer], app: &str) -> Option<String> {
    let mut bindings = peers.iter().flat_map(|peer| &peer.bindings);
    bindings.find(|it| it.kind == QUEUE && it.app.as_deref() == Some(app))?.target.clone()
}

/// Describes a queue whose `home` has no companion. It cannot get one if there is an `obstacle`.
pub(crate) fn queue_outage_note(home: &str, queue: &str, obstacle: Option<&str>) -> String {
    let remedy = match obstacle {
        Some(reason) => format!("it cannot have the service {}, because it {reason}", app_stores_service(home)),
        None => format!("to change that, run in its directory: smartnode app deploy --name {home} --instances 1..2"),
    };
    format!("queue {queue} accepts no messages while app {home} is down; {remedy}")
}

/// The other apps whose running versions depend on an app.
#[derive(Default)]
pub(crate) struct Dependants {
    pub callers: Vec<String>,
    /// They bind databases, buckets or queues on its volume.
    pub of_volume: Vec<String>,
    pub of_kv: Vec<String>,
}

pub(crate) async fn dependants(job: &DeployJob<'_>, app: &str) -> Result<Dependants> {
    let mut found = Dependants::default();
    for service in job.list::<Service>(Some(APP_LABEL)).await? {
        let machine = &service.spec.machine;
        let Some(name) = machine.labels.get(APP_LABEL).filter(|name| *name != app) else { continue };
        let Some(number) = parse_version(name, &machine.image) else { continue };
        let Some(info) = read_peer(job, name, number).await? else { continue };
        for binding in info.bindings.iter().filter(|binding| binding.app.as_deref() == Some(app)) {
            let apps = match Kind::of(binding) {
                None => &mut found.callers,
                Some(Kind::Kv) => &mut found.of_kv,
                Some(_) => &mut found.of_volume,
            };
            if !apps.contains(name) {
                apps.push(name.clone());
            }
        }
    }
    Ok(found)
}

/// Refuses a link that the `current` version lacks, if the caller's token is limited to this app.
pub(crate) fn check_scope(job: &DeployJob<'_>, current: Option<&WorkerInfo>, new: &WorkerInfo) -> Result<()> {
    let links = |info: &WorkerInfo| -> BTreeSet<String> {
        let services = info.bindings.iter().filter(|binding| binding.kind == SERVICE);
        let calls = services.filter_map(|binding| Some(format!("call app {}", binding.app.as_ref()?)));
        let record = info.record();
        let stores = record.bound().filter_map(|store| {
            let verb = if store.is_consumed { "consume" } else { "bind" };
            Some(format!("{verb} the {} {} of app {}", store.kind.noun(), store.name, store.home.as_ref()?))
        });
        calls.chain(stores).collect()
    };
    links(new).difference(&current.map(links).unwrap_or_default()).try_for_each(|link| scope::forbid(job, link))
}

impl Peer {
    /// The home of a queue that the app consumes.
    fn consumed_home(&self, queue: &str) -> Option<&str> {
        let binding = self.bindings.iter().find(|it| it.kind == QUEUE_CONSUMER && it.name == queue)?;
        Some(binding.app.as_deref().unwrap_or(&self.name))
    }

    /// The apps whose volumes have the queues that this app consumes.
    fn consumed_homes(&self) -> impl Iterator<Item = &str> {
        self.bindings.iter().filter_map(|binding| self.consumed_home(&binding.name))
    }
}

/// Describes each dead-letter queue of `source` that `consumer` waits for in vain.
fn undelivered_dead_letters(source: &Peer, consumer: &Peer) -> Vec<String> {
    let describe = |queue: &String| {
        format!(
            "app {} will not receive the failed messages of app {1}, because dead-letter queue {queue} stays on the \
             volume that has their queue; move the consumer of {queue} to {1}",
            consumer.name, source.name
        )
    };
    let is_elsewhere = |queue: &&String| {
        consumer.consumed_home(queue).is_some_and(|home| source.consumed_homes().all(|it| it != home))
    };
    let mut notes: Vec<String> = source.dead_letter_queues.iter().filter(is_elsewhere).map(describe).collect();
    notes.dedup();
    notes
}

/// Checks that each queue of a new version has at most one consumer. Returns notes for the user.
pub(crate) fn check_queues(app: &str, info: &WorkerInfo, peers: &[Peer]) -> Result<Vec<String>> {
    let (bindings, dead_letter_queues) = (info.bindings.clone(), info.dead_letter_queues.clone());
    let (own, mut notes) = (Peer { name: app.to_owned(), bindings, dead_letter_queues }, Vec::new());
    for binding in own.bindings.iter().filter(|binding| Kind::of(binding) == Some(Kind::Queue)) {
        let (queue, home) = (binding.target.as_ref().unwrap_or(&binding.name), binding.app.as_deref().unwrap_or(app));
        let consumers = peers.iter().chain([&own]).filter(|peer| peer.consumed_home(queue).is_some());
        let consumers: Vec<&str> = consumers.map(|peer| peer.name.as_str()).collect();
        if let [first, second, ..] = consumers[..] {
            let message = format!("apps {first} and {second} both consume queue {queue}, which can have one consumer");
            return Err(Failure::new(Code::Conflict, message).hint("remove queues.consumers from one of them"));
        }
        if consumers.is_empty() {
            notes.push(format!("no app consumes queue {queue} yet, so its messages stay on the volume of {home}"));
        }
        for Peer { name, bindings, .. } in peers.iter().filter(|_| binding.kind == QUEUE_CONSUMER) {
            let mut sending = bindings.iter().filter(|it| it.kind == QUEUE && it.target.as_ref() == Some(queue));
            if sending.any(|it| it.app.as_ref().unwrap_or(name) != home) {
                notes.push(format!("app {name} does not send queue {queue} to {app} yet; deploy {name} again"));
            }
        }
    }
    for peer in peers {
        notes.extend(undelivered_dead_letters(peer, &own));
        notes.extend(undelivered_dead_letters(&own, peer));
    }
    Ok(notes)
}

/// Reports the links of a deployed app that cannot work, and keeps their targets from scaling to zero.
pub(crate) async fn check_targets(job: &DeployJob<'_>, app: &Service, info: &WorkerInfo) -> Result<()> {
    for binding in info.bindings.iter().filter(|binding| Kind::of(binding) != Some(Kind::Kv)) {
        let Some(name) = binding.app.as_ref().filter(|name| **name != app.name) else { continue };
        let report = |problem: String| job.note(format!("env.{} will fail: app {name} {problem}", binding.name));
        let companion = if binding.kind == SERVICE { None } else { home::find_companion(job, name).await? };
        let Some(target) = companion.or(job.find::<Service>(name).await?.filter(Service::is_app)) else {
            report("does not exist; deploy it under that name".to_owned());
            continue;
        };
        let networks = &app.spec.machine.networks;
        let running = if target.is_app() { version::current(job, &target).await } else { None };
        if let (Some(running), Some(queue)) = (&running, &binding.target)
            && binding.kind == QUEUE
            && home::key_of(&target).is_some()
        {
            job.note(queue_outage_note(name, queue, running.volume_reason()));
        }
        if target.is_app() && running.is_none_or(|it| it.workerd.is_none() && !it.is_static) {
            report("does not run on workerd; deploy it with --engine workerd".to_owned());
        } else if !target.spec.machine.networks.iter().any(|it| networks.iter().any(|own| own.network == it.network)) {
            report(format!("shares no network with {}; deploy both with --network default", app.name));
        } else if let Some(scaling) = target.spec.scaling.filter(|scaling| scaling.min == 0) {
            let scaling = Some(Some(ScalingPatch { min: 1, max: scaling.max, cpu_percent: scaling.cpu_percent }));
            let replicas = Some(target.wanted.max(1));
            patch_service(job, name, ServicePatch { scaling, replicas, ..ServicePatch::default() }).await?;
            job.note(format!("app {name} no longer scales to zero, because env.{} cannot wake it", binding.name));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Deploys `own` as the app `shop`, and returns the notes.
    fn check(own: &Value, others: &[(&str, &Value)]) -> Result<String> {
        let parse = |info: &Value| serde_json::from_value::<WorkerInfo>(info.clone()).unwrap();
        let peer = |(name, it): &(&str, &Value)| Peer {
            name: (*name).to_owned(),
            bindings: parse(it).bindings,
            dead_letter_queues: parse(it).dead_letter_queues,
        };
        Ok(check_queues("shop", &parse(own), &others.iter().map(peer).collect::<Vec<_>>())?.join("\n"))
    }

    fn producer(home: Option<&str>) -> Value {
        json!({ "bindings": [{ "name": "Q", "kind": QUEUE, "target": "jobs", "app": home }] })
    }

    fn consumer(queue: &str, home: Option<&str>) -> Value {
        json!({ "bindings": [{ "name": queue, "kind": QUEUE_CONSUMER, "app": home }] })
    }

    #[test]
    fn queue_has_one_consumer_at_the_home_of_its_producers() {
        let own = consumer("jobs", None);
        assert_eq!(check(&producer(Some("mailer")), &[("mailer", &own)]).unwrap(), "");
        assert_eq!(check(&consumer("jobs", Some("web")), &[("web", &producer(None))]).unwrap(), "");
        assert!(check(&producer(None), &[]).unwrap().starts_with("no app consumes queue jobs"));
        assert!(check(&own, &[("web", &producer(None))]).unwrap().ends_with("deploy web again"));
        assert!(check(&own, &[("mailer", &own)]).is_err());
        assert!(check(&producer(None), &[("a", &own), ("b", &own)]).is_err());
    }

    #[test]
    fn consumer_of_a_dead_letter_queue_on_another_volume_is_reported_in_either_order() {
        let source = json!({ "bindings": consumer("jobs", None)["bindings"], "dead_letter_queues": ["dead"] });
        let own = consumer("dead", None);
        assert!(check(&own, &[("mailer", &source)]).unwrap().ends_with("consumer of dead to mailer"));
        assert!(check(&source, &[("audit", &own)]).unwrap().ends_with("consumer of dead to shop"));
        assert_eq!(check(&consumer("dead", Some("mailer")), &[("mailer", &source)]).unwrap(), "");
        assert_eq!(check(&source, &[]).unwrap(), "");
    }
}
