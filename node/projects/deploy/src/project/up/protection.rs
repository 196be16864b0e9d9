//! Applies a compose file's `x-protect`. Rules that the file omits keep their values, as with `smartnode protect set`,
//! so neither an edit nor a rollback removes protection by accident.

use smartnode_api_types::backend::Result;
use smartnode_api_types::types::{
    CreateVolume, PlannedAction, PlannedChange, ProtectionRules, RULE_OFF, UpdateProtection, UpdateVolume,
    VolumeReplication,
};
use smartnode_compose::plan::{self, Plan, Protection, Replication};

use super::Up;
use crate::client::DeployJob;
use crate::encoding::unpack;
use crate::project::spec::{ProjectSpec, with_location};
use crate::project::storage::{self, Volumes};

const KEY: &str = "x-protect";

fn replication(wanted: &Protection) -> Option<VolumeReplication> {
    let modes = [VolumeReplication::Async, VolumeReplication::Sync, VolumeReplication::Strict];
    modes.into_iter().find(|mode| wanted.replication == Some(mode.to_string()))
}

fn to_update(wanted: &Protection) -> UpdateProtection {
    let wanted = wanted.clone();
    UpdateProtection {
        copies: wanted.copies,
        replication: replication(&wanted),
        backup: wanted.backup,
        standby_site: wanted.standby_site,
        standby_every_ms: wanted.standby_every_ms,
        wait_for_peer: wanted.wait_for_peer,
        drill_every_ms: wanted.drill_every_ms,
        drill_command: wanted.drill_command,
        drill_service: wanted.drill_service,
        inherit: Vec::new(),
        allow_missing: true,
    }
}

/// Adapts a file that is deployed at its own standby site, as after a promotion. The standby is then the former
/// primary. Without one, only the other rules apply.
fn at_standby_site(wanted: &Protection, current: &ProtectionRules) -> Protection {
    match current.standby_site.as_deref().is_some_and(|site| site != RULE_OFF) {
        true => Protection { standby_site: None, ..wanted.clone() },
        false => Protection {
            copies: wanted.copies,
            replication: wanted.replication.clone(),
            backup: wanted.backup.clone(),
            ..Protection::default()
        },
    }
}

/// The keys whose values differ from the declared ones.
fn changed_keys(wanted: &Protection, current: &ProtectionRules) -> Vec<String> {
    fn differs<T: PartialEq>(wanted: &Option<T>, current: &Option<T>) -> bool {
        wanted.is_some() && wanted != current
    }
    let keys = [
        ("copies", differs(&wanted.copies, &current.copies)),
        ("replication", differs(&replication(wanted), &current.replication)),
        ("backup", differs(&wanted.backup, &current.backup)),
        ("standby_site", differs(&wanted.standby_site, &current.standby_site)),
        ("standby_every", differs(&wanted.standby_every_ms, &current.standby_every_ms)),
        ("wait_for_peer", differs(&wanted.wait_for_peer, &current.wait_for_peer)),
        ("drill_every", differs(&wanted.drill_every_ms, &current.drill_every_ms)),
        ("drill_command", differs(&wanted.drill_command, &Some(current.drill_command.clone().unwrap_or_default()))),
        ("drill_service", differs(&wanted.drill_service, &Some(current.drill_service.clone().unwrap_or_default()))),
    ];
    keys.into_iter().filter(|(_, is_changed)| *is_changed).map(|(key, _)| key.to_owned()).collect()
}

/// Makes the project's declaration match the file, and returns the change. Writes nothing if it matches already, so a
/// deployer can deploy a file with `x-protect`.
async fn reconcile(
    job: &DeployJob<'_>,
    plan: &Plan,
    dry_run: bool,
    notes: &mut Vec<String>,
) -> Result<Option<PlannedChange>> {
    if plan.protection == Protection::default() {
        return Ok(None);
    }
    let unit = format!("project/{}", plan.project);
    let current = job.protection(&unit).await?.map(|it| it.declared).unwrap_or_default();
    let wanted = match plan.protection.standby_site.as_deref().filter(|site| job.context.is_local_site(site)) {
        Some(site) => {
            notes.push(format!("ignoring {KEY}.standby_site, since {site} is this site"));
            at_standby_site(&plan.protection, &current)
        }
        None => plan.protection.clone(),
    };
    let fields = changed_keys(&wanted, &current);
    if fields.is_empty() {
        return Ok(None);
    }
    notes.extend(
        job.set_protection(&unit, &to_update(&wanted), dry_run)
            .await
            .map_err(|it| with_location(&[KEY], "", it))?
            .notes,
    );
    let action = if current == ProtectionRules::default() { PlannedAction::Create } else { PlannedAction::Update };
    Ok(Some(PlannedChange { fields, ..PlannedChange::new(action, "protection", &plan.project) }))
}

