//! Frees the disk space of deleted files by discarding a volume's unused blocks. The next sync frees it on the copies.
//!
//! A VM's disk is a sparse file in the volume. Its guest has to discard first, which punches holes in that file.

pub(crate) mod regular;
pub(crate) mod remote;

use std::time::Duration;

use fabric::model::{MachineKind, TRIM_COMMAND, VolumePrimary, VolumeRecord};
use fabric::{Code, MachineId, Refusal, VolumeId};
use raft_store::state::State;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_runtime::ExecStream;
use smartnode_runtime::session::{ExecSpec, Request};
use tokio::time::Instant;

use crate::lookup::{is_moving, running_writers};
use crate::manager::VolumeManager;
use crate::server_checks;

/// The pause after a slice lasts at least as long as the slice, and at least this long.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// A little longer than the guest agent's client waits.
const GUEST_TIMEOUT: Duration = Duration::from_secs(140);

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub struct TrimResultV1 {
    pub freed_bytes: u64,
    /// The guests that were not trimmed.
    pub warnings: Vec<String>,
}

fn damaged(volume: &VolumeRecord) -> Refusal {
    Refusal::new(Code::Damaged, format!("cannot trim volume {}: it is damaged", volume.name))
        .hint(format!("smartnode volume inspect {}", volume.name))
}

/// Checks that a volume can be trimmed, and returns its primary.
pub(crate) fn check(state: &State, volume: &VolumeRecord) -> Result<VolumePrimary, Refusal> {
    let name = &volume.name;
    let refuse = |code: Code, cause: &str, hint: &str| {
        Err(Refusal::new(code, format!("cannot trim volume {name}: {cause}")).field("volume", name).hint(hint))
    };
    if volume.options.outside.is_some() {
        return refuse(Code::Invalid, "it is a host directory or NFS export", "run fstrim on the host that stores it");
    }
    if volume.snapshot_of.is_some() {
        return refuse(Code::Invalid, "it is a read-only snapshot", "trim its source before the next snapshot");
    }
    if volume.options.is_standby() {
        return refuse(Code::InUse, "it is the standby of another site", "trim the volume at that site");
    }
    if volume.damage_or_loss().is_some() {
        return Err(damaged(volume));
    }
    match volume.primary {
        None => refuse(Code::InUse, "it has no data yet", "start a machine that uses it"),
        Some(primary) if primary.settled && !is_moving(state, volume) => Ok(primary),
        Some(_) => refuse(Code::InUse, "it is moving or not ready yet", "try again when the volume is ready"),
    }
}

/// The volume's record, if this node is its primary in `epoch` and may change its content now.
async fn local_volume(manager: &VolumeManager, id: VolumeId, epoch: u64) -> Result<VolumeRecord, Refusal> {
    let cluster = &manager.cluster;
    let moved = || Refusal::new(Code::InUse, "the volume was moved, restored or deleted during the trim");
    let volume = cluster.ledger().read(|state| state.volumes.get(&id).filter(|it| !it.deleted).cloned());
    let volume = volume.ok_or_else(moved)?;
    server_checks::check_unblocked(manager, id)?;
    // A corrupt allocation bitmap would make a trim discard data.
    if manager.store.damage(id).await.is_some() || manager.store.fs_error(id).await.is_some() {
        return Err(damaged(&volume));
    }
    let current = |state: &State| check(state, state.volumes.get(&id).ok_or_else(moved)?);
    let primary = cluster.ledger().read(current)?;
    if (primary.node, primary.epoch) != (cluster.me(), epoch) || manager.replication.outgoing_to(id).is_some() {
        return Err(moved());
    }
    Ok(volume)
}

/// Trims a local volume, and reports the thousandths that are done. Dropping the future stops it.
pub(crate) async fn run_local(
    manager: &VolumeManager,
    (id, epoch): (VolumeId, u64),
    report: &(dyn Fn(u32) + Sync),
) -> Result<TrimResultV1, Refusal> {
    let volume = local_volume(manager, id, epoch).await?;
    let guests: Vec<_> = manager.cluster.ledger().read(|state| {
        let guests = running_writers(state, &volume).into_iter().filter(|it| it.spec.options.kind == MachineKind::Vm);
        guests.map(|guest| (guest.id, guest.name.clone())).collect()
    });
    let mut result = TrimResultV1::default();
    for (guest, name) in guests {
        if trim_guest(manager, guest).await != Some(0) {
            let advice = "install qemu-guest-agent in it, or run fstrim there first";
            result.warnings.push(format!("the guest of machine {name} did not trim its file systems; {advice}"));
        }
    }
    let mut next = Some(0);
    while let Some(from) = next {
        let size_bytes = local_volume(manager, id, epoch).await?.size_bytes;
        report((from / (size_bytes / 1000).max(1)).min(1000) as u32);
        let started = Instant::now();
        let step = manager.store.trim(id, from).await?;
        result.freed_bytes += step.freed_bytes;
        next = step.next;
        tokio::time::sleep(started.elapsed().max(PAUSE_MIN)).await;
    }
    Ok(result)
}

/// Returns the exit code of the guest agent's client.
async fn trim_guest(manager: &VolumeManager, machine: MachineId) -> Option<i32> {
    let request = Request::Exec(ExecSpec { argv: vec![TRIM_COMMAND.to_owned()], ..ExecSpec::default() });
    let session = manager.sessions.open_session(machine, &request).await.ok()?;
    let ExecStream { stdin, mut stdout, mut stderr, exit } = session.process;
    drop(stdin);
    let (mut out, mut err) = (tokio::io::sink(), tokio::io::sink());
    let drain = async {
        let _ = tokio::join!(tokio::io::copy(&mut stdout, &mut out), tokio::io::copy(&mut stderr, &mut err));
        std::future::pending::<()>().await;
    };
    tokio::select! {
        biased;
        code = tokio::time::timeout(GUEST_TIMEOUT, exit) => code.ok()?.ok(),
        () = drain => None,
    }
}

#[cfg(test)]
mod tests {
    use fabric::NodeId;
    use fabric::model::{EpochOrigin, ExternalSource, VolumeSite, VolumeSiteRole};
    use smartnode_cluster::fixtures;

    use super::*;

    #[test]
    fn only_an_intact_and_settled_volume_can_be_trimmed() {
        let (node, origin) = (NodeId([1; 32]), EpochOrigin::Empty);
        let primary =
            VolumePrimary { node, epoch: 1, origin, previous_node: None, settled: true, lost: false, since_ms: 0 };
        let state = State::default();
        let refusal = |change: &dyn Fn(&mut VolumeRecord)| {
            let mut volume = fixtures::volume("data", Some(primary));
            change(&mut volume);
            check(&state, &volume).err().map(|refusal| refusal.message).unwrap_or_default()
        };
        let site = VolumeSite {
            name: "ams".parse().unwrap(),
            role: VolumeSiteRole::Receiving,
            lineage: None,
            options: Default::default(),
        };
        assert_eq!(refusal(&|_| ()), "");
        assert!(refusal(&|it| it.snapshot_of = Some(it.id)).contains("snapshot"));
        assert!(refusal(&|it| it.options.outside = Some(ExternalSource::Nfs("nas:/a".into()))).contains("NFS"));
        assert!(refusal(&|it| it.options.site = Some(site.clone())).contains("standby"));
        assert!(refusal(&|it| it.primary = Some(VolumePrimary { lost: true, ..primary })).contains("damaged"));
        assert!(refusal(&|it| it.primary = Some(VolumePrimary { settled: false, ..primary })).contains("not ready"));
        assert!(refusal(&|it| it.primary = None).contains("no data"));
    }
}
