//! Sends a machine's data to its destination: in rounds while it runs, and the rest once it is down.
//!
//! [`Freight`] is everything that travels: the machine's writable layer and its volumes. A further disk would be one
//! more part, opened in [`Freight::open`]: each round and the end handle all parts. The destination adopts the layer at
//! [`super::incoming::adopt`], and volumes before each start. Machines that share volumes are one freight, and are
//! stopped at the same time.
//!
//! While the machine is down, only three steps wait for one another: its stop, sending its last changes to the
//! destination's disk (all parts at the same time), and SWITCH. Everything else is written before: the source's note,
//! and all but the last changes. The machine is stopped at a time when it has written little since the last round, if
//! there is such a time: else the outage would include sending its last burst.

use std::sync::Arc;
use std::time::Duration;

use fabric::human::with_causes;
use fabric::ids::{MachineId, NodeId};
use fabric::model::{MachineRecord, MachineState, PastMove};
use fabric::rpc::{CallError, Refusal};
use fabric::transport::Class;
use futures_util::future::try_join_all;
use raft_store::state::State;
use smartnode_member::asks::LAYER;
use smartnode_member::cluster::{Cluster, until};
use smartnode_runtime::{Runtime, RuntimeError};
use smartnode_storage::transfer::limits::READY_MAX;
use smartnode_storage::transfer::{self, Outgoing, Report};
use tokio::sync::watch;
use tokio::time::Instant;

use super::live::{self, Guest, Sent};
use super::marker::MarkerV1;
use super::outage::{Forecast, Next};
use super::together::Party;
use super::{Verdict, verdict};
use crate::context::Context;
use crate::operations::Progress;
use crate::volumes::travel;

/// How long a peer may take to open a stream.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// SIGTERM to SIGKILL of a machine that moves.
const GRACE: Duration = Duration::from_secs(10);
/// Pause between two rounds of a machine that writes too much to be stopped.
const PAUSE: Duration = Duration::from_secs(1);
/// Bytes that can be sent within milliseconds.
const LITTLE: u64 = 1 << 20;
/// Most rounds in which to wait for a machine to write no more than that.
const LULL_ROUNDS: usize = 8;
/// Progress at the beginning of each phase, in thousandths.
const SYNC: u32 = 50;
const STOP: u32 = 700;
/// The share of a guest's memory in that.
const MEMORY: u128 = 200;
/// How long a guest may stand for the rest of its memory. After that the move is given up, and the guest goes on.
const STANDING_MAX: Duration = Duration::from_secs(3);

/// Machines that were stopped, with all of their data at their destination.
#[derive(Debug, Clone)]
pub(super) struct Stopped {
    /// When their stop began.
    pub since: Instant,
    /// How long sending their last changes took.
    pub sync: Duration,
    /// Those that ran until then.
    pub ran: Vec<MachineId>,
    /// The machine is a guest that is frozen here, and has not been shut down.
    pub is_live: bool,
}

/// Parameters of the transfer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Journey {
    /// The destination.
    pub to: NodeId,
    /// For how long the machines may be down.
    pub max_outage: Option<Duration>,
    /// The ledger's index at which the move was announced.
    pub begun: u64,
}

/// Everything that travels with a machine, or with several that move together.
struct Freight {
    parts: Vec<Box<dyn Outgoing>>,
}

impl Freight {
    /// `report` gets the progress of the first machine's layer.
    async fn open(context: &Arc<Context>, party: &Party, to: NodeId, report: Report) -> Result<Self, Refusal> {
        let silent: Report = Arc::new(|_| {});
        let reports = std::iter::once(report).chain(std::iter::repeat(silent));
        let layers = party.markers.iter().zip(reports);
        let layers = try_join_all(layers.map(|(marker, report)| open_layer(context, *marker, to, report))).await?;
        let volumes = travel::parts(context, &party.machines, to).await;
        Ok(Freight { parts: layers.into_iter().chain(volumes).collect() })
    }

    /// Sends rounds until the rest is small or does not shrink. Gives how long sending the rest will take.
    async fn sync(&mut self) -> Result<Duration, Refusal> {
        let mut left = Duration::ZERO;
        for part in &mut self.parts {
            left = left.max(part.sync().await.map_err(broken)?);
        }
        Ok(left)
    }

    /// Sends one more round.
    async fn again(&mut self) -> Result<Duration, Refusal> {
        let mut left = Duration::ZERO;
        for part in &mut self.parts {
            left = left.max(part.again().await.map_err(broken)?);
        }
        Ok(left)
    }

