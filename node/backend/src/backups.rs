//! Backups of volumes through the admin port: made now, by a schedule, and turned into volumes again.

use async_trait::async_trait;
use fabric::ids::VolumeId;
use fabric::model::{BackupPlan, Name, VolumeRecord, check_backup};
use fabric::rpc::Refusal;
use fabric::seams::draw;
use raft_store::codes;
use raft_store::command::{Command, GroupAction, RestoreKept, SettingAsk, VolumeCommand};
use smartnode_api::backend::*;
use smartnode_api::failure::{Class, Failure};
use smartnode_api::types::{BackUpCluster, BackUpVolume, CreateVolume, ScheduleBackups, Volume, VolumeBackups};
use smartnode_machines::operations::Request;
use smartnode_machines::volumes::backup::secrets::{self, Kept};
use smartnode_machines::volumes::backup::{self, elsewhere};
use smartnode_machines::volumes::{carry, kept};
use smartnode_storage::images::Pipe;
use smartnode_storage::space::to_spare;
use smartnode_storage::volumes::Aside;

use super::NodeBackend;
use super::group_snapshots::group_command;

impl NodeBackend {
    /// Receives the content of a volume, then proposes the `command` that records it in the ledger. The content of a
    /// volume that `is_lost` is a kept content until the ledger has given it to the volume.
    async fn take_in(
        &self,
        write: &Write,
        (id, is_lost): (VolumeId, bool),
        command: Command,
        content: Archive,
    ) -> Result<()> {
        let _coming = self.hosting.copying.comes(id);
        let received = async {
            self.receive_content(id, content).await?;
            if is_lost {
                let aside = Aside { id, ..kept::aside(&self.context, kept::RESTORED) };
                self.hosting.volumes.keep(id, aside, false).await?;
            }
            Ok::<_, Refusal>(())
        };
        let taken = match received.await {
            Ok(()) => self.write(write, command).await.map(drop),
            Err(refusal) => Err(refusal.into()),
        };
        let Err(failure) = taken else { return Ok(()) };
        // If the outcome is unknown, the content stays, since a volume may need it. If none does, the node removes it later.
        if ![Class::Timeout, Class::Unreachable].contains(&failure.class) {
            let _ = self.hosting.volumes.remove(id).await;
            let _ = self.hosting.volumes.remove_kept(id).await;
        }
        Err(failure)
    }

    /// The command that gives a volume a schedule of backups, or removes its schedule.
    pub(super) fn schedule_of(
        &self,
        volume: &VolumeRecord,
        asked: ScheduleBackups,
        expected_revision: Option<u64>,
    ) -> Result<VolumeCommand> {
        let ScheduleBackups { place, every_ms, keep, before, after, group } = asked;
        let hooks = backup::hooks_of(&before, &after)?;
        let kept = place.map(|place| Kept { place, hooks, images: false });
        let plan = kept.map(|kept| self.plan(&volume.id.to_string(), kept, (every_ms, keep))).transpose()?;
        let (tenant, name) = (volume.tenant.clone(), volume.name.clone());
        Ok(match plan {
            Some(plan) if group => group_command(&tenant, &name, GroupAction::Schedule { plan, expected_revision }),
            plan => VolumeCommand::Schedule { tenant, name, plan, expected_revision },
        })
    }

    /// A schedule for the ledger; `about` is the id of the volume or cluster.
    fn plan(&self, about: &str, kept: Kept, (every_ms, keep): (u64, u32)) -> Result<Box<BackupPlan>> {
        // Keys that cannot be used are refused now, and not when the first backup is due.
        backup::keys(&kept.place)?;
        let to = kept.place.to.clone();
        let sealed = secrets::seal(&self.cluster, about, kept, &*self.context.seams.entropy)?;
        let plan = BackupPlan { to, every_ms, keep, sealed, last_ms: None, tried_ms: 0, problem: None };
        check_backup(&plan)?;
        Ok(Box::new(plan))
    }

    fn own_plan(&self) -> Option<VolumeBackups> {
        self.cluster.ledger.read(|state| state.settings.later.backup.as_deref().cloned().map(Into::into))
    }

    /// Receives a content as a copy of a volume would, whose home sends one snapshot and no changes after it.
    async fn receive_content(&self, id: VolumeId, content: Archive) -> std::result::Result<(), Refusal> {
        let volumes = &self.hosting.volumes;
        let from = Pipe { reader: content, writer: Box::new(tokio::io::sink()) };
        let mut claim = self.hosting.coming.claim();
        let mut room = |needed| self.hosting.host.disk().map(|disk| claim.ask(needed, to_spare(disk)));
        volumes.receive(id, from, &mut room).await?;
        let held = volumes.held().await?;
        if held.get(&id).is_none_or(|held| held.stamp.is_none()) {
            return Err(Refusal::new(codes::INVALID, "the content ended before it was whole: there is no such volume"));
        }
        Ok(volumes.own(id, 1).await?)
    }
}

