//! Admin API for volumes: combines ledger records with node reports.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::{ExternalSource, Name, VolumeRecord, VolumeSettings, round_volume_size};
use fabric::{NodeId, VolumeId, random_bytes};
use raft_store::command::{Command, ConfigureVolume, FailoverCommand, MountVolume, Outcome, VolumeCommand};
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{
    CreateVolume, SnapshotSchedule, UpdateVolume, Volume, VolumeChange, VolumeCopy, VolumeVerification,
};
use smartnode_cluster::{HostNeedV1, find_node, liveness};

use super::activity::add_activity;
use super::settings::configure_command;
use super::{deletion_forecast, failover, repair, replication};
use crate::activity::{self, ActivityV1};
use crate::copy_lag::{self, find_shortfall};
use crate::manager::VolumeManager;
use crate::status::{self, VolumeStatus};
use crate::{external, sizes, unfinished_clones};

/// The nodes that have a volume or a copy of it.
fn nodes_of(volume: &VolumeRecord) -> impl Iterator<Item = NodeId> + '_ {
    volume.primary.iter().map(|primary| primary.node).chain(volume.copies.iter().map(|copy| copy.node))
}

type NodeReports = BTreeMap<NodeId, Vec<VolumeStatus>>;

fn primary_report<'a>(volume: &VolumeRecord, reports: &'a NodeReports) -> Option<&'a VolumeStatus> {
    reports.get(&volume.primary?.node)?.iter().find(|report| report.volume == volume.id)
}

/// A volume's copies as reported by its primary or, if that does not respond, by their own nodes.
fn copy_views(volume: &VolumeRecord, reports: &NodeReports, name_of: impl Fn(NodeId) -> String) -> Vec<VolumeCopy> {
    let report_of = |node: NodeId| reports.get(&node)?.iter().find(|report| report.volume == volume.id);
    let from_primary = volume
        .primary
        .and_then(|primary| report_of(primary.node))
        .map(|report| report.copies.as_slice())
        .unwrap_or_default();
    let complete: BTreeSet<NodeId> = volume.copies.iter().map(|copy| copy.node).collect();
    // The ledger has all synchronous copies, whereas a primary also remembers those that it has replaced.
    let tracked = from_primary.iter().filter(|_| volume.options.sync.is_none());
    let nodes = volume.copy_nodes().chain(tracked.map(|copy| copy.node));
    let nodes: BTreeSet<NodeId> = nodes.collect();
    let copy = |node: NodeId| {
        let tracked = from_primary.iter().find(|copy| copy.node == node);
        let in_sync = volume.options.sync.as_ref().map(|sync| sync.is_in_sync(node));
        VolumeCopy {
            node: name_of(node).into(),
            as_of_ms: tracked.and_then(|copy| copy.at_ms).or_else(|| report_of(node)?.synced_ms(node)),
            behind_bytes: tracked.map_or(0, |copy| copy.behind_bytes),
            pause_us: tracked.map_or(0, |copy| copy.pause_us),
            // A node reports epoch 0 if its copy was damaged after the ledger listed it.
            complete: in_sync.unwrap_or(complete.contains(&node) && report_of(node).is_none_or(|it| it.epoch > 0)),
            in_sync,
            // The response to a write has no reports at all.
            unreachable: in_sync == Some(true) && !reports.is_empty() && !reports.contains_key(&node),
            scrubbed_ms: None,
            problem: tracked
                .filter(|copy| copy.lag.is_some())
                .and_then(|copy| copy_lag::describe_problem(copy, &name_of)),
        }
    };
    nodes.into_iter().map(copy).collect()
}

impl VolumeManager {
    /// Queries the nodes that store these volumes or their copies. Also returns the names of nodes that did not
    /// respond.
    async fn volume_reports(&self, volumes: &[VolumeRecord]) -> (NodeReports, Vec<Name>) {
        let mut queries: BTreeMap<NodeId, Vec<VolumeId>> = BTreeMap::new();
        for volume in volumes {
            nodes_of(volume)
                .filter(|node| !self.cluster.is_removed(*node))
                .for_each(|node| queries.entry(node).or_default().push(volume.id));
        }
        let nodes: Vec<NodeId> = queries.keys().copied().collect();
        // Querying a dead node would only wait for the timeout.
        queries.retain(|node, _| *node == self.cluster.me() || liveness(&self.cluster, *node).0 != Liveness::Down);
        let reports = status::query_all(self, queries).await;
        let unreachable = nodes.into_iter().filter(|node| !reports.contains_key(node));
        let unreachable = unreachable.filter_map(|node| self.cluster.node_name(node).parse().ok()).collect();
        (reports, unreachable)
    }

