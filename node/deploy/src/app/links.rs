//! Links between a tenant's apps: service bindings, and queues that one app sends to and another consumes.
//!
//! Both connect directly over a shared network. They bypass the ingress, so they cannot wake an app that has scaled to
//! zero.

use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{APP_LABEL, AppBinding};

use super::manifest::{Manifest, QUEUE, QUEUE_CONSUMER, SERVICE};
use super::rollout::{ScalingPatch, ServicePatch, patch_service};
use super::service::Service;
use super::version::{self, WorkerInfo};
use crate::client::DeployJob;

/// The bindings of another app.
pub(crate) struct Peer {
    name: String,
    bindings: Vec<AppBinding>,
    dead_letter_queues: Vec<String>,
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
            && let Some(info) = version::current(job, &service).await
        {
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

fn consumes(bindings: &[AppBinding], queue: &str) -> bool {
    bindings.iter().any(|binding| binding.kind == QUEUE_CONSUMER && binding.name == queue)
}

/// Describes each dead-letter queue of `source` that `consumer` waits for in vain.
fn undelivered_dead_letters(source: &Peer, consumer: &Peer) -> Vec<String> {
    let describe = |queue: &String| {
        format!(
            "app {} will not receive the failed messages of app {1}, because dead-letter queue {queue} stays on the \
             volume of {1}; move the consumer of {queue} to {1}",
            consumer.name, source.name
        )
    };
    let mut notes: Vec<String> =
        source.dead_letter_queues.iter().filter(|queue| consumes(&consumer.bindings, queue)).map(describe).collect();
    notes.dedup();
    notes
}

/// Points each queue binding at the queue's consumer. Returns notes for the user.
pub(crate) fn connect_queues(app: &str, manifest: &mut Manifest, peers: &[Peer]) -> Result<Vec<String>> {
    let (own, mut notes) = (manifest.bindings(), Vec::new());
    for binding in own.iter().filter(|binding| [QUEUE, QUEUE_CONSUMER].contains(&binding.kind.as_str())) {
        let queue = binding.target.as_ref().unwrap_or(&binding.name);
        let others = peers.iter().filter(|peer| consumes(&peer.bindings, queue)).map(|peer| peer.name.as_str());
        let consumers: Vec<&str> = others.chain(consumes(&own, queue).then_some(app)).collect();
        if let [first, second, ..] = consumers[..] {
            let message = format!("apps {first} and {second} both consume queue {queue}, which can have one consumer");
            return Err(Failure::new("conflict", message).hint("remove queues.consumers from one of them"));
        }
        if binding.kind == QUEUE {
            manifest.set_consumer(&binding.name, consumers.first().copied().filter(|consumer| *consumer != app));
            notes.extend(consumers.is_empty().then(|| {
                format!(
                    "no app consumes queue {queue}, so its messages stay on the volume of {app}; to send new ones to \
                     another app, deploy the consumer and then {app} again"
                )
            }));
            continue;
        }
        let sends_elsewhere =
            |it: &AppBinding| it.kind == QUEUE && it.target.as_ref() == Some(queue) && it.app.as_deref() != Some(app);
        for Peer { name, .. } in peers.iter().filter(|peer| peer.bindings.iter().any(sends_elsewhere)) {
            notes.push(format!("app {name} does not send queue {queue} to {app} yet; deploy {name} again"));
        }
    }
    let own = Peer { name: app.to_owned(), bindings: own, dead_letter_queues: manifest.dead_letter_queues() };
    for peer in peers {
        notes.extend(undelivered_dead_letters(peer, &own));
        notes.extend(undelivered_dead_letters(&own, peer));
    }
    Ok(notes)
}

/// Reports the links of a deployed app that cannot work, and keeps their targets from scaling to zero.
pub(crate) async fn check_targets(job: &DeployJob<'_>, app: &Service, info: &WorkerInfo) -> Result<()> {
    for binding in &info.bindings {
        let Some(name) = binding.app.as_ref().filter(|name| **name != app.name) else { continue };
        let report = |problem: String| job.note(format!("env.{} will fail: app {name} {problem}", binding.name));
        let Some(target) = job.find::<Service>(name).await?.filter(Service::is_app) else {
            report("does not exist; deploy it under that name".to_owned());
            continue;
        };
        let networks = &app.spec.machine.networks;
        if version::current(job, &target).await.is_none_or(|it| it.workerd.is_none() && !it.is_static) {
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

    fn manifest(manifest: &Value) -> Manifest {
        Manifest::parse(manifest.to_string().as_bytes()).unwrap()
    }

    /// Deploys `own` as the app `shop`, and returns the consumer of its first binding with the notes.
    fn connect(own: &Value, others: &[(&str, &Value)]) -> Result<(Option<String>, String)> {
        let peer = |(name, it): &(&str, &Value)| Peer {
            name: (*name).to_owned(),
            bindings: manifest(it).bindings(),
            dead_letter_queues: manifest(it).dead_letter_queues(),
        };
        let mut own = manifest(own);
        let notes = connect_queues("shop", &mut own, &others.iter().map(peer).collect::<Vec<_>>())?;
        Ok((own.bindings().remove(0).app, notes.join("\n")))
    }

    #[test]
    fn queue_is_connected_to_its_only_consumer() {
        let producer = json!({ "bindings": { "Q": { "type": "queue", "queue": "jobs" } } });
        let consumer = json!({ "consumers": { "jobs": {} } });
        let both = json!({ "bindings": producer["bindings"], "consumers": consumer["consumers"] });
        assert_eq!(connect(&producer, &[("mailer", &consumer)]).unwrap(), (Some("mailer".into()), String::new()));
        assert_eq!(connect(&both, &[]).unwrap(), (None, String::new()));
        assert!(connect(&producer, &[]).unwrap().1.starts_with("no app consumes queue jobs"));
        assert!(connect(&consumer, &[("web", &producer)]).unwrap().1.ends_with("deploy web again"));
        assert!(connect(&consumer, &[("mailer", &consumer)]).is_err());
        assert!(connect(&producer, &[("a", &consumer), ("b", &consumer)]).is_err());
    }

    #[test]
    fn consumer_of_a_foreign_dead_letter_queue_is_reported_in_either_order() {
        let source = json!({ "consumers": { "jobs": { "dead_letter_queue": "dead" } } });
        let consumer = json!({ "consumers": { "dead": { "dead_letter_queue": null } } });
        assert!(connect(&consumer, &[("mailer", &source)]).unwrap().1.ends_with("consumer of dead to mailer"));
        assert!(connect(&source, &[("audit", &consumer)]).unwrap().1.ends_with("consumer of dead to shop"));
        assert_eq!(connect(&source, &[]).unwrap().1, "");
    }
}
