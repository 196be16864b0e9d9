//! The prediction of `protect status` is never better than what happens. The step `lose NODE` cuts a node's power, and
//! this oracle then waits for every recovery that was promised. After `lose site`, it checks the other site's standbys.
//! The backups are in a directory of the hosts, so nothing else may count for the loss of a site.
#![expect(clippy::disallowed_methods, reason = "measures real time")]

use std::time::Instant;

use fabric::testing::deadline;
use serde_json::Value;

use crate::machines::{is_running, owner, pid};
use crate::sites::other_site;
use crate::soak::inventory::{array, text};
use crate::soak::oracle::{Failure, Oracle, Outcome};
use crate::soak::step::{Step, host_index};
use crate::soak::world::{World, retry};

const LOSE_SITE: &str = "lose site";

/// A unit that should recover, as it was before the loss.
struct Promise {
    prediction: Value,
    /// The running machines that are restarted if they exit.
    machines: Vec<Value>,
    volumes: Vec<Value>,
}

#[derive(Default)]
pub(super) struct Predictions {
    promises: Vec<Promise>,
    /// When the predictions were requested.
    predicted: Option<Instant>,
}

fn lost_host(step: &Step) -> Option<usize> {
    host_index(step.command.strip_prefix("lose ")?)
}

/// The name of a machine's service, or its own.
fn workload(machine: &Value) -> &str {
    machine["spec"]["labels"]["service"].as_str().unwrap_or(text(&machine["name"]))
}

fn is_member(unit: &Value, machine: &Value) -> bool {
    let labels = &machine["spec"]["labels"];
    match text(&unit["kind"]) {
        "machine" => labels["service"].is_null() && machine["name"] == unit["name"],
        kind => labels[kind] == unit["name"],
    }
}

fn list(world: &World, site: usize, unit: &Value, collection: &str) -> Option<Vec<Value>> {
    let listed = world.get(site, &format!("/v1/tenants/{}/{collection}", text(&unit["tenant"])))?;
    Some(array(&listed["items"]).to_vec())
}

impl Promise {
    fn record(world: &World, site: usize, prediction: &Value) -> Option<Self> {
        let mut machines = list(world, site, prediction, "machines")?;
        machines.retain(|it| is_member(prediction, it) && is_running(it) && it["spec"]["restart"] == "always");
        machines.retain(|it| it["desired"] == "running" && it["spec"]["labels"]["drill"].is_null());
        let mut volumes = list(world, site, prediction, "volumes")?;
        volumes.retain(|volume| machines.iter().any(|machine| array(&volume["machines"]).contains(&machine["name"])));
        Some(Promise { prediction: prediction.clone(), machines, volumes })
    }

    /// The first workload that has not recovered as predicted.
    fn find_outage(&self, now: &[Value], lost: usize) -> Option<&str> {
        let allows_restart = self.prediction["node"]["impact"] == "restart";
        let serves = |name: &str, machine: &Value| {
            let has_kept_running =
                self.machines.iter().any(|old| old["id"] == machine["id"] && pid(old) == pid(machine));
            let is_up = workload(machine) == name && is_running(machine) && owner(machine) != Some(lost);
            is_up && (allows_restart || has_kept_running)
        };
        self.machines.iter().map(workload).find(|name| !now.iter().any(|machine| serves(name, machine)))
    }

    /// The first volume whose failover has discarded more than the predicted seconds of writes.
    fn find_excess_loss<'a>(&self, now: &'a [Value]) -> Option<&'a Value> {
        let bound_ms = self.prediction["node"]["lost_writes_seconds"].as_u64()? * 1_000;
        now.iter().find(|volume| {
            let Some(old) = self.volumes.iter().find(|old| old["id"] == volume["id"]) else { return false };
            let is_new = |loss: &&Value| array(&old["losses"]).iter().all(|known| known["at_ms"] != loss["at_ms"]);
            let time = |loss: &Value, field: &str| loss[field].as_u64().unwrap_or_default();
            let mut losses = array(&volume["losses"]).iter().filter(is_new);
            losses.any(|loss| time(loss, "until_ms").saturating_sub(time(loss, "synced_ms")) > bound_ms)
        })
    }

    /// The first volume for which the other site lacks a standby within the bound, `elapsed_ms` after the prediction.
    fn find_missing_standby(&self, standbys: &[Value], elapsed_ms: u64) -> Option<&Value> {
        let bound_ms = self.prediction["site"]["lost_writes_seconds"].as_u64().map_or(u64::MAX, |it| it * 1_000);
        let is_recent = |standby: &&Value| {
            let age_ms = standby["age_ms"].as_u64().filter(|_| standby["role"] == "standby");
            age_ms.is_some_and(|age_ms| age_ms.saturating_sub(elapsed_ms) <= bound_ms)
        };
        let has_standby = |volume: &Value| {
            standbys.iter().filter(is_recent).any(|standby| array(&standby["volumes"]).contains(&volume["name"]))
        };
        self.volumes.iter().find(|volume| volume["node"].is_string() && !has_standby(volume))
    }

    fn check_site(&self, world: &World, lost: usize, predicted: Instant) -> Result<(), String> {
        let standbys = list(world, other_site(lost), &self.prediction, "standbys").unwrap_or_default();
        let missing = self.find_missing_standby(&standbys, predicted.elapsed().as_millis() as u64);
        missing.map_or(Ok(()), |it| Err(format!("{} has no recent standby in {}", it["name"], Value::from(standbys))))
    }

    fn check(&self, world: &World, site: usize, lost: usize) -> Result<(), String> {
        retry(deadline(), || {
            let machines = list(world, site, &self.prediction, "machines").ok_or("no node responds")?;
            self.find_outage(&machines, lost).map_or(Ok(()), |name| Err(format!("{name} is down")))
        })?;
        let volumes = list(world, site, &self.prediction, "volumes").unwrap_or_default();
        self.find_excess_loss(&volumes).map_or(Ok(()), |it| Err(format!("{} lost {}", it["name"], it["losses"])))
    }
}

