//! Takes the volumes of machines along when these move.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::ids::{Digest, NodeId, VolumeId};
use fabric::model::{MachineRecord, VolumeHome, VolumeRecord};
use fabric::rpc::Refusal;
use smartnode_storage::stream::StreamError;
use smartnode_storage::transfer::{Outgoing, Prepared, SendError};
use smartnode_storage::volumes::{Round, VolumeError};
use tokio::time::Instant;

use super::{copier, home_here, moment, used};
use crate::context::Context;

/// How often a stream that breaks is opened again.
const TRIES: u32 = 5;
/// After this many rounds in a row without progress, the machine is stopped, and the rest is sent.
const VAIN_ROUNDS: u32 = 3;

/// A volume that is being sent to another node.
struct Travelling {
    context: Arc<Context>,
    volume: VolumeId,
    epoch: u64,
    to: NodeId,
    /// Tries that are left.
    tries: u32,
    joined: bool,
    sent_bytes: u64,
}

/// The volumes whose home is this node, of machines that move together, as parts of their move. Those whose content this
/// node has lost are left out: the ledger only allows destinations that have a copy of them.
pub async fn parts(context: &Arc<Context>, machines: &[MachineRecord], to: NodeId) -> Vec<Box<dyn Outgoing>> {
    let used = machines.iter().flat_map(|record| used(&context.cluster, record));
    let mut volumes: Vec<VolumeRecord> = used.map(|(_, volume)| volume).collect();
    if volumes.iter().any(|volume| volume.home.is_some_and(|home| home.lost)) {
        let held = context.hosting.volumes.held().await.unwrap_or_default();
        // Its content may be back on the disk since it was reported lost.
        let is_here = |volume: &VolumeRecord, home: VolumeHome| {
            !home.lost || held.get(&volume.id).is_some_and(|held| held.epoch == home.epoch)
        };
        volumes.retain(|volume| volume.home.is_some_and(|home| is_here(volume, home)));
    }
    volumes.sort_by_key(|volume| volume.id);
    // A volume that is mounted twice is sent once.
    volumes.dedup_by_key(|volume| volume.id);
    let one = |volume: &VolumeRecord| Some(part(context, volume.id, home_here(&context.cluster, volume)?.epoch, to));
    volumes.iter().filter_map(one).collect()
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
    let context = context.clone();
    Box::new(Travelling { context, volume, epoch, to, tries: TRIES, joined: false, sent_bytes: 0 })
}

fn refused(refusal: Refusal) -> SendError {
    SendError::Stream(StreamError::Refused(refusal))
}

impl Drop for Travelling {
    /// Takes the destination's copy out of the rounds, whether or not the move has succeeded.
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        if self.joined {
            let (context, volume, to) = (self.context.clone(), self.volume, self.to);
            runtime.spawn(async move { context.hosting.volumes.leave(volume, to).await });
        }
    }
}

impl Travelling {
    /// Runs one round with the destination. Gives the bytes that it may lack, and how long writers were paused; none
    /// when it has the whole volume as of a time in the round.
    async fn round(&mut self) -> Result<Option<(u64, Duration)>, SendError> {
        loop {
            if !self.joined {
                copier::join(&self.context, self.volume, self.epoch, self.to).await.map_err(refused)?;
                self.joined = true;
            }
            let stamp = moment(&self.context, self.epoch);
            let Round { copies, behind, bytes, pause, mut left, .. } =
                match self.context.hosting.volumes.round(self.volume, stamp).await {
                    // Another machine has begun to read the volume, or it has grown: all copies join anew.
                    Err(VolumeError::Outrun) => Round::default(),
                    round => round.map_err(|error| refused(error.into()))?,
                };
            if copies.contains(&self.to) {
                self.sent_bytes += bytes;
                return Ok(None);
            }
            if let Some(lacks) = behind.get(&self.to) {
                return Ok(Some((*lacks, pause)));
            }
            // The stream has broken, or it was that of an ordinary copy, whose round has just ended.
            self.joined = false;
            let why = left.remove(&self.to);
            if let Some(why) = why.clone().filter(|why| why.code == "disk-full") {
                return Err(refused(why));
            }
            self.tries = self.tries.checked_sub(1).ok_or_else(|| {
                let words = "the destination does not follow what is written to a volume";
                refused(why.unwrap_or_else(|| Refusal::new("volume", words)))
            })?;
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
        self.approach().await?;
        self.approach().await
    }

    async fn again(&mut self) -> Result<Duration, SendError> {
        self.approach().await
    }

    async fn unsent(&mut self) -> Result<u64, SendError> {
        self.context.hosting.volumes.unsent(self.volume).await.map_err(|error| refused(error.into()))
    }

    async fn finish(self: Box<Self>) -> Result<Prepared, SendError> {
        self.context.hosting.volumes.rest(self.volume).await;
        self.finish_paused().await
    }

    async fn finish_paused(mut self: Box<Self>) -> Result<Prepared, SendError> {
        while self.round().await?.is_some() {}
        // The copy leaves the rounds when this is dropped: the machine, which is down, does not wait for that.
        Ok(Prepared { digest: Digest::default(), sent_bytes: self.sent_bytes, passes: Vec::new() })
    }
}
