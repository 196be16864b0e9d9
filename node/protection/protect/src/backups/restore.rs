//! Plans and runs a restore. All data is downloaded before the unit stops, and every step can be repeated.

use std::time::Duration;

use fabric::model::{Desired, Name, VolumeRecord};
use fabric::{Code, Digest, human};
use raft_store::command::RestoreRetained;
use raft_store::policies::units::{Unit, UnitKind};
use raft_store::state::State;
use smartnode_api_types::backend::{Caller, Result, Rights};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{IngressLogin, RestoreUnit, SetIngressLogin, parse_name};
use smartnode_cluster::Progress;

use super::capture::deployment_key;
use super::catalog::OpenBackup;
use super::declaration::omitted_rules;
use super::definition::{Definition, stem};
use super::disk::DiskNeeds;
use super::image_names::{choose_image_names, tenant_images};
use super::install::Installer;
use super::journal::{Journal, Stage};
use super::placement::{GroupNodes, required_node};
use super::preflight::{Existing, Rehearsal, adapt, check_names, has_all_data, stored_version, taken};
use super::write_as;
use crate::handle::Protect;

const HEALTH_TIMEOUT_MS: u64 = 600_000;
const HEALTH_TIMEOUT_RANGE_MS: std::ops::RangeInclusive<u64> = 1_000..=86_400_000;
/// Leaves space for the suffix of a store with replaced values.
const STORE_STEM_BYTES_MAX: usize = 36;
/// A restore's progress before and after the download of its volumes.
const VOLUMES_START_PERMILLE: u32 = 100;
const VOLUMES_END_PERMILLE: u32 = 800;

/// A restore that has passed all checks.
pub(super) struct RestorePlan {
    backup: OpenBackup,
    /// With the names that the unit gets.
    pub definition: Definition,
    journal: Journal,
    missing_images: Vec<(String, Digest)>,
    nodes: GroupNodes,
    timeout: Duration,
    /// Describes the changes to the user.
    pub notes: Vec<String>,
}

impl RestorePlan {
    fn unchanged(backup: OpenBackup, definition: Definition, notes: Vec<String>) -> Self {
        let journal = Journal { stage: Stage::Done, ..Journal::default() };
        RestorePlan {
            backup,
            definition,
            journal,
            missing_images: Vec::new(),
            nodes: GroupNodes::new(),
            timeout: Duration::ZERO,
            notes,
        }
    }
}

/// The progress of a restore that has downloaded the first `count` volumes. `sizes` has the data bytes of all.
fn download_permille(sizes: &[u64], count: usize) -> u32 {
    let sum = |sizes: &[u64]| sizes.iter().copied().map(u128::from).sum::<u128>();
    let span = u128::from(VOLUMES_END_PERMILLE - VOLUMES_START_PERMILLE);
    VOLUMES_START_PERMILLE + (span * sum(&sizes[..count]) / sum(sizes).max(1)) as u32
}

fn describe(state: &State, backup: &OpenBackup, definition: &Definition, now_ms: u64) -> Vec<String> {
    let (unit, source, age) = (&definition.unit, &backup.definition.unit, human::age(now_ms, backup.data_ms));
    let mut notes = vec![format!("using backup {} of {source} in {}, created {age}", backup.id, backup.target)];
    notes.extend(backup.warnings.iter().cloned());
    notes.extend(backup.foreign_origin.iter().map(|origin| format!("warning: the backup is from {origin}")));
    let exists = |name: &&str| name.parse().is_ok_and(|name| state.volume_by_name(&unit.tenant, &name).is_some());
    let stored = definition.volumes.iter().filter(|volume| backup.parts.contains_key(&volume.id.to_string()));
    let replaced: Vec<&str> = stored.map(|volume| volume.settings.name.as_str()).filter(exists).collect();
    if !replaced.is_empty() {
        notes.push(format!("the replaced data of {} is retained for seven days", replaced.join(", ")));
    }
    if definition.workloads().next().is_none() {
        notes.push(format!("warning: {source} had no services or machines at that time"));
    }
    let declared = backup.definition.protection.as_ref();
    if unit == source && state.declared_protection(unit).is_none() {
        notes.extend(declared.and_then(|declared| omitted_rules(unit, declared)));
    }
    if unit != source {
        notes.push(format!("domains and published ports stay with {source}"));
        notes.extend(definition.copy_notes());
        if declared.is_some_and(|it| it.standby.is_some() || it.drill.is_some()) {
            notes.push(format!("the standby and the drill schedule stay with {source}"));
        }
        let external = backup.definition.external_volumes.iter().filter(|it| !definition.external_volumes.contains(it));
        notes.extend(external.map(|name| format!("warning: {unit} gets an empty volume in place of {name}")));
        if definition.stores.len() < backup.definition.stores.len() {
            notes.push("warning: key-value stores without a binding in the app are skipped".to_owned());
        }
    }
    notes
}