impl Oracle for Predictions {
    fn before(&mut self, world: &World, site: usize, step: &Step) {
        self.promises.clear();
        // Workers cannot list the machines of other nodes.
        let has_other_voter = |lost| world.members_of(site).into_iter().any(|at| at != lost && world.is_voter(at));
        let is_site = step.command == LOSE_SITE;
        if world.has_faults() || !(is_site || lost_host(step).is_some_and(has_other_voter)) {
            return;
        }
        let asked = Instant::now();
        let report = world.get(site, "/v1/survival?consistency=linearizable").unwrap_or_default();
        let recovers = |unit: &&Value| match is_site {
            true => unit["site"]["impact"] == "manual",
            false => ["no-downtime", "restart"].contains(&text(&unit["node"]["impact"])),
        };
        let units = array(&report["items"]).iter().filter(recovers);
        self.promises = units.filter_map(|unit| Promise::record(world, site, unit)).collect();
        self.predicted = Some(asked);
    }

    fn after(&mut self, world: &mut World, outcome: &Outcome<'_>) -> Vec<Failure> {
        let Some(predicted) = self.predicted.take() else { return Vec::new() };
        let broken = self.promises.drain(..).filter_map(|promise| {
            let details = match lost_host(outcome.step) {
                Some(lost) => promise.check(world, outcome.site, lost).err()?,
                None => promise.check_site(world, outcome.site, predicted).err()?,
            };
            Some(Failure::new("optimistic prediction", format!("{details}, despite {}", promise.prediction)))
        });
        broken.collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn replica(node: &str, pid: u64) -> Value {
        let (spec, status) = (json!({"labels": {"service": "web"}}), json!({"state": "running", "pid": pid}));
        json!({"id": "1", "spec": spec, "status": status, "placement": {"node": node, "confirmed": true}})
    }

    #[test]
    fn restart_or_larger_loss_than_predicted_is_reported() {
        let promise = |impact: &str| Promise {
            prediction: json!({"node": {"impact": impact, "lost_writes_seconds": 60}}),
            machines: vec![replica("n1", 7)],
            volumes: vec![json!({"id": "a"})],
        };
        assert_eq!(promise("restart").find_outage(&[replica("n1", 7)], 0), Some("web"));
        assert_eq!(promise("restart").find_outage(&[replica("n2", 8)], 0), None);
        assert_eq!(promise("no-downtime").find_outage(&[replica("n2", 8)], 0), Some("web"));
        let volume =
            |until_ms: u64| [json!({"id": "a", "losses": [{"at_ms": 1, "synced_ms": 0, "until_ms": until_ms}]})];
        assert!(promise("restart").find_excess_loss(&volume(60_000)).is_none());
        assert!(promise("restart").find_excess_loss(&volume(60_001)).is_some());
    }

    #[test]
    fn missing_or_older_standby_than_predicted_is_reported() {
        let (prediction, volumes) =
            (json!({"site": {"lost_writes_seconds": 4}}), vec![json!({"name": "a", "node": "n1"})]);
        let promise = Promise { prediction, machines: Vec::new(), volumes };
        let standby = |age_ms: u64| [json!({"role": "standby", "volumes": ["a"], "age_ms": age_ms})];
        assert!(promise.find_missing_standby(&standby(5_000), 1_000).is_none());
        assert!(promise.find_missing_standby(&standby(5_001), 1_000).is_some());
        assert!(promise.find_missing_standby(&[], 0).is_some());
    }
}
