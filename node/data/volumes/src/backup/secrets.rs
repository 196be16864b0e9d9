//! The secrets of scheduled backups: their targets' credentials and keys, and their hooks.
//!
//! The ledger stores them encrypted with a key derived from the cluster's CA key, which only some nodes have. A worker
//! requests them from such a node when a backup is due, and stores nothing.

use fabric::model::{BackupPlan, Retention, VolumeRecord};
use fabric::{Code, Entropy, Peer, Refusal, RpcKind, VolumeId, records, wire};
use raft_store::state::encryption::BACKUPS_CONTEXT;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api_types::types::BackupTarget;
use smartnode_cluster::{Cluster, Starting, decode_message, require_started};
use smartnode_repository::seal;
use smartnode_secrets::derive_keys;

use super::hooks::Hooks;
use crate::manager::VolumeManager;

/// Requests a volume's backup secrets from a node with the CA key.
pub(crate) const FETCH_SECRETS: RpcKind = 349;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct TargetRequestV1 {
    /// A volume of the requesting node.
    pub volume: VolumeId,
}

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq)]
pub struct TargetResponseV1 {
    /// The decrypted secrets, encoded as JSON so that later versions can add fields.
    pub json: Vec<u8>,
}

records!(TargetRequestV1 = (492, 1), TargetResponseV1 = (493, 1));

/// The secret part of a schedule.
#[derive(Clone, Default)]
pub struct ScheduleSecrets {
    /// Includes credentials and keys.
    pub target: BackupTarget,
    pub hooks: Hooks,
    /// Whether a backup of the cluster includes the content of all images.
    pub images: bool,
    /// Whether it omits even the images that no registry has.
    pub no_images: bool,
    /// The hourly, daily and weekly counts, for which the released plan has no fields. `last` is 0.
    pub periods: Retention,
}

impl ScheduleSecrets {
    pub fn retention(&self, plan: &BackupPlan) -> Retention {
        Retention { last: plan.keep, ..self.periods }
    }
}

/// The serialized form of [`ScheduleSecrets`].
#[derive(serde::Serialize, serde::Deserialize)]
#[serde(untagged)]
enum StoredSecrets {
    /// Has no field `place`, so version 0.5 rejects it instead of pruning by the plan's count alone.
    Periodic {
        target: BackupTarget,
        hooks: Hooks,
        images: bool,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        no_images: bool,
        periods: Retention,
    },
    More {
        place: BackupTarget,
        #[serde(default)]
        hooks: Hooks,
        #[serde(default)]
        images: bool,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        no_images: bool,
    },
    /// The only form that version 0.3 supports.
    Plain(BackupTarget),
}

fn encryption_keys(cluster: &Cluster) -> Vec<[u8; 32]> {
    cluster.ledger().read(|state| derive_keys(state, BACKUPS_CONTEXT, &[]))
}

/// Encrypts a schedule's secrets for the ledger. `label` is the ID of its volume or cluster. Fails without the CA key.
pub(crate) fn seal(
    cluster: &Cluster,
    label: &str,
    secrets: ScheduleSecrets,
    entropy: &dyn Entropy,
) -> Result<Vec<u8>, Refusal> {
    let sealed = match secrets {
        ScheduleSecrets { target, hooks, images, no_images, periods } if !periods.is_default() => {
            StoredSecrets::Periodic { target, hooks, images, no_images, periods }
        }
        ScheduleSecrets { target: place, hooks, images: false, no_images: false, .. } if hooks.is_empty() => {
            StoredSecrets::Plain(place)
        }
        ScheduleSecrets { target: place, hooks, images, no_images, .. } => {
            StoredSecrets::More { place, hooks, images, no_images }
        }
    };
    let json = serde_json::to_vec(&sealed).map_err(|error| Refusal::internal(error.to_string()))?;
    let key = encryption_keys(cluster).into_iter().next().ok_or_else(|| {
        Refusal::new(Code::Denied, "this node does not have the encryption key for credentials")
            .hint("run the command on a voter (see `smartnode status`)")
    })?;
    Ok(seal::seal(&key, label, json, entropy))
}