impl Protect {
    /// Opens the requested backup. Without a choice, an interrupted restore keeps its backup.
    async fn open_for_restore(
        &self,
        caller: &Caller,
        tenant: &Name,
        text: &str,
        request: &RestoreUnit,
    ) -> Result<OpenBackup> {
        let (kind, name) = text.split_once('/').map_or((None, text), |(kind, name)| (UnitKind::parse(kind), name));
        let kinds = UnitKind::ALL.into_iter().filter(|it| kind.is_none_or(|kind| kind == *it));
        let mut journals = kinds.filter_map(|kind| {
            let journal = self.journal(&Unit::new(tenant, kind, request.to.as_deref().unwrap_or(name)))?;
            let is_open = journal.is_partial() || (request.to.is_some() && journal.stage == Stage::Installed);
            (is_open && journal.source == Unit::new(tenant, kind, name).to_string()).then_some(journal.backup)
        });
        let resumed = journals.next().filter(|_| request.backup.is_none() && request.at_ms.is_none());
        let request = RestoreUnit { backup: resumed.or_else(|| request.backup.clone()), ..request.clone() };
        self.open_backup(caller, tenant, text, &request).await
    }

    /// Runs all checks, and changes nothing.
    pub(super) async fn plan_restore(
        &self,
        caller: &Caller,
        tenant: &Name,
        text: &str,
        request: &RestoreUnit,
    ) -> Result<RestorePlan> {
        let timeout_ms = request.health_timeout_ms.unwrap_or(HEALTH_TIMEOUT_MS);
        if !HEALTH_TIMEOUT_RANGE_MS.contains(&timeout_ms) {
            return Err(Failure::invalid("health_timeout_ms", timeout_ms, "1 s to 1 d"));
        }
        let timeout = Duration::from_millis(timeout_ms);
        let backup = self.open_for_restore(caller, tenant, text, request).await?;
        let mut definition = match &request.to {
            Some(name) => backup.definition.renamed(name)?,
            None => backup.definition.clone(),
        };
        self.check_no_restore(&definition.unit).await?;
        self.cluster.ledger().linearizable().await?;
        let (state, source) = (self.read(State::clone), backup.definition.unit.to_string());
        let awaits_health = |it: &Journal| {
            let is_copy = request.to.is_some() && !state.unit_members(&definition.unit).is_empty();
            is_copy && it.stage == Stage::Installed && it.backup == backup.id
        };
        let interrupted = self.journal(&definition.unit).filter(|it| it.source == source);
        let interrupted = interrupted.filter(|it| it.is_partial() || awaits_health(it));
        let existing = match (&interrupted, &request.to) {
            (Some(_), _) => Existing::Resume,
            (None, Some(_)) => Existing::Refuse,
            (None, None) => Existing::ReplaceOwn,
        };
        let mut notes = describe(&state, &backup, &definition, self.cluster.ledger().now_ms());
        if request.keep_data && interrupted.is_none() {
            let is_restored = |it: Journal| matches!(it.stage, Stage::Installed | Stage::Done);
            if self.journal(&definition.unit).is_some_and(is_restored) {
                notes.truncate(1);
                notes.push(format!("{} is already restored", definition.unit));
                return Ok(RestorePlan::unchanged(backup, definition, notes));
            }
            if has_all_data(&state, &backup, &definition)? {
                let notes = vec![format!("{} already has data; left unchanged", definition.unit)];
                return Ok(RestorePlan::unchanged(backup, definition, notes));
            }
        }
        check_names(&state, &definition, existing)?;
        for store in &definition.stores {
            self.api()?.check_permission(caller, "set", "key")?;
            if existing == Existing::Refuse && self.has_keys(tenant, &parse_name("kv", &store.name)?).await? {
                return Err(taken("key-value store", &store.name));
            }
        }
        adapt(&state, caller, &mut definition, &mut notes);
        if request.to.is_none() {
            notes.extend(self.shared_store_notes(&definition).await);
        }
        if interrupted.as_ref().is_some_and(|it| it.stage == Stage::Installed) {
            notes = vec![format!("{} is already restored from backup {}; waiting for it", definition.unit, backup.id)];
        }
        let missing_images = choose_image_names(&mut definition, &tenant_images(&state, tenant), request.to.is_none());
        let journal = Journal { source, backup: backup.id.clone(), ..interrupted.unwrap_or_default() };
        let mut plan =
            RestorePlan { backup, definition, journal, missing_images, nodes: GroupNodes::new(), timeout, notes };
        plan.nodes = self.rehearse(caller, state, &plan).await?;
        Ok(plan)
    }