    /// Sends rounds until the machine has written little since the last one.
    async fn await_lull(&mut self) -> Result<(), Refusal> {
        for _ in 0..LULL_ROUNDS {
            let mut unsent = 0;
            for part in &mut self.parts {
                unsent += part.unsent().await.map_err(broken)?;
            }
            if unsent <= LITTLE {
                break;
            }
            self.again().await?;
        }
        Ok(())
    }

    /// Sends rounds until the machine may be stopped.
    async fn shorten(
        &mut self,
        past: &[PastMove],
        max_outage: Option<Duration>,
        progress: &Progress,
    ) -> Result<(), Refusal> {
        let mut forecast = Forecast::new(self.sync().await?, past);
        let begun = Instant::now();
        loop {
            progress.predict(forecast.whole_ms());
            match forecast.next(max_outage, begun.elapsed()) {
                Next::Stop => return Ok(()),
                Next::GiveUp => return Err(forecast.too_long(max_outage.unwrap_or_default())),
                Next::Sync => tokio::time::sleep(PAUSE).await,
            }
            // The first round sends the changes of the pause. The second one sends as little as after a stop, so its
            // time counts.
            self.again().await?;
            forecast = Forecast::new(self.again().await?, past);
        }
    }

    /// Sends the rest once the machine is down or paused; gives the number of all bytes sent.
    async fn finish(self, is_paused: bool) -> Result<u64, Refusal> {
        let finish = |part: Box<dyn Outgoing>| if is_paused { part.finish_paused() } else { part.finish() };
        let finished = try_join_all(self.parts.into_iter().map(finish)).await.map_err(broken)?;
        Ok(finished.iter().map(|part| part.sent_bytes).sum())
    }
}

/// Opens the stream of a machine's layer.
async fn open_layer(
    context: &Context,
    marker: MarkerV1,
    to: NodeId,
    report: Report,
) -> Result<Box<dyn Outgoing>, Refusal> {
    let open = || context.cluster.transport.open(to, Class::Bulk, LAYER, Vec::new(), OPEN_TIMEOUT);
    let stream = match open().await {
        // A destination that has restarted does not know the old connection. Nothing was sent yet, so this is tried
        // once more.
        Err(CallError::Timeout { .. } | CallError::Broken { .. } | CallError::Unreachable { .. }) => open().await,
        opened => opened,
    };
    let stream = stream.map_err(|error| context.cluster.refusal(error))?;
    let opening = context.hosting.layers.send(stream, (marker.id, marker.machine), report);
    let opened = tokio::time::timeout(READY_MAX, opening).await;
    opened.map_err(|_| Refusal::timeout("the destination", READY_MAX))?.map_err(broken)
}

/// Sends all data of these machines, and stops them for the last part. Before that, their move is noted on disk: the
/// caller may propose SWITCH afterwards, and removes the notes.
pub(super) async fn bring(
    context: &Arc<Context>,
    party: &Party,
    journey: Journey,
    progress: &Progress,
) -> Result<Stopped, Refusal> {
    let (Some(record), Some(lead)) = (party.machines.first(), party.markers.first().copied()) else {
        return Err(Refusal::internal("no machine is to move"));
    };
    let mut freight = Freight::open(context, party, journey.to, report(progress)).await?;
    let can_stay_live = party.machines.len() == 1 && !crate::volumes::damage::may_roll_back(context, record);
    progress.phase("sync", SYNC);
    let ready = async {
        freight.shorten(&record.spec.options.history.moves, journey.max_outage, progress).await?;
        let noted = party.markers.iter().try_for_each(|marker| context.notes.out.add(*marker));
        noted.map_err(|error| Refusal::internal(format!("the move could not be noted on disk: {error}")))?;
        // Machines that share volumes stop together.
        let guest = if can_stay_live { Guest::open(context, record, lead, journey.to).await? } else { None };
        freight.await_lull().await.map(|()| guest)
    };
    // A large disk may take hours, so the move can be cancelled meanwhile.
    let guest = tokio::select! {
        biased;
        () = progress.cancelled.cancelled() => return Err(called_off()),
        () = aborted(&context.cluster, lead, journey.begun) => return Err(called_off()),
        ready = ready => ready?,
    };
    if let Some(mut guest) = guest {
        let stopped = tokio::select! {
            biased;
            () = aborted(&context.cluster, lead, journey.begun) => return Err(called_off()),
            stopped = carry(&mut guest, freight, record, progress) => stopped?,
        };
        if !live::is_to_go_on(context, record.id).await {
            return Err(called_off().hint("it was to be stopped or restarted meanwhile: move it afterwards"));
        }
        context.hosting.runtime.freeze(record.id).await?;
        return Ok(stopped);
    }
    let runtime = &*context.hosting.runtime;
    let mut ran = Vec::new();
    for machine in &party.machines {
        if runtime.status(machine.id).await.is_ok_and(|status| status.state == MachineState::Running) {
            ran.push(machine.id);
        }
    }
    progress.phase("stop", STOP);
    let since = Instant::now();
    try_join_all(party.machines.iter().map(|machine| put_down(runtime, machine.id))).await?;
    let down = Instant::now();
    // The link may be slow while the machine is down, so the move can still be aborted.
    let sent_bytes = tokio::select! {
        biased;
        () = aborted(&context.cluster, lead, journey.begun) => return Err(called_off()),
        finished = freight.finish(false) => finished?,
    };
    tracing::info!(machine = %record.name, machines = party.machines.len(), bytes = sent_bytes, "the data is across");
    Ok(Stopped { since, sync: down.elapsed(), ran, is_live: false })
}

