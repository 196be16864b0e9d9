//! Alerts for failovers and updates that would find no node.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::{Desired, ServiceRecord, VolumeRecord};
use raft_store::state::{Purpose, State};
use smartnode_api::types::TroubleKind;

use super::{Trouble, command};

pub fn troubles(state: &State) -> Vec<Trouble> {
    let mut alerts = unprotected(state);
    alerts.extend(state.volumes.values().filter_map(|volume| unusable_copies(state, volume)));
    alerts.extend(state.services.values().filter_map(|service| blocked_update(state, service)));
    alerts
}

fn volume_alert(volume: &VolumeRecord, code: &'static str, reason: String, next: String) -> Trouble {
    let (tenant, name) = (Some(volume.tenant.clone()), volume.name.to_string());
    Trouble { kind: TroubleKind::Volume, tenant, name, code, reason, since_ms: None, next }
}

/// Volumes without copies in a placement group whose other volumes have copies.
fn unprotected(state: &State) -> Vec<Trouble> {
    let (mut visited, mut alerts) = (BTreeSet::new(), BTreeMap::new());
    let copied = state.volumes.values().filter(|volume| volume.copies_wanted > 0);
    for machine in copied.flat_map(|volume| state.users_of(volume)) {
        if machine.desired != Desired::Running || !visited.insert(machine.id) {
            continue;
        }
        let group = state.placed_with(machine);
        visited.extend(group.ids());
        let Some(copied) = group.volumes().find(|volume| volume.copies_wanted > 0) else { continue };
        let machines = group.words().unwrap_or_else(|| format!("machine {}", group.machines()[0].name));
        for volume in group.volumes().filter(|volume| volume.copies_wanted == 0 && volume.options.outside.is_none()) {
            let (name, other) = (&volume.name, &copied.name);
            let reason =
                format!("unprotected: {name} has no copy, so {machines} cannot fail over to the copy of {other}");
            let next = command(&volume.tenant, &format!("volume copies {name} {}", copied.copies_wanted));
            alerts.insert(volume.id, volume_alert(volume, "unprotected", reason, next));
        }
    }
    alerts.into_values().collect()
}

/// A volume whose copies are all on nodes that cannot run its machines.
fn unusable_copies(state: &State, volume: &VolumeRecord) -> Option<Trouble> {
    volume.home.filter(|home| home.settled && !volume.deleted && volume.copies_wanted > 0)?;
    let check = state.failover_check(volume);
    // Workers have no records of other nodes.
    let nodes: Vec<_> = volume.copies.iter().filter_map(|copy| state.nodes.get(&copy.node)).collect();
    let reasons = nodes.iter().map(|node| Some(format!("{} {}", node.name, check(node.id).err()?)));
    let reasons = reasons.collect::<Option<Vec<_>>>().filter(|reasons| !reasons.is_empty())?;
    let in_pool = |node| state.eligibility(node, &volume.tenant, Purpose::Primary).is_ok();
    let next = match nodes.iter().find(|node| node.cordoned && in_pool(node.id)) {
        Some(node) => format!("smartnode node uncordon {}", node.name),
        None => format!("add or dedicate another node for tenant {}: smartnode node list", volume.tenant),
    };
    let reason = format!("unprotected: no copy is usable for failover: {}", reasons.join(", "));
    Some(volume_alert(volume, "no-usable-copy", reason, next))
}

fn blocked_update(state: &State, service: &ServiceRecord) -> Option<Trouble> {
    let refusal = state.blocked_replacements(service, &|_| None).into_values().next()?;
    Some(Trouble {
        kind: TroubleKind::Service,
        tenant: Some(service.tenant.clone()),
        name: service.name.to_string(),
        code: "update-blocked",
        reason: format!("update blocked: {}", refusal.message),
        since_ms: None,
        next: command(&service.tenant, &format!("service inspect {}", service.name)),
    })
}