    /// Checks capacity, disk space and quotas, and chooses the nodes.
    async fn rehearse(&self, caller: &Caller, state: State, plan: &RestorePlan) -> Result<GroupNodes> {
        let RestorePlan { backup, definition, journal, missing_images, .. } = plan;
        let tenant = &definition.unit.tenant;
        let is_downloaded = |name: &str| {
            journal.stage == Stage::Installed
                || self.find_volume(tenant, name).is_some_and(|it| journal.has_filled(&it))
        };
        let mut needs =
            DiskNeeds::of_volumes(backup, definition.volumes.iter().filter(|it| !is_downloaded(&it.settings.name)));
        let absent =
            definition.images.iter().filter(|image| state.images_of(tenant).all(|it| it.digest != image.digest));
        needs.images = absent.map(|image| (image.name.clone(), image.total_bytes())).collect();
        let nodes = self.place_unit(caller, definition, &needs, false)?;
        let mut networks = Vec::new();
        for network in &definition.networks {
            networks.extend(self.plan_network(caller, tenant, network).await?);
        }
        let (actor, now_ms) = (self.parts.requests.actor(caller)?, self.cluster.ledger().stamp_ms());
        let mut rehearsal = Rehearsal { state, actor, now_ms };
        rehearsal.create_resources(definition, (networks, missing_images, &nodes))?;
        rehearsal.create_workloads(definition)?;
        Ok(nodes)
    }

    /// Restores a unit, and waits until it is healthy.
    pub(super) async fn run_restore(&self, caller: &Caller, plan: &RestorePlan, progress: &Progress) -> Result<()> {
        plan.notes.iter().for_each(|note| progress.add_note(note.clone()));
        if plan.journal.stage == Stage::Done {
            return Ok(());
        }
        let mut staged = Vec::new();
        let steps = Box::pin(self.restore_steps(caller, plan, &mut staged, progress));
        let result = progress.cancelled.run_until_cancelled(steps).await;
        for RestoreRetained { node, retained_id, .. } in staged {
            self.parts.volumes.discard_staged(node, retained_id).await;
        }
        let mut failure = match result {
            Some(Ok(())) => return Ok(()),
            Some(Err(failure)) => failure,
            None => Failure::new(Code::Cancelled, "the restore was cancelled"),
        };
        if self.is_half_restored(&plan.definition.unit) {
            failure.refusal.message += "; repeat the command to resume the restore";
        } else if self.journal(&plan.definition.unit).is_some_and(|it| it.stage == Stage::Downloading) {
            failure.refusal.message += "; no data was replaced, and the command can be repeated";
        }
        Err(failure)
    }

