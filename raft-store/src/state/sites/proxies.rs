//! Proxies that stand in for a standby in its networks, and the projects that depend on them.

use fabric::model::{Labels, Name, SERVICE_LABEL, ServiceRecord};

use crate::command::{Phase, PolicyKind};
use crate::policies::sites::link_key;
use crate::policies::units::{IMPORTED_LABEL, UnitKind};
use crate::state::State;

/// A proxy has its workload's labels under this prefix, so that only names and firewall rules match them.
pub const PROXY_LABEL_PREFIX: &str = "primary-";

/// The workload that a proxy stands in for. `None` for any other machine, and for the proxy of an export.
pub fn proxied_workload(labels: &Labels) -> Option<&str> {
    labels.get(IMPORTED_LABEL)?;
    labels.get(&format!("{PROXY_LABEL_PREFIX}{SERVICE_LABEL}")).map(String::as_str)
}

/// A machine's labels as its networks see them. A proxy appears as a replica of its workload.
pub(crate) fn network_labels(labels: &Labels) -> Labels {
    if proxied_workload(labels).is_none() {
        return labels.clone();
    }
    let visible = labels.iter().filter_map(|(key, value)| {
        let key = key.strip_prefix(PROXY_LABEL_PREFIX).or((key == IMPORTED_LABEL).then_some(IMPORTED_LABEL))?;
        Some((key.to_owned(), value.clone()))
    });
    visible.collect()
}

impl State {
    /// The other site of a workload that has a standby or is one, and this site's phase.
    pub fn site_pair_of(&self, tenant: &Name, workload: &Name) -> Option<(&Name, Phase)> {
        if let Some(group) = self.site_group_containing(tenant, workload).map(|it| it.value) {
            return Some((&group.site, group.ownership.phase));
        }
        let unit = self.site_unit(&self.unit_of_service(self.service(tenant, workload)?)?)?.value;
        Some((&unit.site, unit.ownership.phase))
    }

    /// Whether another service of the same project has its primary at a site that is unreachable.
    pub(super) fn lacks_primary(&self, service: &ServiceRecord) -> bool {
        let unit = self.unit_of_service(service).filter(|it| it.kind == UnitKind::Project && self.has_site_safety());
        let is_member =
            |name: &Name| self.service(&service.tenant, name).is_some_and(|it| self.unit_of_service(it) == unit);
        let is_down = |site: &Name| self.site_status(&link_key(site.as_str())).is_none_or(|it| it.problem.is_some());
        unit.is_some() && {
            let records = self.policies_in(PolicyKind::SiteGroup, Some(&service.tenant)).into_iter();
            let mut away = records.filter_map(|it| it.site_group()).filter(|it| it.ownership.phase != Phase::Primary);
            away.any(|group| is_down(&group.site) && group.machines.iter().any(is_member))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn only_a_proxy_appears_with_the_labels_of_its_workload() {
        let own = [("service", "db-via-fra"), ("primary-service", "db"), ("primary-role", "data")];
        assert_eq!(network_labels(&labels(&own)), labels(&own));
        let proxy = labels(&[&own[..], &[(IMPORTED_LABEL, "fra")]].concat());
        assert_eq!(network_labels(&proxy), labels(&[("service", "db"), ("role", "data"), (IMPORTED_LABEL, "fra")]));
    }
}