    /// `primary` is the report of the volume's primary.
    fn describe_problems(&self, volume: &VolumeRecord, primary: Option<&VolumeStatus>) -> Option<String> {
        let (now_ms, name_of) = (self.cluster.ledger().stamp_ms(), |node| self.cluster.node_name(node));
        let shortfall =
            primary.and_then(|report| find_shortfall(volume, (&report.copies, report.short_since_ms), now_ms, name_of));
        let shortfall = shortfall.map(|it| self.cluster.ledger().read(|state| it.with_architecture(state, volume)));
        let problems = [
            self.cluster.ledger().read(|state| unfinished_clones::problem(state, volume)),
            primary.and_then(|report| report.problem.clone()),
            shortfall.map(|shortfall| shortfall.message(now_ms, name_of)),
            volume.snapshot_warning(self.cluster.ledger().now_ms()),
        ];
        let problems = problems.into_iter().flatten().collect::<Vec<_>>().join("; ");
        Some(problems).filter(|problems| !problems.is_empty())
    }

    pub fn volume_view(&self, volume: &VolumeRecord, reports: &NodeReports) -> Volume {
        let primary = primary_report(volume, reports);
        let (machines, source) = self.cluster.ledger().read(|state| {
            let machines = state.users_of(volume).iter().map(|user| user.name.to_string()).collect();
            let source = volume
                .snapshot_of
                .map(|id| state.volumes.get(&id).map_or_else(|| id.to_string(), |source| source.name.to_string()));
            (machines, source)
        });
        let name_of = |node| self.cluster.node_name(node);
        let (host, nfs) = match volume.options.outside.clone() {
            Some(ExternalSource::HostPath { node, path }) => (Some((node, path)), None),
            Some(ExternalSource::Nfs(export)) => (None, Some(export)),
            None => (None, None),
        };
        let with_time = |copy: VolumeCopy| VolumeCopy {
            as_of_ms: copy.as_of_ms.map(|ms| self.cluster.ledger().time_of(ms)),
            ..copy
        };
        let is_bounded = volume.options.outside.is_none();
        let host_node = host.as_ref().map(|(node, _)| *node);
        let node = volume.primary.map(|primary| primary.node).or(host_node);
        let down = node.map(|node| liveness(&self.cluster, node)).filter(|(state, _)| *state == Liveness::Down);
        Volume {
            tenant: volume.tenant.to_string(),
            name: volume.name.to_string(),
            id: volume.id.to_string(),
            size_bytes: volume.size_bytes,
            present_bytes: primary.and_then(|report| report.size_bytes).filter(|bytes| *bytes < volume.size_bytes),
            problem: self.describe_problems(volume, primary),
            tasks: Vec::new(),
            write_limit: None,
            used_bytes: primary.map(|report| report.bytes),
            host_path: host.map(|(_, path)| path),
            nfs,
            node: node.map(|node| self.cluster.node_name(node).into()),
            unavailable_since_ms: down.map(|(_, since_ms)| since_ms),
            ready: volume.primary.is_none_or(|primary| primary.settled),
            lost: self.cluster.ledger().read(|state| state.is_lost(volume)),
            damage: self.cluster.ledger().read(|state| repair::damage_view(state, volume)),
            copies_wanted: volume.desired_copies,
            managed_copies: volume.options.has_managed_copies,
            stated_copies: volume.options.stated_copies,
            every_ms: volume.interval_ms,
            max_loss: is_bounded.then(|| volume.options.max_loss.to_string()),
            max_loss_ms: volume.max_loss_ms().filter(|_| is_bounded),
            verify: is_bounded.then_some(VolumeVerification::new(volume.options.verify_first)),
            throttle: is_bounded.then_some(!volume.options.no_throttle),
            replication: Some(volume.options.replication).filter(|mode| !mode.is_async()).map(Into::into),
            active_replication: self.cluster.ledger().read(|state| replication::outgoing_mode(state, volume)),
            flush_latency_us: replication::flush_latency_us(&self.cluster, volume),
            grow_to_bytes: volume.growth_limit_bytes(),
            snapshot_schedule: volume.options.snapshot_schedule.as_deref().map(SnapshotSchedule::new),
            scheduled: volume.options.scheduled.is_some(),
            failover: self.cluster.ledger().read(|state| failover::pending_view(state, volume)),
            losses: self.cluster.ledger().read(|state| failover::loss_views(state, volume)),
            copies: copy_views(volume, reports, name_of).into_iter().map(with_time).collect(),
            snapshot_of: source,
            snapshot_group: self.snapshot_group_names(volume),
            backup_group: volume.options.backup_group,
            constraints: volume.options.constraints.clone(),
            preferences: volume.options.preferences.clone(),
            backups: crate::backup::schedule::view(volume),
            on_delete: None,
            epoch: volume.primary.map(|primary| primary.epoch),
            machines,
            created_ms: volume.created_ms,
            revision: volume.revision,
        }
    }