/// Reports the keys of the previous version's `x-protect` that the new one lacks.
fn omission_note(project: &str, previous: &serde_json::Value, new: &serde_json::Value) -> Option<String> {
    let keys = previous[KEY].as_object()?.keys().filter(|key| new[KEY].get(key.as_str()).is_none());
    let keys: Vec<&str> = keys.map(String::as_str).collect();
    (!keys.is_empty()).then(|| {
        format!(
            "{KEY} no longer sets {}, which stays in force; change it with `smartnode protect set {project}`, or remove \
             all rules with `smartnode protect unset {project}`",
            keys.join(", ")
        )
    })
}

/// The volumes that can get a declared synchronous mode before their first use. None if one of the project's copied
/// volumes would stay asynchronous, since a machine cannot write to both kinds. The rule then changes them together.
fn unused_asynchronous_volumes(plan: &Plan, existing: &Volumes) -> Vec<String> {
    let mut unused = Vec::new();
    for volume in &plan.volumes {
        let plan::VolumeOptions { copies, replication, .. } = volume.wanted;
        // A declared count overrides `x-copies: 0`.
        let gets_copy = copies != Some(0) || plan.protection.copies.is_some_and(|count| count > 0);
        let is_open = !volume.external && gets_copy && replication != Some(Replication::Async);
        for name in storage::volume_names(volume, plan) {
            match existing.get(&name) {
                Some(it) if it.wants_synchronous() || it.host_path.is_some() || it.nfs.is_some() => {}
                Some(it) if is_open && it.node.is_none() && it.machines.is_empty() => unused.push(name),
                Some(it) if it.copies_wanted > 0 => return Vec::new(),
                None if is_open => unused.push(name),
                _ => {}
            }
        }
    }
    unused
}

impl Up {
    /// Gives new volumes the file's synchronous mode before the rollout. The rule follows the rollout, when the mode
    /// would need a restart.
    pub(super) async fn prepare_declared_mode(&self, job: &DeployJob<'_>, plan: &Plan) -> Result<()> {
        let replication = replication(&plan.protection).filter(|mode| *mode != VolumeReplication::Async);
        if replication.is_none() || self.restored.is_some() {
            return Ok(());
        }
        let existing = storage::list_volumes(job).await?;
        for name in unused_asynchronous_volumes(plan, &existing) {
            // The mode needs one copy, and the rule adds any others.
            let result = match existing.get(&name) {
                Some(volume) => {
                    let copies = (volume.copies_wanted == 0).then_some(1);
                    job.update_volume(&name, &UpdateVolume { copies, replication, ..UpdateVolume::default() }).await
                }
                None => job.create_volume(&CreateVolume { copies: 1, replication, ..CreateVolume::named(&name) }).await,
            };
            match result {
                Ok(volume) => volume.commit_latency_note().into_iter().for_each(|note| job.note(note)),
                Err(failure) => {
                    // The `deployer` role, for one, can deploy the file but cannot change volumes.
                    let cause = &failure.refusal.message;
                    job.note(format!("warning: volume {name} starts with asynchronous replication: {cause}"));
                    break;
                }
            }
        }
        Ok(())
    }

    pub(super) async fn plan_protection(
        &self,
        job: &DeployJob<'_>,
        plan: &Plan,
        spec: &ProjectSpec,
        notes: &mut Vec<String>,
    ) -> Result<Option<PlannedChange>> {
        if self.restored.is_some() {
            return Ok(None);
        }
        let versions = job.context.project_versions(&plan.project)?;
        if let Some(previous) = versions.last().and_then(|last| unpack::<ProjectSpec>(&last.spec).ok()) {
            notes.extend(omission_note(&plan.project, &previous.source.compose, &spec.source.compose));
        }
        reconcile(job, plan, true, notes).await
    }

