//! Keeps machines down that have taken more than their tenant may, and measures their disks for that.
//!
//! Few file systems have quotas, so a disk is measured by walking it. That is done only when the host's disk has lost enough
//! space for the machine to have reached its cap, and now and then.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::events::Happening;
use fabric::human;
use fabric::ids::MachineId;
use smartnode_member::cluster::{Cluster, pause};
use tokio::time::Instant;

use crate::hosting::Hosting;

/// Pause between two looks.
const LOOK: Duration = Duration::from_secs(1);
/// A disk is measured again after this at the latest: others may have freed what it has taken.
const AGAIN: Duration = Duration::from_secs(120);
/// After a measurement a disk rests so many times as long as that took.
const REST: u32 = 20;

/// The event of a machine that this node has stopped.
pub fn stopped(cluster: &Cluster, machine: MachineId, why: &str) -> Happening {
    let named = cluster
        .ledger
        .read(|state| state.machines.get(&machine).map(|it| (it.name.to_string(), it.tenant.to_string())));
    let (subject, data) =
        named.map_or((machine.short(), vec![]), |(name, tenant)| (name, vec![("tenant".to_owned(), tenant)]));
    let message = format!("{subject} is stopped: {why}");
    tracing::warn!("{message}");
    Happening { kind: "machine-over-limit", subject, message, data }
}

/// Has the reconciler keep a machine down for a reason, and tells its tenant; or lets it start again.
pub fn bar(cluster: &Cluster, hosting: &Hosting, machine: MachineId, why: Option<String>) {
    why.iter().for_each(|why| _ = cluster.events.record(stopped(cluster, machine, why)));
    hosting.room.send_modify(|room| match why {
        Some(why) => _ = room.barred.insert(machine, why),
        None => _ = room.barred.remove(&machine),
    });
}

/// What is known of the disk of a machine.
struct Measured {
    bytes: u64,
    /// What the host's disk had lost by then.
    lost: u64,
    at: Instant,
    took: Duration,
    is_over: bool,
}

/// The machines of this node whose disks have a cap, with it.
fn caps(cluster: &Cluster) -> BTreeMap<MachineId, u64> {
    let here: Vec<_> =
        cluster.ledger.read(|state| state.machines_on(cluster.me).map(|it| (it.id, it.tenant.clone())).collect());
    let mut of_tenants = BTreeMap::new();
    let capped = here.into_iter().filter_map(|(machine, tenant)| {
        let cap =
            of_tenants.entry(tenant).or_insert_with_key(|tenant| cluster.ledger.bounds_of(tenant)?.machine_disk_bytes);
        Some((machine, (*cap)?))
    });
    capped.collect()
}

/// Keeps the machines of this node down whose budget is used up, and lets them start when that is over.
fn hold_budgets(cluster: &Cluster, hosting: &Hosting) {
    const WHY: &str = "the budget of this month is used up";
    let here: Vec<_> =
        cluster.ledger.read(|state| state.machines_on(cluster.me).map(|it| (it.id, it.tenant.clone())).collect());
    let mut of_tenants = BTreeMap::new();
    let mut is_over = |tenant| {
        *of_tenants
            .entry(tenant)
            .or_insert_with_key(|it| cluster.ledger.bounds_of(it).is_some_and(|it| it.is_over_budget))
    };
    let over: BTreeSet<MachineId> =
        here.into_iter().filter_map(|(machine, tenant)| is_over(tenant).then_some(machine)).collect();
    let barred = hosting.room.borrow().barred.clone();
    for (machine, _) in barred.iter().filter(|(machine, why)| *why == WHY && !over.contains(machine)) {
        bar(cluster, hosting, *machine, None);
    }
    for machine in over.into_iter().filter(|machine| !barred.contains_key(machine)) {
        bar(cluster, hosting, machine, Some(WHY.to_owned()));
    }
}

/// Watches the disks and the budgets of machines until the node stops.
pub async fn run(cluster: Cluster, hosting: Hosting) {
    let (mut known, mut lost, mut free) = (BTreeMap::<MachineId, Measured>::new(), 0, 0);
    while pause(&cluster, LOOK).await {
        hold_budgets(&cluster, &hosting);
        let (caps, before) = (caps(&cluster), free);
        free = hosting.host.disk().map_or(0, |disk| disk.free_bytes);
        lost += before.saturating_sub(free);
        for (machine, was) in known.extract_if(.., |machine, _| !caps.contains_key(machine)) {
            if was.is_over {
                bar(&cluster, &hosting, machine, None);
            }
        }
        for (machine, cap) in caps {
            let is_due = |was: &Measured| {
                let may_be_over = was.is_over || was.bytes + (lost - was.lost) > cap;
                (may_be_over || was.at.elapsed() > AGAIN) && was.at.elapsed() > was.took * REST
            };
            if !known.get(&machine).is_none_or(is_due) {
                continue;
            }
            let at = Instant::now();
            let Ok(bytes) = hosting.runtime.layer_bytes(machine).await else { continue };
            let is_over = bytes > cap;
            let was = known.insert(machine, Measured { bytes, lost, at, took: at.elapsed(), is_over });
            if is_over != was.is_some_and(|was| was.is_over) {
                let [has, most] = [bytes, cap].map(human::bytes);
                let why =
                    format!("its disk has {has}, and may have {most} (machine_disk_bytes); keep data on a volume");
                bar(&cluster, &hosting, machine, is_over.then_some(why));
            }
        }
    }
}