/// Decrypts a schedule's secrets. `None` without the CA key.
fn decrypt_locally(cluster: &Cluster, label: &str, plan: &BackupPlan) -> Result<Option<Vec<u8>>, Refusal> {
    let keys = encryption_keys(cluster);
    if keys.is_empty() {
        return Ok(None);
    }
    let opened = keys.iter().find_map(|key| seal::open(key, label, plan.sealed.clone()));
    opened.map(Some).ok_or_else(|| {
        Refusal::new(
            Code::Backup,
            "the backup schedule's credentials were encrypted with a key that the cluster no longer has",
        )
        .hint("recreate the backup schedule with --to, --every and --replace")
    })
}

fn parse(json: &[u8]) -> Result<ScheduleSecrets, Refusal> {
    let unknown =
        |_| Refusal::new(Code::Backup, "the backup schedule was created by an incompatible smartnode version");
    Ok(match serde_json::from_slice(json).map_err(unknown)? {
        StoredSecrets::Periodic { target, hooks, images, no_images, periods } => {
            ScheduleSecrets { target, hooks, images, no_images, periods }
        }
        StoredSecrets::More { place, hooks, images, no_images } => {
            ScheduleSecrets { target: place, hooks, images, no_images, periods: Retention::default() }
        }
        StoredSecrets::Plain(place) => ScheduleSecrets { target: place, ..ScheduleSecrets::default() },
    })
}

fn plan_of(volume: &VolumeRecord) -> Result<&BackupPlan, Refusal> {
    let none = || Refusal::new(Code::Conflict, format!("volume {} has no backup schedule", volume.name));
    volume.backup.as_deref().ok_or_else(none)
}

/// Returns the secrets of a volume's backup schedule, through a voter if needed.
pub(crate) async fn load_for_volume(cluster: &Cluster, volume: &VolumeRecord) -> Result<ScheduleSecrets, Refusal> {
    let json = match decrypt_locally(cluster, &volume.id.to_string(), plan_of(volume)?)? {
        Some(json) => json,
        None => {
            cluster
                .call_voters::<TargetResponseV1>(FETCH_SECRETS, wire::encode(&TargetRequestV1 { volume: volume.id }))
                .await?
                .json
        }
    };
    parse(&json)
}

/// The hourly, daily and weekly counts of a volume's schedule; `None` on a node without the CA key.
pub(crate) fn local_periods(cluster: &Cluster, volume: &VolumeRecord) -> Option<Retention> {
    let json = decrypt_locally(cluster, &volume.id.to_string(), volume.backup.as_deref()?).ok()??;
    Some(parse(&json).ok()?.periods)
}

/// Decrypts the secrets of the cluster backup schedule. Fails on a node without the CA key.
pub fn load_cluster_backup_secrets(cluster: &Cluster, plan: &BackupPlan) -> Result<ScheduleSecrets, Refusal> {
    let json = decrypt_locally(cluster, &cluster.id().to_string(), plan)?;
    parse(&json.ok_or_else(|| Refusal::new(Code::NotReady, "this node has no CA key"))?)
}

/// Serves [`FETCH_SECRETS`], only to the volume's primary.
pub(crate) async fn serve(starting: Starting<VolumeManager>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let manager = require_started(&starting)?;
    let TargetRequestV1 { volume } = decode_message(&body)?;
    let not_ready = |message: &str| Refusal::new(Code::NotReady, message);
    let volume = manager.cluster.ledger().read(|state| state.volumes.get(&volume).cloned());
    let volume = volume.ok_or_else(|| not_ready("this node has not received the volume's configuration yet"))?;
    if volume.primary.is_none_or(|primary| primary.node != peer.id) {
        return Err(Refusal::new(
            Code::Denied,
            "only the volume's primary node may read the settings of its backup target",
        ));
    }
    let json = decrypt_locally(&manager.cluster, &volume.id.to_string(), plan_of(&volume)?)?;
    Ok(wire::encode(&TargetResponseV1 {
        json: json.ok_or_else(|| not_ready("this node does not have the private key of the cluster CA"))?,
    }))
}