    fn view_with_activity(
        &self,
        volume: &VolumeRecord,
        reports: &NodeReports,
        activities: &BTreeMap<VolumeId, ActivityV1>,
    ) -> Volume {
        let mut view = self.volume_view(volume, reports);
        if let Some(activity) = activities.get(&volume.id) {
            let tracked = primary_report(volume, reports).map(|report| report.copies.as_slice()).unwrap_or_default();
            add_activity(&self.cluster, &mut view, activity, tracked);
            // A block server verifies its copies continuously.
            view.copies.iter_mut().filter(|copy| copy.in_sync.is_some()).for_each(|copy| copy.scrubbed_ms = None);
        }
        view
    }

    /// Writes a volume command to the ledger. For a restore, first checks the snapshot and moves it to the volume's
    /// node.
    async fn write_volume(&self, write: &Write, request: VolumeCommand) -> Result<Option<Outcome>> {
        let command = Command::Volume(Box::new(request.clone()));
        if matches!(request, VolumeCommand::Restore { .. } | VolumeCommand::Group(_))
            && self.requests.replayed_outcome(write, &command)?.is_none()
        {
            let needs_transfer = match &request {
                VolumeCommand::Restore { tenant, name, from, .. } => {
                    self.prepare_restore(write, tenant, name, from).await?
                }
                VolumeCommand::Group(request) => self.prepare_group_restore(write, request).await?,
                _ => false,
            };
            if needs_transfer && write.dry_run {
                return Ok(None);
            }
        }
        self.requests.write(write, command).await.map(Some)
    }

    /// The command that creates an empty volume. Fails if no node that matches its constraints could format it.
    async fn empty_volume_command(
        &self,
        write: &Write,
        record: &VolumeRecord,
        settings: VolumeSettings,
    ) -> Result<VolumeCommand> {
        let (command, host) = (create_command(record, settings, None, false), self.agent.host().as_ref());
        if let Err(missing) =
            self.cluster.check_hosts(host, &HostNeedV1::Volume, None, &record.options.constraints).await
        {
            // The ledger's errors come first, since callers rely on `exists`.
            let dry_run = Write { dry_run: true, ..write.clone() };
            self.requests.write(&dry_run, Command::Volume(Box::new(command))).await?;
            return Err(missing.into());
        }
        Ok(command)
    }

    /// Builds the record for a volume that is not in the ledger.
    pub fn new_volume_record(&self, tenant: &Name, name: &Name, new: &CreateVolume) -> VolumeRecord {
        let key = (VolumeId(random_bytes(&*self.cluster.seams().entropy)), tenant.clone(), name.clone());
        let mut record = VolumeRecord::new(key, new.size_bytes, (new.copies, new.every_ms), self.cluster.now_ms());
        record.options.constraints.clone_from(&new.constraints);
        record.options.preferences.clone_from(&new.preferences);
        record
    }

    /// The command that creates an external volume. A host folder's path is resolved and stored in `record`.
    async fn external_volume_command(&self, record: &mut VolumeRecord, new: &CreateVolume) -> Result<VolumeCommand> {
        let source = match (&new.host_path, &new.node) {
            (Some(path), Some(node)) => {
                ExternalSource::HostPath { node: find_node(&self.cluster, node)?.id, path: path.clone() }
            }
            _ => ExternalSource::Nfs(new.nfs.clone().unwrap_or_default()),
        };
        let (id, tenant, name) = (record.id, record.tenant.clone(), record.name.clone());
        let mut request = MountVolume { id, tenant, name, external: source };
        if let ExternalSource::HostPath { node, path } = &mut request.external {
            *path = external::resolve_folder(self, *node, path).await?;
        }
        (record.size_bytes, record.options.outside) = (0, Some(request.external.clone()));
        Ok(VolumeCommand::Mount(Box::new(request)))
    }
}