    /// Leaves in `staged` the downloads that no volume has received.
    async fn restore_steps(
        &self,
        caller: &Caller,
        plan: &RestorePlan,
        staged: &mut Vec<RestoreRetained>,
        progress: &Progress,
    ) -> Result<()> {
        let RestorePlan { backup, definition, timeout, .. } = plan;
        let unit = &definition.unit;
        let mut journal = Journal { operation: Some(progress.id()), ..plan.journal.clone() };
        self.save_journal(unit, Some(&journal))?;
        let installer = Installer { protect: self, caller, definition, progress, timeout: *timeout };
        if journal.stage != Stage::Installed {
            let step = progress.within(0, VOLUMES_START_PERMILLE);
            self.restore_images(caller, backup, definition, &plan.missing_images, &step).await?;
            let kept = self.download_volumes(caller, plan, (&mut journal, staged), progress).await?;
            // Before any route exists.
            for host in &definition.logins {
                let login = SetIngressLogin { login: IngressLogin::Members };
                self.send(caller, ops::SetIngressLogin::at(unit.tenant.as_str(), host).body(&login)).await?;
            }
            self.pause_git_source(caller, unit, progress).await?;
            journal.stage = Stage::Changing;
            self.save_journal(unit, Some(&journal))?;
            let hold = match deployment_key(unit) {
                Some(key) => Some(self.parts.deployer.hold(&write_as(caller), key).await?),
                None => None,
            };
            let fenced = hold.as_ref().map_or_else(|| caller.clone(), |hold| hold.fence(caller));
            let fenced_installer = Installer { caller: &fenced, ..installer };
            let replaced = self.replace_unit((caller, &fenced_installer), plan, (&mut journal, staged), &kept).await;
            let error = replaced.as_ref().err().map(|failure| (*failure.refusal).clone());
            let released = match hold {
                Some(hold) => self.parts.deployer.release(hold, error).await,
                None => Ok(()),
            };
            replaced.and(released)?;
            self.restore_records(caller, definition, progress).await?;
            // Only now do the project's versions keep these images from being pruned.
            self.restore_earlier_images(caller, backup, definition, &progress.within(900, 950)).await?;
            journal.stage = Stage::Installed;
            self.save_journal(unit, Some(&journal))?;
        }
        // A refused rule fails the restore only at its end, so that the unit runs.
        let protected = match &definition.protection {
            Some(declared) if self.read(|state| state.declared_protection(unit).is_none()) => {
                self.restore_protection(caller, unit, declared, progress).await
            }
            _ => Ok(()),
        };
        progress.set_phase("checking health", 950);
        installer.wait_healthy().await?;
        progress.add_note(format!("{unit} restored"));
        self.save_journal(unit, Some(&Journal { stage: Stage::Done, ..Journal::default() }))?;
        protected
    }

    /// Keeps a new commit from replacing the restored version.
    async fn pause_git_source(&self, caller: &Caller, unit: &Unit, progress: &Progress) -> Result<()> {
        let follower = self.read(|state| Some(state.granted_follower(&unit.tenant, &unit.name)?.name.clone()));
        let Some(service) = follower.filter(|_| deployment_key(unit).is_some()) else { return Ok(()) };
        self.send(caller, ops::StopService::at(unit.tenant.as_str(), service.as_str())).await?;
        progress
            .add_note(format!("paused git source {}; to resume, run: smartnode service start {service}", unit.name));
        Ok(())
    }

    /// Creates the missing volumes, and stages the data of the others. Returns those that need no download.
    async fn download_volumes(
        &self,
        caller: &Caller,
        plan: &RestorePlan,
        (journal, staged): (&mut Journal, &mut Vec<RestoreRetained>),
        progress: &Progress,
    ) -> Result<Vec<VolumeRecord>> {
        let RestorePlan { backup, definition: Definition { unit, volumes, .. }, nodes, .. } = plan;
        let is_intact = |state: &State, it: &VolumeRecord| {
            state.users_of(it).iter().all(|user| user.desired != Desired::Running) && !state.is_lost(it)
        };
        let mut kept = Vec::new();
        let parts = volumes.iter().map(|volume| backup.parts.get(&volume.id.to_string()));
        let sizes: Vec<u64> = parts.map(|part| part.map_or(0, |part| part.data_bytes)).collect();
        for (index, volume) in volumes.iter().enumerate() {
            let (name, node) = (&volume.settings.name, nodes[&volume.group]);
            let step = progress.within(download_permille(&sizes, index), download_permille(&sizes, index + 1));
            match self.find_volume(&unit.tenant, name) {
                None => {
                    if !journal.new_volumes.contains(name) {
                        journal.new_volumes.push(name.clone());
                    }
                    self.save_journal(unit, Some(journal))?;
                    self.create_volume(caller, backup, (volume, node), &step).await?;
                    if let Some(created) = self.find_volume(&unit.tenant, name) {
                        journal.record_filled(&created);
                    }
                    self.save_journal(unit, Some(journal))?;
                }
                Some(existing) if journal.has_filled(&existing) && self.read(|state| is_intact(state, &existing)) => {
                    kept.push(existing);
                }
                Some(existing) => {
                    let node = self.read(|state| required_node(state, &existing)).unwrap_or(node);
                    staged.extend(self.stage_volume(backup, volume, node, &step).await?);
                }
            }
            if journal.new_volumes.contains(name) {
                self.configure_volume(caller, &unit.tenant, &volume.settings, progress).await?;
            }
        }
        self.restore_modes(caller, &plan.definition, &journal.new_volumes, progress).await?;
        Ok(kept)
    }

