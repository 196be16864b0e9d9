//! Volumes whose content is lost, whose copies are fewer or older than wished, and whose backups are late.

use fabric::model::{VolumeHome, VolumeRecord, overdue};
use raft_store::state::State;
use smartnode_api::types::TroubleKind;

use super::{Observed, Trouble, command};

/// The problem of a volume whose content is lost, unless there is a copy.
fn content(wished: &State, volume: &VolumeRecord, home: VolumeHome) -> Option<(&'static str, String)> {
    let node = wished.name_of(home.node);
    let is_removed = !wished.nodes.contains_key(&home.node);
    let gone = match (home.lost, is_removed) {
        (true, _) => format!("its content is gone from the disk of {node}"),
        (false, true) => format!("its content was on {node}, which was removed from the cluster"),
        (false, false) => return None,
    };
    // A machine that uses it goes on with a copy.
    let is_saved =
        volume.copies.iter().map(|copy| copy.node).chain(home.from).any(|node| wished.nodes.contains_key(&node));
    (!is_saved).then(|| ("lost", format!("{gone}, and no other node has a copy")))
}

/// The alert for a damaged primary. It lasts until the content is replaced or accepted.
fn damage(state: &State, volume: &VolumeRecord, home: VolumeHome) -> Option<Trouble> {
    let damage = volume.damage()?;
    let (copy, verb) = match state.resume_plan(volume).nodes.first() {
        Some(node) => (format!("{} has a copy", state.name_of(*node)), "repair"),
        None => ("no other node has a copy".to_owned(), "inspect"),
    };
    Some(Trouble {
        kind: TroubleKind::Volume,
        tenant: Some(volume.tenant.clone()),
        name: volume.name.to_string(),
        code: "damaged",
        reason: format!("damaged on {} ({}); {copy}", state.name_of(home.node), damage.reason),
        since_ms: None,
        next: command(&volume.tenant, &format!("volume {verb} {}", volume.name)),
    })
}

/// All volumes that are not well.
pub fn troubles(wished: &State, observed: &Observed, now_ms: u64) -> Vec<Trouble> {
    let mut all = Vec::new();
    for volume in wished.volumes.values().filter(|volume| !volume.deleted) {
        let Some(home) = volume.home else { continue };
        if let Some(alert) = damage(wished, volume, home) {
            all.push(alert);
            continue;
        }
        let content = content(wished, volume, home);
        // Missing content cannot be copied or backed up, so late copies and backups are no further problems.
        let is_here = home.settled && content.is_none() && !observed.is_down(home.node);
        let copies = observed.volumes.get(&volume.id).filter(|_| is_here).map(|words| ("copies", words.clone()));
        let backups = volume.backup.as_deref().filter(|_| is_here).and_then(|plan| overdue(plan, now_ms));
        all.extend(content.into_iter().chain(copies).chain(backups.map(|words| ("backup", words))).map(
            |(code, reason)| Trouble {
                kind: TroubleKind::Volume,
                tenant: Some(volume.tenant.clone()),
                name: volume.name.to_string(),
                code,
                reason,
                since_ms: None,
                next: command(&volume.tenant, &format!("volume inspect {}", volume.name)),
            },
        ));
    }
    all
}