impl VolumeManager {
    /// Lists a tenant's volumes, sorted by name.
    pub async fn list_volumes(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<Volume>> {
        self.requests.prepare_read(read).await?;
        self.requests.check_tenant(tenant)?;
        let all = self.cluster.ledger().read(|state| {
            let all = state.volumes_after(tenant, query.cursor()).take(query.limit + 1);
            all.map(|volume| (volume.name.to_string(), volume.clone())).collect::<Vec<_>>()
        });
        let Page { items, has_more: more, staleness_ms, partial, .. } = self.requests.paginate(query, all.into_iter());
        let ((reports, unreachable), activities) =
            tokio::join!(self.volume_reports(&items), activity::query_all(self, &items));
        let items = items.iter().map(|volume| self.view_with_activity(volume, &reports, &activities)).collect();
        Ok(Page { items, has_more: more, staleness_ms, unreachable, partial })
    }

    pub async fn volume(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<Volume>> {
        self.requests.prepare_read(read).await?;
        let found = self.cluster.ledger().read(|state| state.volume_by_name(tenant, name).cloned());
        let volume = found.ok_or_else(|| Failure::not_found("volume", name))?;
        let age = self.requests.read_age();
        let queried = std::slice::from_ref(&volume);
        let ((reports, unreachable), activities) =
            tokio::join!(self.volume_reports(queried), activity::query_all(self, queried));
        let on_delete = Some(deletion_forecast::forecast(&self.cluster, &volume, &reports));
        Ok(One {
            item: Volume {
                on_delete,
                backups: self.schedule_view(read, &volume).await,
                ..self.view_with_activity(&volume, &reports, &activities)
            },
            staleness_ms: age.ms(),
            unreachable,
        })
    }

    /// Changes a volume and returns its new state. For a deletion, returns its last state.
    pub async fn change_volume(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        change: VolumeChange,
    ) -> Result<Volume> {
        let lookup = || self.cluster.ledger().read(|state| state.volume_by_name(tenant, name).cloned());
        let (mut volume, revision) = (lookup(), write.if_revision);
        let grows = matches!(&change, VolumeChange::Update(update) if update.size_bytes.is_some()) && !write.dry_run;
        let command = match change {
            VolumeChange::Create { new, source } => {
                let (record, settings) = (self.new_volume_record(tenant, name, &new), new.settings()?);
                let mut record = settings.applied_to(record, self.cluster.now_ms())?;
                let command = match source {
                    _ if new.is_external() => self.external_volume_command(&mut record, &new).await?,
                    Some(source) if new.group => self.snapshot_group(&record, &source).await?,
                    None if !new.snapshot => self.empty_volume_command(write, &record, settings).await?,
                    source => create_command(&record, settings, source, new.snapshot),
                };
                volume = Some(record);
                command
            }
            VolumeChange::Schedule(schedule) => {
                let volume = volume.as_ref().ok_or_else(|| Failure::not_found("volume", name))?;
                self.schedule_command(volume, schedule, revision).await?
            }
            VolumeChange::Restore { snapshot: from, group } => {
                self.restore_command(write, tenant, name, from, group).await?
            }
            VolumeChange::Repair(request) => VolumeCommand::Repair {
                tenant: tenant.clone(),
                name: name.clone(),
                accept_damage: request.accept_damage,
                to: repair::best_copy_node(self, volume.as_ref()).await,
                expected_revision: revision,
            },
            change => change_command(tenant.clone(), name.clone(), change, revision)?,
        };
        replication::check_hosts(self, write, &command, volume.as_ref()).await?;
        let outcome = self.write_volume(write, command).await?;
        if let Some(outcome) = outcome.filter(|_| !write.dry_run) {
            volume = lookup().or(volume).map(|volume| self.cluster.ledger().as_written(&outcome, volume));
        }
        // A retried deletion finds no volume but must still succeed, so return a placeholder record.
        let volume =
            volume.unwrap_or_else(|| self.new_volume_record(tenant, name, &CreateVolume::named(name.as_str())));
        let present_bytes = if grows { sizes::wait_for_growth(self, &volume).await } else { None };
        Ok(Volume { present_bytes, ..self.volume_view(&volume, &NodeReports::new()) })
    }
}

fn create_command(
    record: &VolumeRecord,
    settings: VolumeSettings,
    source: Option<Name>,
    snapshot: bool,
) -> VolumeCommand {
    if !settings.is_empty() || !record.options.constraints.is_empty() || !record.options.preferences.is_empty() {
        let request = ConfigureVolume {
            new_id: Some(record.id),
            tenant: record.tenant.clone(),
            name: record.name.clone(),
            size_bytes: Some(record.size_bytes),
            copies: Some(record.desired_copies),
            sync_interval_ms: Some(record.interval_ms),
            constraints: Some(record.options.constraints.clone()),
            preferences: Some(record.options.preferences.clone()),
            expected_revision: None,
        };
        return configure_command(request, settings);
    }
    VolumeCommand::Create {
        id: record.id,
        tenant: record.tenant.clone(),
        name: record.name.clone(),
        size_bytes: record.size_bytes,
        copies: record.desired_copies,
        sync_interval_ms: record.interval_ms,
        source,
        snapshot,
    }
}

/// The command for a change of an existing volume.
fn change_command(
    tenant: Name,
    name: Name,
    change: VolumeChange,
    expected_revision: Option<u64>,
) -> Result<VolumeCommand> {
    let update = match change {
        VolumeChange::Update(update) => update,
        VolumeChange::Delete => return Ok(VolumeCommand::Delete { tenant, name, expected_revision }),
        VolumeChange::AcceptLoss => {
            return Ok(VolumeCommand::Failover(Box::new(FailoverCommand::AcceptLoss {
                tenant,
                name,
                expected_revision,
            })));
        }
        VolumeChange::Create { .. }
        | VolumeChange::Repair(_)
        | VolumeChange::Restore { .. }
        | VolumeChange::Schedule(_) => UpdateVolume::default(),
    };
    let settings = update.settings()?;
    let UpdateVolume { size_bytes, copies, every_ms, constraints, preferences, .. } = update;
    let size_bytes = size_bytes.map(round_volume_size);
    if !settings.is_empty() || constraints.is_some() || preferences.is_some() {
        let request = ConfigureVolume {
            new_id: None,
            tenant,
            name,
            size_bytes,
            copies,
            sync_interval_ms: every_ms,
            constraints,
            preferences,
            expected_revision,
        };
        return Ok(configure_command(request, settings));
    }
    Ok(VolumeCommand::Change { tenant, name, size_bytes, copies, sync_interval_ms: every_ms, expected_revision })
}

#[cfg(test)]
mod tests {
    use fabric::Code;
    use fabric::model::{EpochOrigin, VolumePrimary};

    use super::*;
    use crate::copy_lag::{CopyStatus, Lag};

    #[test]
    fn copies_report_their_age_without_the_primary() {
        let node = |number: u8| NodeId([number; 32]);
        let (origin, from) = (EpochOrigin::Empty, None);
        let primary = VolumePrimary {
            node: node(1),
            epoch: 2,
            origin,
            previous_node: from,
            settled: true,
            lost: false,
            since_ms: 0,
        };
        let key = (VolumeId([1; 16]), "default".parse().unwrap(), "data".parse().unwrap());
        let base = VolumeRecord::new(key, 1 << 30, (2, 10_000), 0);
        let copies = vec![fabric::model::VolumeCopy { node: node(2), epoch: 2 }];
        let volume = VolumeRecord { primary: Some(primary), copies, revision: 1, ..base };
        let report = |at_ms, copies| vec![VolumeStatus { copies, ..VolumeStatus::at_checkpoint(volume.id, 2, at_ms) }];
        let summary = |reports: NodeReports| {
            let copies = copy_views(&volume, &reports, |node| node.0[0].to_string());
            copies.into_iter().map(|copy| (copy.node.to_string(), copy.as_of_ms, copy.complete)).collect::<Vec<_>>()
        };
        let syncing =
            CopyStatus { node: node(3), at_ms: None, behind_bytes: 9, pause_us: 0, pause_bytes: 0, lag: None };
        let good =
            CopyStatus { node: node(2), at_ms: Some(70), behind_bytes: 0, pause_us: 5, pause_bytes: 1, lag: None };
        let reports = summary([(node(1), report(None, vec![good.clone(), syncing]))].into());
        assert_eq!(reports, [("2".to_owned(), Some(70), true), ("3".to_owned(), None, false)]);
        assert_eq!(summary([(node(2), report(Some(60), vec![]))].into()), [("2".to_owned(), Some(60), true)]);

        // The disk of n2 is full, and n2 has lost its copy since it was restarted.
        let lag = Lag { since_ms: 70, last_ms: 90, code: Code::DiskFull, reason: String::new() };
        let full = CopyStatus { behind_bytes: 4096, lag: Some(lag), ..good };
        let lost = vec![VolumeStatus { epoch: 0, ..report(None, vec![])[0].clone() }];
        let reports =
            copy_views(&volume, &[(node(1), report(None, vec![full])), (node(2), lost)].into(), |_| "n2".into());
        assert_eq!((reports[0].behind_bytes, reports[0].complete), (4096, false));
        assert_eq!(reports[0].problem.as_deref(), Some("the disk of n2 is full"));
    }
}
