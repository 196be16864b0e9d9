//! `up --snapshot`: takes a group snapshot of each placement group in which a project has data.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use fabric::Code;
use fabric::model::VolumeMount;
use raft_store::state::DeploymentRecord;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{CreateVolume, Machine, Volume};
use smartnode_compose::plan::Plan;
use smartnode_compose::plan::names::fnv1a;
use smartnode_project::mount_source;
use tokio::time::Instant;

use super::storage::{Volumes, list_volumes, per_machine_volumes};
use crate::client::DeployJob;

const NAME_BYTES_MAX: usize = 63;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The tenant's volumes, and the project's use of them.
struct ProjectVolumes {
    all: Volumes,
    mounted: BTreeSet<String>,
    writable: BTreeSet<String>,
}

fn is_external(volume: &Volume) -> bool {
    volume.host_path.is_some() || volume.nfs.is_some()
}

impl ProjectVolumes {
    async fn load(job: &DeployJob<'_>, machines: &[Machine], plan: &Plan) -> Result<Self> {
        let all = list_volumes(job).await?;
        let planned = plan.services.iter().flat_map(|service| &service.machine.volumes);
        let mounts = planned.chain(machines.iter().flat_map(|machine| &machine.spec.volumes));
        Ok(Self::new(all, &mounts.map(String::as_str).collect::<Vec<_>>()))
    }

    fn new(all: Volumes, mounts: &[&str]) -> Self {
        let existing = |with_read_only: bool| {
            let mounts =
                mounts.iter().filter(|it| with_read_only || VolumeMount::parse(it).is_none_or(|it| !it.read_only));
            let mut names: BTreeSet<String> = mounts.map(|mount| mount_source(mount).to_owned()).collect();
            names.extend(per_machine_volumes(&all, &names, &BTreeSet::new()));
            names.retain(|name| all.contains_key(name));
            names
        };
        let (mounted, writable) = (existing(true), existing(false));
        ProjectVolumes { all, mounted, writable }
    }

    /// The volumes to snapshot. Long names come first, since only a group's first snapshot can have any name.
    fn sources(&self) -> Vec<&Volume> {
        let mut sources: Vec<&Volume> = self.writable.iter().map(|name| &self.all[name]).collect();
        sources.retain(|volume| volume.node.is_some() && volume.snapshot_of.is_none() && !is_external(volume));
        sources.sort_by_key(|volume| Reverse(volume.name.len()));
        sources
    }

    /// An unused name for the snapshot of `source`. The names of the other members, `NAME-VOLUME`, must fit as well.
    fn snapshot_name(&self, source: &str, version: u64) -> String {
        let others = || self.mounted.iter().filter(|name| name.as_str() != source);
        let bytes_max = NAME_BYTES_MAX.saturating_sub(others().map(|name| name.len() + 1).max().unwrap_or(0));
        let candidate = |attempt: usize| {
            let suffix = if attempt == 1 { String::new() } else { format!("-{attempt}") };
            let mut name = format!("{source}-before-v{version}{suffix}");
            if name.len() > bytes_max {
                name = format!("s{:08x}", fnv1a(&name) as u32);
                name.truncate(bytes_max.max(4));
            }
            name
        };
        let is_unused = |name: &String| {
            !self.all.contains_key(name) && others().all(|other| !self.all.contains_key(&format!("{name}-{other}")))
        };
        // If all are taken, the ledger reports the conflict.
        (1..=self.all.len()).map(candidate).find(is_unused).unwrap_or_else(|| candidate(1))
    }

    fn request(&self, source: &Volume, version: u64) -> CreateVolume {
        let named = CreateVolume::named(self.snapshot_name(&source.name, version));
        CreateVolume { of: Some(source.name.clone()), snapshot: true, group: true, ..named }
    }
}

fn snapshot_error(project: &str, mut failure: Failure) -> Failure {
    failure.refusal.message = format!("failed to snapshot project {project}: {}", failure.refusal.message);
    failure
}

/// Checks each group's snapshot with a dry run, and returns notes for the user.
pub(super) async fn plan(job: &DeployJob<'_>, project: &str, machines: &[Machine], plan: &Plan) -> Result<Vec<String>> {
    let volumes = ProjectVolumes::load(job, machines, plan).await?;
    let version = job.context.project_versions(project)?.last().map_or(1, |last| last.number + 1);
    let (mut names, mut checked_machines) = (Vec::<&str>::new(), BTreeSet::<&String>::new());
    for source in volumes.sources() {
        if !source.machines.iter().any(|machine| checked_machines.contains(machine)) {
            job.check_volume(&volumes.request(source, version)).await.map_err(|it| snapshot_error(project, it))?;
        }
        checked_machines.extend(&source.machines);
        names.push(&source.name);
    }
    names.sort_unstable();
    let mut notes = vec![match names.is_empty() {
        true => format!("project {project} has no volume data to snapshot"),
        false => format!("volumes to snapshot first: {}", names.join(", ")),
    }];
    for name in volumes.writable.iter().filter(|name| is_external(&volumes.all[*name])) {
        notes.push(format!("warning: volume {name} is a host directory or NFS export and gets no snapshot"));
    }
    Ok(notes)
}

