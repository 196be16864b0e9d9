//! Brings back the data of a rebuilt cluster: images, volumes, and the units whose backups are newer than the ledger.

use std::collections::BTreeSet;
use std::path::Path;

use smartnode_api_types::ops;
use smartnode_api_types::types::{Operation, OperationState, PromoteStandby, PromoteUnit, RestoreUnit, Standby};
use smartnode_backup_format::rebuild::{Plan, Resource, Takeover, UnitRestore, VolumeRestore};
use smartnode_settings::error::{CliError, Exit, Result};

use super::Catalog;
use super::checkpoint::Checkpoint;
use super::decisions::{self, Action};
use super::machines::keep_abandoning;
use super::report::{Outcome, Report};
use super::steps::{self, Missing};
use crate::lists::list_all;
use crate::session::Session;

pub(super) struct DataRestore<'a> {
    pub plan: &'a Plan,
    pub catalog: &'a Catalog,
    /// The content of the key file.
    pub key: String,
    /// The cluster may then have data that is newer than any backup.
    pub is_resumed: bool,
    pub accepts_losses: bool,
    pub checkpoint: &'a mut Checkpoint,
    pub data_dir: &'a Path,
}

impl DataRestore<'_> {
    /// If a unit's restore fails, its volumes stay lost, so that its older specs do not start on their newer data.
    pub(super) async fn run(&mut self, session: &mut Session, report: &mut Report) -> Result<Missing> {
        let (plan, mut missing) = (self.plan, Missing::default());
        await_earlier_operations(session).await?;
        for unit in &plan.units {
            if self.action(unit, &BTreeSet::new()).stops_at_start(unit) {
                self.stop_workloads(session, unit).await;
            }
        }
        steps::pull_images(session, plan, &mut missing, report).await;
        let (late, early): (Vec<&UnitRestore>, Vec<&UnitRestore>) = plan.units.iter().partition(|it| it.has_standby);
        let in_units: BTreeSet<&Resource> = early.iter().flat_map(|unit| &unit.volumes).map(|it| &it.volume).collect();
        let others: Vec<&VolumeRestore> = plan.volumes.iter().filter(|it| !in_units.contains(&it.volume)).collect();
        let filled = steps::restore_volumes(session, &others, self.catalog, &mut missing, report).await;
        for unit in early {
            let action = self.action(unit, &filled);
            let is_restored = self.restore_unit(session, unit, action, report).await?;
            for VolumeRestore { volume, stored } in &unit.volumes {
                if is_restored {
                    report.add_volume(
                        volume,
                        Outcome::Done,
                        Some(self.catalog.stored[*stored].backup.made_ms),
                        "restored",
                    );
                } else if !steps::get_volume(session, volume).await.is_ok_and(|it| !it.lost) {
                    missing.volumes.insert(volume.clone());
                }
            }
        }
        for &unit in &late {
            if self.action(unit, &filled).stops_for_takeover(unit) {
                self.stop_workloads(session, unit).await;
            }
        }
        for takeover in &plan.takeovers {
            report.add_result("standby", &takeover.subject, take_over(session, takeover).await);
        }
        for unit in late {
            let action = self.action(unit, &filled);
            self.restore_unit(session, unit, action, report).await?;
        }
        Ok(missing)
    }

    fn action(&self, unit: &UnitRestore, filled: &BTreeSet<Resource>) -> Action {
        Action::choose(unit, self.is_resumed, &self.checkpoint.restored_units, filled)
    }

    /// Keeps the unit's older specs from running. Its restore starts it again.
    async fn stop_workloads(&self, session: &mut Session, restore: &UnitRestore) {
        let (tenant, record) = (&restore.unit.tenant, self.catalog.stored[restore.stored].backup.unit.as_deref());
        for name in record.map_or(&[][..], |record| &record.workloads) {
            // The cluster backup may lack the workload.
            if session.client.call_only(ops::StopService::at(tenant, name)).await.is_err() {
                _ = session.client.call_only(ops::StopMachine::at(tenant, name)).await;
            }
        }
    }

    /// Returns whether this run has restored the unit.
    async fn restore_unit(
        &mut self,
        session: &mut Session,
        restore: &UnitRestore,
        action: Action,
        report: &mut Report,
    ) -> Result<bool> {
        let (unit, backup) = (&restore.unit, &self.catalog.stored[restore.stored].backup);
        if action == Action::Skip {
            report.add_dated("unit", unit, Outcome::Done, Some(backup.made_ms), "restored by an earlier run");
            return Ok(false);
        }
        session.info(&format!("restoring {unit}"));
        let keep_data = action == Action::KeepData;
        let request =
            RestoreUnit { key: self.key.clone(), backup: Some(backup.id.clone()), keep_data, ..RestoreUnit::default() };
        let command = restore.command(&backup.id);
        let (client, mut abandoned) = (session.client.duplicate(), Vec::new());
        let result = tokio::select! {
            biased;
            result = run_restore(session, unit, &request) => result,
            never = keep_abandoning(client, &self.plan.lost_disks, &mut abandoned) => match never {},
        };
        abandoned.iter().for_each(|machine| report.add("disk", machine, Outcome::Done, "abandoned"));
        match result {
            Ok(true) => {
                report.add_dated("unit", unit, Outcome::Done, Some(backup.made_ms), "restored");
                self.checkpoint.restored_units.insert(unit.to_string());
                return self.checkpoint.save(self.data_dir).map(|()| true);
            }
            Ok(false) => {
                let (outcome, detail) = decisions::describe_unchanged(restore, self.accepts_losses, &command);
                report.add("unit", unit, outcome, detail);
            }
            Err(error) if error.exit == Exit::Interrupted => return Err(error),
            Err(error) => {
                let hint = match error.exit {
                    Exit::NotFound => {
                        "; if the repository has moved, point its target there with smartnode protect target set"
                    }
                    _ => "",
                };
                report.add("unit", unit, Outcome::Missing, format!("{}{hint}", error.cause));
            }
        }
        Ok(false)
    }
}

