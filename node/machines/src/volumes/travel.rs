//! Takes the volumes of machines along when these move.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::ids::{Digest, NodeId, VolumeId};
use fabric::model::{MachineRecord, VolumeRecord};
use fabric::rpc::Refusal;
use smartnode_storage::stream::StreamError;
use smartnode_storage::transfer::{Outgoing, Prepared, SendError};
use smartnode_storage::volumes::{CopyCheck, Round, VolumeError};
use tokio::time::Instant;

use super::sets::{self, Member};
use super::{copier, home_here, moment, used};
use crate::context::Context;

/// How often a stream that breaks is opened again.
const TRIES: u32 = 5;
/// After this many rounds in a row without progress, the machine is stopped, and the rest is sent.
const VAIN_ROUNDS: u32 = 3;

/// Volumes of one set that are being sent to another node. They are committed together, because a failover may use the
/// copies there if this node dies during the move.
struct Travelling {
    context: Arc<Context>,
    members: Vec<Member>,
    /// How many of the first members move. The others only have their copies updated.
    moving: usize,
    to: NodeId,
    /// Tries that are left.
    tries: u32,
    /// The members that have a stream to the destination.
    joined: BTreeSet<VolumeId>,
    sent_bytes: u64,
}

/// The volumes whose home is this node, of machines that move together, as parts of their move. Those whose content this
/// node has lost are left out: the ledger only allows destinations that have a copy of them.
pub async fn parts(context: &Arc<Context>, machines: &[MachineRecord], to: NodeId) -> Vec<Box<dyn Outgoing>> {
    let used = machines.iter().flat_map(|record| used(&context.cluster, record));
    let mut volumes: Vec<VolumeRecord> = used.map(|(_, volume)| volume).collect();
    super::damage::retain_sendable(context, &mut volumes, to).await;
    volumes.sort_by_key(|volume| volume.id);
    // A volume that is mounted twice is sent once.
    volumes.dedup_by_key(|volume| volume.id);
    let (cluster, mut by_set) = (&context.cluster, BTreeMap::<_, Vec<Member>>::new());
    for volume in &volumes {
        let Some(home) = home_here(cluster, volume) else { continue };
        let set =
            cluster.ledger.read(|state| sets::on_node(state, volume.id, cluster.me).first().map(|first| first.id));
        by_set.entry(set).or_default().push(Member { volume: volume.id, epoch: home.epoch, nodes: vec![to] });
    }
    by_set.into_values().map(|members| set_part(context, members, to)).collect()
}

/// The volumes of a machine whose home is this node, with their epochs.
pub fn homed(context: &Context, record: &MachineRecord) -> Vec<(VolumeId, u64)> {
    let used = used(&context.cluster, record);
    used.iter().filter_map(|(_, volume)| Some((volume.id, home_here(&context.cluster, volume)?.epoch))).collect()
}

/// Notes that volumes which a frozen guest has mounted here are copies: it has gone on elsewhere with all that they have.
pub async fn pass_on(context: &Context, volumes: &[(VolumeId, u64)]) {
    for (volume, epoch) in volumes {
        if let Err(error) = context.hosting.volumes.pass_on(*volume, moment(context, *epoch)).await {
            tracing::warn!(volume = %volume.short(), %error, "what a guest has left of a volume will be kept aside");
        }
    }
}

/// A volume of this node that is sent to another one, with or without a machine.
pub fn part(context: &Arc<Context>, volume: VolumeId, epoch: u64, to: NodeId) -> Box<dyn Outgoing> {
    set_part(context, vec![Member { volume, epoch, nodes: vec![to] }], to)
}

fn set_part(context: &Arc<Context>, members: Vec<Member>, to: NodeId) -> Box<dyn Outgoing> {
    let context = context.clone();
    Box::new(Travelling {
        context,
        moving: members.len(),
        members,
        to,
        tries: TRIES,
        joined: BTreeSet::new(),
        sent_bytes: 0,
    })
}

fn refused(refusal: Refusal) -> SendError {
    SendError::Stream(StreamError::Refused(refusal))
}

impl Drop for Travelling {
    /// Takes the destination's copy out of the rounds, whether or not the move has succeeded.
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        for volume in std::mem::take(&mut self.joined) {
            let (context, to) = (self.context.clone(), self.to);
            runtime.spawn(async move { context.hosting.volumes.leave(volume, to).await });
        }
    }
}

impl Travelling {
    /// Adds the members of the set that stay here but have a copy on the destination, to keep that at the same instant.
    async fn add_listed_members(&mut self) {
        let (cluster, first) = (&self.context.cluster, self.members[0].volume);
        let set: Vec<VolumeRecord> =
            cluster.ledger.read(|state| sets::on_node(state, first, cluster.me).into_iter().cloned().collect());
        for volume in set {
            let Some(home) = volume.home.filter(|home| home.settled && !home.lost) else { continue };
            let stays = !self.members.iter().any(|member| member.volume == volume.id);
            if stays
                && sets::listed(&self.context, volume.id).contains(&self.to)
                && self.context.hosting.volumes.ailing(volume.id).await.is_none()
            {
                self.members.push(Member { volume: volume.id, epoch: home.epoch, nodes: vec![self.to] });
            }
        }
    }