    pub(super) async fn apply_protection(&self, job: &DeployJob<'_>, plan: &Plan) -> Result<()> {
        // The notes were reported with the plan.
        if self.restored.is_none()
            && let Some(change) = reconcile(job, plan, false, &mut Vec::new()).await?
        {
            job.note(format!("protection of project {} set: {}", plan.project, change.fields.join(", ")));
        }
        // These name the services that the standby lacks, also if a default or `protect set` has declared it.
        if let Ok(Some(protection)) = job.protection(&format!("project/{}", plan.project)).await {
            protection.notes.iter().for_each(|note| job.note(note));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::project::storage::tests::{plan_of, volumes_named};

    fn plan_with(rules: &str) -> Plan {
        plan_of(&format!("services: {{db: {{image: x}}}}\nx-protect: {rules}"))
    }

    #[test]
    fn only_keys_of_the_file_are_compared() {
        let wanted = plan_with("{copies: 1, standby_site: ams, drill_every: 7d, drill_service: db}").protection;
        assert_eq!((wanted.drill_every_ms, wanted.drill_service.as_deref()), (Some(604_800_000), Some("shop-db")));
        let current = ProtectionRules { copies: Some(1), backup: Some("nightly".into()), ..Default::default() };
        assert_eq!(changed_keys(&wanted, &current), ["standby_site", "drill_every", "drill_service"]);
        assert!(changed_keys(&at_standby_site(&wanted, &current), &current).is_empty());
        let promoted = ProtectionRules { standby_site: Some("fra".into()), ..current };
        assert_eq!(changed_keys(&at_standby_site(&wanted, &promoted), &promoted), ["drill_every", "drill_service"]);
    }

    #[test]
    fn the_replication_mode_is_declared() {
        let wanted = plan_with("{replication: strict}").protection;
        assert_eq!(to_update(&wanted).replication, Some(VolumeReplication::Strict));
        assert_eq!(changed_keys(&wanted, &ProtectionRules::default()), ["replication"]);
        assert_eq!(plan_with("{replication: always}").errors().count(), 1);
    }

    #[test]
    fn new_volumes_get_the_mode_unless_a_copied_one_stays_asynchronous() {
        let plan = plan_of("services: {db: {image: x, volumes: ['a:/a', 'b:/b']}}\nvolumes: {a: , b: }");
        let mut existing = volumes_named(&["shop-a"]);
        assert_eq!(unused_asynchronous_volumes(&plan, &existing), ["shop-a", "shop-b"]);
        let used = existing.get_mut("shop-a").unwrap();
        (used.node, used.copies_wanted) = (Some(Default::default()), 1);
        assert!(unused_asynchronous_volumes(&plan, &existing).is_empty());
        existing.get_mut("shop-a").unwrap().replication = Some(VolumeReplication::Sync);
        assert_eq!(unused_asynchronous_volumes(&plan, &existing), ["shop-b"]);
    }

    #[test]
    fn a_declared_count_gives_the_mode_to_a_volume_that_declines_copies() {
        let unused = |rules: &str| {
            let file = "services: {db: {image: x, volumes: ['a:/a']}}\nvolumes: {a: {x-copies: 0}}";
            unused_asynchronous_volumes(&plan_of(&format!("{file}\nx-protect: {rules}")), &volumes_named(&[]))
        };
        assert_eq!(unused("{copies: 1, replication: sync}"), ["shop-a"]);
        assert!(unused("{replication: sync}").is_empty());
    }

    #[test]
    fn invalid_rules_are_errors() {
        for rules in
            ["yes", "{copies: 5}", "{backups: a}", "{backup: A_b}", "{drill_service: web}", "{drill_every: 1s}"]
        {
            assert_eq!(plan_with(rules).errors().count(), 1, "{rules}");
        }
    }

    #[test]
    fn omitted_keys_are_reported() {
        let previous = json!({ KEY: { "copies": 1, "backup": "nightly" } });
        assert!(omission_note("shop", &previous, &json!({ KEY: { "copies": 2 } })).unwrap().contains("sets backup,"));
        assert_eq!(omission_note("shop", &previous, &previous), None);
        assert_eq!(omission_note("shop", &json!({}), &previous), None);
    }
}