/// Returns false if the node has left the unit unchanged.
async fn run_restore(session: &mut Session, unit: &Resource, request: &RestoreUnit) -> Result<bool> {
    let started = session.client.call(ops::RestoreUnit::at(&unit.tenant, &unit.name).body(request)).await?;
    let notes = session.follow_or_cancel(started).await?.notes;
    notes.iter().filter(|note| note.starts_with("warning: ")).for_each(|note| session.info(note));
    Ok(decisions::is_restored(&notes))
}

/// Waits for the restores that an interrupted run has left running on the node.
async fn await_earlier_operations(session: &mut Session) -> Result<()> {
    let operations = list_all::<Operation>(session, ops::ListOperations::at().full_page()).await?.items;
    for operation in
        operations.into_iter().filter(|it| it.kind == "unit-restore" && it.state == OperationState::Running)
    {
        // The unit's own step finds the result of any other failure.
        if let Err(error) = session.follow_or_cancel(operation).await
            && error.exit == Exit::Interrupted
        {
            return Err(error);
        }
    }
    Ok(())
}

/// Does nothing once the link is in use again, since the other site may have become the primary.
async fn take_over(session: &mut Session, Takeover { subject, is_unit, site }: &Takeover) -> Result<String> {
    let (tenant, name) = (&subject.tenant, &subject.name);
    if !steps::is_link_paused(session, site).await {
        return Ok(format!("the link to {site} is no longer paused; left unchanged"));
    }
    let done = format!("runs here without site {site}");
    let started = if *is_unit {
        let request = PromoteUnit { force: true, ignore_capacity: true, ..PromoteUnit::default() };
        session.client.call(ops::PromoteUnit::at(tenant, name).body(&request)).await
    } else {
        let standbys = list_all::<Standby>(session, ops::ListStandbys::at(tenant).full_page()).await?.items;
        let standby = standbys.iter().find(|it| it.name == *name || it.machines.contains(name));
        let Some(standby) = standby.filter(|it| it.role == "unconfirmed") else { return Ok(done) };
        let request = PromoteStandby { force: true, ignore_capacity: true, ..PromoteStandby::default() };
        session.client.call(ops::PromoteStandby::at(tenant, &standby.name).body(&request)).await
    };
    session.follow_or_cancel(started.map_err(CliError::from)?).await.map(|_| done)
}
