//! Finds out whether a primary is still being verified. Until that ends, older data may be the only good data.

use std::collections::BTreeMap;

use fabric::limits::CALL_TIMEOUT;
use fabric::model::{Desired, EpochOrigin, MachineRecord, Role, VolumePrimary, VolumeRecord};
use fabric::{Code, MachineId, Refusal, RpcKind, RpcRouter, VolumeId, records, wire};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_agent::mounted_volumes;
use smartnode_api_types::types::ByteProgress;
use smartnode_cluster::{Starting, decode_message, require_started};

use super::{ActivityV1, query, query_all};
use crate::manager::VolumeManager;

/// Asks a voter whether a volume's placement group is being verified, since a worker has no record of the primary.
const CHECK_VERIFICATION: RpcKind = 1101;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct VerificationRequestV1 {
    pub volume: VolumeId,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct VerificationResponseV1 {
    /// `None` if the voter cannot tell.
    pub is_verifying: Option<bool>,
}

records!(VerificationRequestV1 = (1103, 1), VerificationResponseV1 = (1104, 1));

pub(super) fn register(router: &mut RpcRouter, starting: &Starting<VolumeManager>) {
    router.on_with(CHECK_VERIFICATION, starting, |handle, _, body| serve(handle, body));
}

async fn serve(starting: Starting<VolumeManager>, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let manager = require_started(&starting)?;
    let VerificationRequestV1 { volume } = decode_message(&body)?;
    if manager.cluster.role() != Role::Voter || manager.cluster.ledger().linearizable().await.is_err() {
        return Err(Refusal::new(Code::NotReady, "this node has no current ledger replica"));
    }
    Ok(wire::encode(&VerificationResponseV1 { is_verifying: query_group(&manager, volume).await }))
}

/// Whether a move or failover has assigned the primary, which has not started on its data yet.
fn is_arriving(primary: VolumePrimary) -> bool {
    !primary.settled && matches!(primary.origin, EpochOrigin::Epoch(_))
}

/// Judges the report of a group's primary. An arriving primary may not have begun its verification.
fn evaluate(report: &[ActivityV1], has_arriving: bool) -> Option<bool> {
    let is_verifying = report.iter().any(|activity| activity.verification().is_some());
    (is_verifying || !has_arriving).then_some(is_verifying)
}

async fn query_group(manager: &VolumeManager, id: VolumeId) -> Option<bool> {
    let group = manager.cluster.ledger().read(|state| {
        let volume = state.volumes.get(&id).filter(|volume| !volume.deleted)?;
        let mut members = state.sibling_volumes(volume);
        members.push(volume);
        let has_arriving = members.iter().any(|member| member.primary.is_some_and(is_arriving));
        Some((volume.primary?.node, Vec::from_iter(members.iter().map(|member| member.id)), has_arriving))
    });
    let Some((primary, members, has_arriving)) = group else { return Some(false) };
    // A worker waits for this node's response for the whole timeout.
    evaluate(&query(manager, primary, members, CALL_TIMEOUT / 2).await?, has_arriving)
}

/// Whether the primary is verifying the volume or another of its placement group. `None` if that is unknown.
pub(crate) async fn is_verifying(manager: &VolumeManager, volume: VolumeId) -> Option<bool> {
    let cluster = &manager.cluster;
    if cluster.role() == Role::Voter {
        // A stale replica could name a former primary.
        let is_current = matches!(tokio::time::timeout(CALL_TIMEOUT, cluster.ledger().linearizable()).await, Ok(Ok(_)));
        return query_group(manager, volume).await.filter(|is_verifying| *is_verifying || is_current);
    }
    let request = wire::encode(&VerificationRequestV1 { volume });
    let call = cluster.call_voters::<VerificationResponseV1>(CHECK_VERIFICATION, request);
    tokio::time::timeout(CALL_TIMEOUT, call).await.ok()?.ok()?.is_verifying
}

/// The progress of each volume that must be verified before it is used.
pub(crate) async fn blocking_progress(
    manager: &VolumeManager,
    mut volumes: Vec<VolumeRecord>,
) -> BTreeMap<VolumeId, ByteProgress> {
    // Most failovers end sooner, and need no query.
    let before_ms = manager.cluster.ledger().stamp_ms().saturating_sub(ByteProgress::LONG_MS);
    volumes.retain(|volume| volume.primary.is_some_and(|it| is_arriving(it) && it.since_ms <= before_ms));
    let reports = query_all(manager, &volumes).await;
    reports.into_iter().filter_map(|(id, it)| Some((id, it.verification().filter(ByteProgress::is_long)?))).collect()
}

/// The wait reason of each machine whose start waits for the verification of its volumes.
pub(crate) async fn wait_reasons(manager: &VolumeManager, machines: &[&MachineRecord]) -> BTreeMap<MachineId, String> {
    let mut starting: Vec<(MachineId, Vec<VolumeRecord>)> = Vec::new();
    for machine in machines {
        if machine.desired == Desired::Running && machine.placement.is_some_and(|at| !at.confirmed) {
            let mut volumes = Vec::from_iter(mounted_volumes(&manager.cluster, machine).into_iter().map(|it| it.1));
            volumes.sort_by_key(|volume| volume.id);
            volumes.dedup_by_key(|volume| volume.id);
            starting.push((machine.id, volumes));
        }
    }
    let all: Vec<VolumeRecord> = starting.iter().flat_map(|(_, volumes)| volumes).cloned().collect();
    let (verifying, mut reasons) = (blocking_progress(manager, all).await, BTreeMap::new());
    for (machine, mut volumes) in starting {
        volumes.retain(|volume| verifying.contains_key(&volume.id));
        let Some(progress) = ByteProgress::sum(volumes.iter().map(|volume| verifying[&volume.id])) else { continue };
        let subject = match &volumes[..] {
            [only] => format!("volume {}", only.name),
            several => format!("{} volumes", several.len()),
        };
        reasons.insert(machine, format!("verifying {subject}: {progress}"));
    }
    reasons
}

#[cfg(test)]
mod tests {
    use smartnode_cluster::ByteProgressV1;

    use super::*;
    use crate::activity::TaskKindV1;

    #[test]
    fn group_is_verified_only_once_all_volumes_have_arrived_and_report_no_verification() {
        let with_task = |kind| ActivityV1 { tasks: vec![(kind, ByteProgressV1::default())], ..ActivityV1::default() };
        let group = [with_task(TaskKindV1::Backup), with_task(TaskKindV1::Verification)];
        assert_eq!([false, true].map(|has_arriving| evaluate(&group, has_arriving)), [Some(true); 2]);
        assert_eq!([false, true].map(|has_arriving| evaluate(&group[..1], has_arriving)), [Some(false), None]);
    }
}