/// Takes the snapshots that precede `version`, and waits until they are complete. Safe to rerun after an interruption.
pub(super) async fn take(
    job: &DeployJob<'_>,
    project: &str,
    version: u64,
    machines: &[Machine],
    plan: &Plan,
) -> Result<()> {
    let volumes = ProjectVolumes::load(job, machines, plan).await?;
    let describe = |failure| snapshot_error(project, failure);
    let mut covered = BTreeSet::<String>::new();
    for name in volumes.all.keys() {
        if job.context.has_written("create-snapshot", name) {
            covered.extend(wait_for_group(job, name).await.map_err(describe)?);
        }
    }
    // If an interrupted attempt got as far as the services, the remaining volumes have no data from before it.
    let was_written = |verb: &str| plan.services.iter().any(|service| job.context.has_written(verb, &service.name));
    if was_written("create-service") || was_written("update-service") {
        return Ok(());
    }
    for source in volumes.sources() {
        if !covered.contains(&source.name) {
            let snapshot = job.create_volume(&volumes.request(source, version)).await.map_err(describe)?;
            covered.extend(wait_for_group(job, &snapshot.name).await.map_err(describe)?);
        }
    }
    Ok(())
}

/// Refuses to repeat a migration on data that was restored from a release's snapshot after the last deployment. That
/// migration is the likely reason for the restore.
pub(super) fn check_not_restored(job: &DeployJob<'_>, record: &DeploymentRecord, migration: &str) -> Result<()> {
    let (project, deployments) = (&record.key.name, record.requests.iter().filter(|request| request.kind == "up"));
    let last_ms = deployments.clone().next_back().map_or(0, |request| request.started_ms);
    for volume in job.context.restored_volumes(project).iter().filter(|volume| volume.restored_ms > last_ms) {
        if let Some(up) = deployments.clone().find(|it| (it.started_ms..it.changed_ms).contains(&volume.snapshot_ms)) {
            let (name, version) = (&volume.name, up.version);
            let message = format!(
                "volume {name} was restored to before version {version}, and {migration} would migrate it again"
            );
            return Err(Failure::new(Code::Conflict, message).hint(format!(
                "return to the earlier version with `smartnode up -p {project} --rollback`, or migrate with `smartnode up`"
            )));
        }
    }
    Ok(())
}

/// Waits for all members of a group snapshot, and returns their source volumes.
async fn wait_for_group(job: &DeployJob<'_>, name: &str) -> Result<Vec<String>> {
    let (first, mut sources) = (wait_for_snapshot(job, name).await?, Vec::<String>::new());
    for member in &first.snapshot_group {
        sources.extend(wait_for_snapshot(job, member).await?.snapshot_of);
    }
    job.note(format!(
        "snapshot {name} of {} created; to restore it, run `smartnode projects stop`, \
         `smartnode snapshot restore {name} --group` and `smartnode up --rollback`, which skips the migration",
        sources.join(", ")
    ));
    Ok(sources)
}

/// A snapshot includes all writes until it is ready.
async fn wait_for_snapshot(job: &DeployJob<'_>, name: &str) -> Result<Volume> {
    let deadline = Instant::now() + job.timeout;
    loop {
        let snapshot = job.current_volume(name).await?;
        let problem = snapshot.problem.as_ref().map(|problem| format!(": {problem}")).unwrap_or_default();
        if snapshot.lost {
            let failure = Failure::new(Code::Failed, format!("snapshot {name} is lost{problem}"));
            return Err(failure.hint(format!("smartnode volume inspect {name}")));
        }
        if snapshot.ready {
            return Ok(snapshot);
        }
        if Instant::now() >= deadline {
            let mut failure = Failure::timeout(&format!("snapshot {name}"), job.timeout);
            failure.refusal.message.push_str(&problem);
            let hint = format!("run `smartnode snapshot delete {name} --group`, then retry with a longer --timeout");
            return Err(failure.hint(hint));
        }
        job.context.set_phase(&format!("creating snapshot {name}{problem}"));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volumes(names: &[&str], mounts: &[&str]) -> ProjectVolumes {
        let used = |name: &str| Volume { name: name.to_owned(), node: Some(Default::default()), ..Volume::default() };
        ProjectVolumes::new(names.iter().map(|name| ((*name).to_owned(), used(name))).collect(), mounts)
    }

    #[test]
    fn sources_are_the_writable_volumes_with_data() {
        let names = ["data", "html", "logs-1", "nfs", "other", "unused"];
        let mut project = volumes(&names, &["data:/a", "html:/b:ro", "logs-#:/c", "nfs:/d", "unused:/e", "new:/f"]);
        project.all.get_mut("nfs").unwrap().nfs = Some("server:/export".into());
        project.all.get_mut("unused").unwrap().node = None;
        assert_eq!(project.sources().iter().map(|it| it.name.as_str()).collect::<Vec<_>>(), ["logs-1", "data"]);
    }

    #[test]
    fn names_are_unused_and_fit_for_every_member() {
        let project = volumes(&["data", "wal", "data-before-v2", "data-before-v2-2-wal"], &["data:/a", "wal:/b"]);
        assert_eq!(project.snapshot_name("data", 2), "data-before-v2-3");
        assert_eq!(project.snapshot_name("data", 3), "data-before-v3");
        let (first, second) = ("a".repeat(63), "b".repeat(55));
        let project = volumes(&[&first, &second], &[&format!("{first}:/a"), &format!("{second}:/b")]);
        assert_eq!(format!("{}-{second}", project.snapshot_name(&first, 2)).len(), NAME_BYTES_MAX);
    }
}
