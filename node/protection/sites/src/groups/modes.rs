//! Warns when a promotion makes a synchronous volume asynchronous. Each site sets the mode of its own volumes.

use fabric::model::{Name, Replication, VolumeRecord};
use serde::{Deserialize, Serialize};

use super::record::Group;
use crate::handle::Sites;
use crate::protocol::{GroupRequest, Holdings, VolumeOffer};

/// A volume that is synchronous at the primary. The standby's site stores these, since a forced promotion cannot ask.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct PrimaryMode {
    volume: Name,
    mode: Replication,
    copies: u32,
}

fn modes_key(group: &Group) -> String {
    format!("sites/{}/modes-{}", group.tenant(), group.reference.id)
}

/// One warning for each of `before` that is not `synchronous` now. `site` is the new primary, unless that is this site.
fn warnings(before: &[PrimaryMode], synchronous: &[Name], site: Option<&str>) -> Vec<String> {
    let flag = site.map(|site| format!(" --site {site}")).unwrap_or_default();
    let warning = |PrimaryMode { volume, mode, copies }: &PrimaryMode| {
        format!(
            "warning: volume {volume} is asynchronous at the new primary, so a failover there can lose writes; to \
             restore its mode, run `smartnode volume copies {volume} {copies} --replication {mode}{flag}` and restart \
             its machines"
        )
    };
    before.iter().filter(|it| !synchronous.contains(&it.volume)).map(warning).collect()
}

impl Sites {
    /// The group's volumes that have a synchronous mode at this site.
    fn local_modes(&self, group: &Group) -> Vec<PrimaryMode> {
        let mode_of = |it: &VolumeRecord| PrimaryMode {
            volume: it.name.clone(),
            mode: it.options.replication,
            copies: it.desired_copies,
        };
        self.read(|state| {
            let volumes = state.site_volumes(group.tenant(), &group.record).into_iter();
            volumes.filter(|it| !it.options.replication.is_async()).map(mode_of).collect()
        })
    }

    pub(super) fn synchronous_volumes(&self, group: &Group) -> Vec<Name> {
        self.local_modes(group).into_iter().map(|it| it.volume).collect()
    }

    async fn offered_modes(&self, group: &Group) -> Vec<PrimaryMode> {
        let entry = self.stored_entry(&modes_key(group)).await;
        entry.and_then(|entry| serde_json::from_slice(&entry.value).ok()).unwrap_or_default()
    }

    pub(super) async fn record_offered_modes(&self, group: &Group, volumes: &[VolumeOffer]) {
        let synchronous = volumes.iter().filter(|it| !it.replication.is_async());
        let modes: Vec<PrimaryMode> = synchronous
            .map(|it| PrimaryMode { volume: it.name.clone(), mode: it.replication, copies: it.copies })
            .collect();
        if !modes.is_empty() || !self.offered_modes(group).await.is_empty() {
            self.store_entry(modes_key(group), self.cluster.ledger().stamp_ms(), crate::pipe::encode(&modes));
        }
    }

    /// The warnings after a promotion. `is_here` is whether this site is the new primary.
    pub(crate) async fn mode_warnings(&self, group: &Group, is_here: bool) -> Vec<String> {
        if is_here {
            let mut before = self.offered_modes(group).await;
            before.retain(|it| group.record.volumes.contains(&it.volume));
            return warnings(&before, &self.synchronous_volumes(group), None);
        }
        let before = self.local_modes(group);
        if before.is_empty() {
            return Vec::new();
        }
        let holdings = self.call::<Holdings>(group.site(), &group.request(GroupRequest::Holdings)).await;
        warnings(&before, &holdings.map(|it| it.synchronous).unwrap_or_default(), Some(group.site()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_volumes_that_became_asynchronous_get_a_warning() {
        let strict = |name: &str| PrimaryMode { volume: name.parse().unwrap(), mode: Replication::Strict, copies: 2 };
        let lines = warnings(&[strict("data"), strict("wal")], &["wal".parse().unwrap()], Some("ams"));
        assert_eq!(lines.len(), 1);
        assert!(lines[0].contains("`smartnode volume copies data 2 --replication strict --site ams`"), "{lines:?}");
    }
}