    /// Fails if a volume that an earlier attempt has filled was used while the others were downloaded.
    async fn check_still_filled(&self, journal: &Journal, volume: &VolumeRecord) -> Result<()> {
        self.parts.volumes.wait_for_content(volume).await?;
        if self.find_volume(&volume.tenant, volume.name.as_str()).is_some_and(|it| journal.has_filled(&it)) {
            return Ok(());
        }
        Err(Failure::new(Code::InUse, format!("volume {} was used or moved during the restore", volume.name)))
    }

    /// Stops the unit, replaces its data and starts it.
    async fn replace_unit(
        &self,
        (caller, installer): (&Caller, &Installer<'_>),
        RestorePlan { backup, definition, .. }: &RestorePlan,
        (journal, staged): (&mut Journal, &mut Vec<RestoreRetained>),
        kept: &[VolumeRecord],
    ) -> Result<()> {
        let (unit, progress) = (&definition.unit, installer.progress);
        progress.set_phase(&format!("stopping {unit}"), VOLUMES_END_PERMILLE);
        installer.stop().await?;
        progress.set_phase("replacing the data", 850);
        for volume in kept {
            self.check_still_filled(journal, volume).await?;
        }
        for request in staged.iter() {
            if let Some(volume) = self.find_volume(&unit.tenant, request.name.as_str()) {
                journal.record_replacement(&volume, request.retained_id);
            }
        }
        self.save_journal(unit, Some(journal))?;
        while let Some(request) = staged.pop() {
            self.swap_volume(installer.caller, request).await?;
        }
        for volume in &definition.volumes {
            self.restore_origin(caller, unit, volume).await?;
        }
        for store in &definition.stores {
            let start = store.owner[..store.owner.len().min(STORE_STEM_BYTES_MAX)].trim_end_matches('-');
            let owner = parse_name("kv", &format!("{}-replaced-{}", stem(start), progress.id().short()))?;
            let retained = store.name_for(&owner).unwrap_or_else(|| owner.clone());
            if let count @ 1.. = self.restore_store(backup, store, &retained).await? {
                let (count, binding) = (human::count(count, "replaced key"), store.binding.as_deref().unwrap_or("KV"));
                progress.add_note(format!("{count} of {binding} retained for seven days; list with: smartnode app kv list {owner} --namespace {binding}"));
            }
        }
        installer.start().await
    }

    /// Restores a project's versions and the tenant's domains.
    async fn restore_records(&self, caller: &Caller, definition: &Definition, progress: &Progress) -> Result<()> {
        let (unit, tenant, write) = (&definition.unit, &definition.unit.tenant, write_as(caller));
        let secrets = |name: &str, version: u64| {
            let secret = definition.all_secrets().find(|it| it.name == name && it.version == version)?;
            self.read(|state| stored_version(state, tenant, secret))
        };
        if !definition.versions.is_empty() {
            self.parts.deployer.import_versions(&write, (tenant, &unit.name), &definition.versions, &secrets).await?;
        }
        for domain in &definition.domains {
            if caller.rights == Rights::Operator
                && self.read(|state| state.domain_of(domain).is_none())
                && let Err(failure) = self.send(caller, ops::ClaimDomain::at(tenant.as_str(), domain)).await
            {
                progress.add_note(format!("warning: failed to add domain {domain}: {}", failure.refusal.message));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_share_the_progress_by_their_data() {
        let steps = |sizes: &[u64]| (0..=sizes.len()).map(|count| download_permille(sizes, count)).collect::<Vec<_>>();
        assert_eq!(steps(&[10, 0, 60]), [100, 200, 200, 800]);
        assert_eq!(steps(&[u64::MAX, u64::MAX]), [100, 450, 800]);
        assert_eq!(steps(&[0]), [100, 100]);
    }
}