#[async_trait]
impl BackupBackend for NodeBackend {
    async fn schedule_backups(&self, write: &Write, asked: BackUpCluster) -> Result<Option<VolumeBackups>> {
        let BackUpCluster { place, every_ms, keep, images } = asked;
        let kept = place.map(|place| Kept { place, images, ..Kept::default() });
        let plan = kept.map(|kept| self.plan(&self.cluster.id.to_string(), kept, (every_ms, keep))).transpose()?;
        let planned = plan.as_deref().cloned().map(Into::into);
        self.write(write, Command::Setting(Box::new(SettingAsk::BackUp { plan }))).await?;
        // A dry run has not written the plan to the ledger.
        Ok(if write.dry_run { planned } else { self.own_plan() })
    }

    async fn scheduled_backups(&self) -> Result<Option<VolumeBackups>> {
        Ok(self.own_plan())
    }

    /// Begins a backup on the node that has the volume.
    async fn back_up_volume(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        asked: BackUpVolume,
    ) -> Result<OperationView> {
        self.cluster.ledger.linearizable().await?;
        let found = self.cluster.ledger.read(|state| state.volume_by_name(tenant, name).cloned());
        let volume = found.ok_or_else(|| Failure::not_found("volume", name))?;
        self.cluster.ledger.read(|state| state.check_kept(&volume))?;
        if volume.home.is_none_or(|home| !home.settled) {
            let words = format!("volume {name} has no content yet");
            return Err(Refusal::new("conflict", words).hint("start a machine that uses it").into());
        }
        // Checked before the operation begins, so that a dry run reports unusable keys, too.
        backup::keys(&asked.place)?;
        backup::hooks_of(&asked.before, &asked.after)?;
        if asked.group {
            self.cluster.ledger.read(|state| backup::group_sources(state, &volume))?;
        }
        let words =
            [if asked.group { "group backup" } else { "backup" }, tenant.as_str(), name.as_str(), &asked.place.to];
        let request = write.idempotency.map(|key| Request::new(&write.caller.subject, key, &words));
        let context = self.context.clone();
        self.begin((write, request), ("backup", Some(tenant), name.as_str()), move |progress| async move {
            let made = elsewhere::carry_out(&context, &volume, &asked, &progress).await;
            progress.ended(made);
        })
    }

    /// Makes a volume on this node from a content that the client sends.
    async fn import_volume(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        new: CreateVolume,
        mut content: Archive,
    ) -> Result<Volume> {
        let me = self.cluster.me;
        let runs_machines = |node: &fabric::model::NodeRecord| node.capacity.memory_bytes > 0;
        if !self.cluster.ledger.read(|state| state.nodes.get(&me).is_some_and(runs_machines)) {
            let words = format!("{} runs no machines, and takes no volumes", self.cluster.name);
            return Err(Refusal::new("conflict", words).hint("name the port of another node: --admin").into());
        }
        let id = VolumeId(draw(&*self.context.seams.entropy));
        let import = VolumeCommand::Import {
            id,
            tenant: tenant.clone(),
            name: name.clone(),
            size_bytes: new.size_bytes,
            copies: new.copies,
            every_ms: new.every_ms,
        };
        // If the volume exists, but no node has its content any more, the import gives it its content back. Its
        // machines stay as they are.
        let lost = VolumeCommand::RestoreKept(Box::new(RestoreKept {
            tenant: tenant.clone(),
            name: name.clone(),
            node: me,
            kept: id,
            size_bytes: new.size_bytes,
            id,
            copies: new.copies,
            every_ms: new.every_ms,
            expected_revision: None,
        }));
        let is_lost = self.cluster.ledger.read(|state| {
            let volume = state.volume_by_name(tenant, name);
            volume.is_some_and(|volume| state.is_lost(volume))
        });
        let [import, lost] = [import, lost].map(|command| Command::Volume(Box::new(command)));
        let known = || {
            let found = self.cluster.ledger.read(|state| state.volume_by_name(tenant, name).cloned());
            let volume = found.unwrap_or_else(|| self.imagined_volume(tenant, name, &new));
            self.show_volume(&volume, &Default::default())
        };
        if self.answered(write, &import)?.is_some() || self.answered(write, &lost)?.is_some() {
            // The first request has imported the content. The rest of this one is read nonetheless, since a client that
            // is still sending may not read the answer.
            let _ = tokio::io::copy(&mut content, &mut tokio::io::sink()).await;
            return Ok(known());
        }
        let command = if is_lost { lost } else { import };
        // Refuses now what the ledger would refuse after the whole content has arrived.
        self.rehearse(self.actor(&write.caller)?, command.clone())?;
        if write.dry_run {
            return Ok(known());
        }
        self.take_in(write, (id, is_lost), command, content).await?;
        let volume = self.cluster.ledger.read(|state| state.volume_by_name(tenant, name).cloned());
        if let Some(volume) = volume {
            carry::settled(&self.cluster, &volume).await?;
        }
        Ok(known())
    }
}