/// Sends a guest's memory, and rounds of its volumes meanwhile. The last one begins when the guest stands.
async fn carry(
    guest: &mut Guest,
    mut freight: Freight,
    record: &MachineRecord,
    progress: &Progress,
) -> Result<Stopped, Refusal> {
    let whole = record.spec.guest_memory_bytes().max(1);
    let (sent, mut told) = watch::channel(Sent::Left(whole));
    let mut watching = told.clone();
    // Where the kernel does not report writes, each round reads whole volumes.
    let limit = STANDING_MAX + 2 * freight.again().await?;
    let volumes = async {
        let mut next = Instant::now() + PAUSE;
        loop {
            let now = *told.borrow_and_update();
            let left = match now {
                Sent::Paused(since) => break freight.finish(true).await.map(|_| since),
                Sent::Left(left) => left.min(whole),
            };
            progress.phase("memory", STOP + (u128::from(whole - left) * MEMORY / u128::from(whole)) as u32);
            if next <= Instant::now() {
                freight.again().await?;
                next = Instant::now() + PAUSE;
            } else if told.changed().await.is_err() {
                break Err(called_off());
            }
        }
    };
    let too_long = async {
        let _ = watching.wait_for(|sent| matches!(sent, Sent::Paused(_))).await;
        tokio::time::sleep(limit).await;
    };
    let (since, ()) = tokio::select! {
        biased;
        ended = async { tokio::try_join!(biased; volumes, guest.send(&sent)) } => ended?,
        () = too_long => return Err(Refusal::timeout("the destination", limit).hint("the guest runs on where it was")),
    };
    Ok(Stopped { since, sync: since.elapsed(), ran: vec![record.id], is_live: true })
}

fn called_off() -> Refusal {
    Refusal::new("cancelled", "the move was called off; the machine stays where it was")
}

/// Returns when ABORT was committed by another node, for a client there or as a caretaker. `begun` is the ledger index
/// at which the move was announced.
async fn aborted(cluster: &Cluster, marker: MarkerV1, begun: u64) {
    let is_over = |state: &State| {
        verdict(state.machines.get(&marker.machine), cluster.me, marker.id, marker.epoch) != Verdict::Open
    };
    if cluster.reached(begun).await {
        until(cluster, is_over).await;
    }
    if !cluster.ledger.read(is_over) {
        // The node is stopping, which does not abort the move.
        std::future::pending::<()>().await;
    }
}

/// Shows the progress of the first round, which is the long one.
fn report(progress: &Progress) -> Report {
    let meter = progress.meter();
    Arc::new(move |now: transfer::Progress| {
        if now.pass == 1 && !now.last && now.bytes_total > 0 {
            let share = u128::from(now.bytes_done) * u128::from(STOP - SYNC) / u128::from(now.bytes_total);
            meter.at(SYNC + share as u32);
        }
    })
}

/// Stops the machine whatever its record says: that was read before the machine was held, and an action may have
/// started the machine since.
async fn put_down(runtime: &dyn Runtime, machine: MachineId) -> Result<(), Refusal> {
    match runtime.stop(machine, GRACE).await {
        Err(RuntimeError::NotFound(_)) => Ok(()),
        stopped => Ok(stopped?),
    }
}

fn broken(error: transfer::SendError) -> Refusal {
    if error.is_disk_full() {
        return Refusal::new("disk-full", with_causes(&error)).hint("make room there, or name another node: --to NODE");
    }
    Refusal::new("transfer", with_causes(&error))
        .hint("the machine stays where it was; try again, the transfer resumes")
}

#[cfg(test)]
mod tests {
    use super::*;
    use smartnode_runtime::absent::NoMachines;

    #[tokio::test]
    async fn a_machine_that_was_never_started_here_is_down() {
        put_down(&NoMachines::new("it lacks all".into()), MachineId([9; 16])).await.unwrap();
    }
}