    /// Runs one round with the destination. Gives the bytes that it may lack, and how long writers were paused; none
    /// when it has all volumes as of a time in the round.
    async fn round(&mut self) -> Result<Option<(u64, Duration)>, SendError> {
        loop {
            for member in &self.members {
                if !self.joined.contains(&member.volume) {
                    copier::join(&self.context, member.volume, member.epoch, self.to).await.map_err(refused)?;
                    self.joined.insert(member.volume);
                }
            }
            let rounds = match sets::round(&self.context, &self.members, None, &|| true).await {
                // Another machine has started to read a volume, or it has grown: all copies join again.
                Err(VolumeError::Outrun) => vec![Round::default(); self.members.len()],
                result => result.map_err(|error| refused(error.into()))?.1,
            };
            self.sent_bytes += rounds.iter().map(|round| round.bytes).sum::<u64>();
            for (member, round) in self.members.iter().zip(&rounds) {
                // The stream has broken, or it was that of an ordinary copy, whose round has just ended.
                if round.copies.is_empty() && round.behind.is_empty() {
                    self.joined.remove(&member.volume);
                }
            }
            if self.joined.len() == self.members.len() {
                let behind = rounds.iter().flat_map(|round| round.behind.values().copied());
                return Ok(behind.reduce(u64::saturating_add).map(|bytes| (bytes, sets::pause(&rounds))));
            }
            let why = rounds.iter().find_map(|round| round.left.get(&self.to).cloned());
            if let Some(why) = why.clone().filter(|why| why.code == "disk-full") {
                return Err(refused(why));
            }
            self.tries = self.tries.checked_sub(1).ok_or_else(|| {
                let words = "the destination does not follow what is written to a volume";
                refused(why.unwrap_or_else(|| Refusal::new("volume", words)))
            })?;
        }
    }

    /// Verifies and repairs an existing copy on the destination while the machine still runs. Only changes are sent to it,
    /// so a corrupt block there would otherwise replace the good one here.
    async fn verify_destination(&mut self, volume: VolumeId) -> Result<(), SendError> {
        if !sets::listed(&self.context, volume).contains(&self.to) {
            return Ok(());
        }
        let (mut chunk, mut failures) = (0, 0);
        loop {
            let reason = match self.context.hosting.volumes.check_copy(volume, self.to, chunk).await {
                Ok(CopyCheck::Finished) => return Ok(()),
                Ok(CopyCheck::Intact { next_chunk }) => {
                    (chunk, failures) = (next_chunk, 0);
                    continue;
                }
                Ok(CopyCheck::Corrupt) => "it has corrupt blocks".to_owned(),
                Err(error) => error.to_string(),
            };
            let node = self.context.cluster.node_name(self.to);
            tracing::warn!(volume = %volume.short(), node, reason, "failed to verify a volume copy before a move");
            failures += 1;
            if failures == TRIES {
                let message = format!("failed to verify the volume copy on {node}: {reason}");
                return Err(refused(Refusal::new("volume", message)));
            }
            self.approach().await?;
        }
    }

    /// Runs rounds while the machine runs: until the destination has everything as of one point in time, or more is
    /// written than the rounds can send. Gives how long the last one took.
    async fn approach(&mut self) -> Result<Duration, SendError> {
        let (mut least, mut vain) = (u64::MAX, 0);
        loop {
            let begun = Instant::now();
            let Some((lacks, pause)) = self.round().await? else { return Ok(begun.elapsed()) };
            vain = if lacks < least { 0 } else { vain + 1 };
            least = least.min(lacks);
            if vain == VAIN_ROUNDS {
                return Ok(begun.elapsed());
            }
            tokio::time::sleep(pause * copier::CALM).await;
        }
    }
}

#[async_trait]
impl Outgoing for Travelling {
    async fn sync(&mut self) -> Result<Duration, SendError> {
        self.add_listed_members().await;
        self.approach().await?;
        for index in 0..self.moving {
            self.verify_destination(self.members[index].volume).await?;
        }
        self.approach().await
    }

    async fn again(&mut self) -> Result<Duration, SendError> {
        self.approach().await
    }

    async fn unsent(&mut self) -> Result<u64, SendError> {
        let mut bytes = 0;
        for member in &self.members {
            bytes += self.context.hosting.volumes.unsent(member.volume).await.map_err(|error| refused(error.into()))?;
        }
        Ok(bytes)
    }

    async fn finish(self: Box<Self>) -> Result<Prepared, SendError> {
        for member in &self.members[..self.moving] {
            self.context.hosting.volumes.rest(member.volume).await;
        }
        self.finish_paused().await
    }

    async fn finish_paused(mut self: Box<Self>) -> Result<Prepared, SendError> {
        while self.round().await?.is_some() {}
        // The copy leaves the rounds when this is dropped: the machine, which is down, does not wait for that.
        Ok(Prepared { digest: Digest::default(), sent_bytes: self.sent_bytes, passes: Vec::new() })
    }
}
