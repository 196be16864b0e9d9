//! The destination's side of a live move: a monitor that awaits the guest, and lives as long as this node holds a connection to
//! it. After SWITCH, the reconciler lets the guest go on.

use std::io;

use fabric::ids::NodeId;
use fabric::model::{HealthCheck, MachineRecord, MachineSpec, Restart};
use fabric::rpc::Refusal;
use fabric::transport::{Stream, StreamRequest};
use raft_store::state::State;
use smartnode_member::asks;
use smartnode_member::cluster::until;
use smartnode_runtime::{AWAITING, Duplex, Monitor};
use smartnode_vm::plan::{Arrival, Shape};
use smartnode_vm::talk;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};

use super::live::{self, COLD, MemoryAskV1, SILENCE};
use crate::context::{Context, Starting, started};
use crate::guests;
use crate::reconcile::driver::launch_of;

type Control = BufReader<Box<dyn Duplex>>;

/// Serves a stream that carries a guest's memory.
pub async fn serve(starting: Starting, request: StreamRequest) {
    let prepared = async {
        let (context, ask) = (started(&starting)?, asks::read::<MemoryAskV1>(&request.header)?);
        let record = context.cluster.ledger.read(|state| announced(state, &ask, context.cluster.me).cloned());
        let record =
            record.filter(|record| record.placement.is_some_and(|placement| placement.node == request.peer.id));
        let record = record.ok_or_else(|| Refusal::new("no-move", "the ledger knows of no such move to this node"))?;
        let monitor = await_guest(&context, &record, &ask).await?;
        Ok::<_, Refusal>((context, record, ask, monitor))
    };
    let (context, record, ask, (mut control, mut memory)) = match prepared.await {
        Ok(prepared) => prepared,
        Err(refusal) => return request.refuse(refusal).await,
    };
    let Ok(mut stream) = request.accept().await else { return };
    let (me, epoch) = (context.cluster.me, record.placement.map_or(0, |placement| placement.epoch));
    let is_settled = |state: &State| {
        let placement = state.machines.get(&ask.machine).and_then(|record| record.placement);
        let is_starting = placement.is_some_and(|now| (now.node, now.epoch, now.confirmed) == (me, epoch + 1, false));
        !is_starting && announced(state, &ask, me).is_none()
    };
    let received = async {
        match receive(&mut stream, &mut control, &mut memory).await {
            Ok(()) => std::future::pending().await,
            Err(error) => tracing::warn!(machine = %record.name, %error, "the memory of a guest did not arrive"),
        }
    };
    tokio::select! {
        biased;
        () = until(&context.cluster, is_settled) => {}
        () = received => {}
    }
}

/// The machine, while the ledger has this move of it to this node.
fn announced<'a>(state: &'a State, ask: &MemoryAskV1, me: NodeId) -> Option<&'a MachineRecord> {
    let record = state.machines.get(&ask.machine).filter(|record| record.spec.options.is_vm())?;
    record.placement?.moving.filter(|moving| (moving.id, moving.to) == (ask.id, me)).map(|_| record)
}

/// Starts a monitor that is ready for the memory.
async fn await_guest(
    context: &Context,
    record: &MachineRecord,
    ask: &MemoryAskV1,
) -> Result<(Control, Box<dyn Duplex>), Refusal> {
    let runtime = &context.hosting.runtime;
    let here = guests::hypervisor(context, record).await.map_err(|refusal| Refusal::new("no-node", refusal.message))?;
    if let Some(why) = live::bar(&record.spec.options, &ask.hypervisor, &here) {
        return Err(Refusal::new(COLD, why));
    }
    // It runs nothing of the guest's, so it needs no lease and has no health.
    let spec = MachineSpec { exclusive: false, restart: Restart::Never, ..record.spec.clone() };
    let mut launch = launch_of(context, &MachineRecord { spec, ..record.clone() }, AWAITING).await?;
    (launch.spec.options.health, launch.spec.options.volumes) = (HealthCheck::default(), Vec::new());
    let mut plan = guests::plan(context, record, &launch).await?;
    let shape: Shape = serde_json::from_str(&ask.shape).map_err(|error| Refusal::new("transfer", error.to_string()))?;
    plan.hardware.limit_mitigations_to(&shape.hardware);
    if shape.hardware != plan.hardware || shape.sizes.len() != plan.hardware.files().len() {
        return Err(Refusal::new(COLD, "it was started with other hardware than it would get now"));
    }
    plan.arrival = Some(Arrival { id: ask.id.to_string(), sizes: shape.sizes });
    guests::monitor(&mut launch, record, &plan);
    let held = context.held.wait_for_move(record.id, SILENCE).await;
    let is_wanted = context.cluster.ledger.read(|state| announced(state, ask, context.cluster.me).is_some());
    let _held = held.filter(|_| is_wanted).ok_or_else(|| Refusal::new("no-move", "the move was given up"))?;
    // What an earlier stay has left has no data: that is in volumes.
    runtime.destroy(record.id).await?;
    runtime.start(&launch).await.map_err(|error| Refusal::new("start", Refusal::from(error).message))?;
    let Monitor { control, memory } = runtime.monitor(record.id, talk::RECEIVE).await?;
    let mut control = BufReader::new(control);
    let ready = talk::expect(&mut control, talk::READY, SILENCE).await;
    ready.map_err(|error| Refusal::new("start", format!("QEMU did not start on {}: {error}", context.cluster.name)))?;
    Ok((control, memory))
}

async fn receive(stream: &mut Stream, control: &mut Control, memory: &mut Box<dyn Duplex>) -> io::Result<()> {
    let Stream { reader, writer } = stream;
    let passed = async {
        // The source may send further rounds of the volumes first.
        memory.write_u8(reader.read_u8().await?).await?;
        live::pass(reader, memory).await?;
        Err(io::ErrorKind::UnexpectedEof.into())
    };
    tokio::select! {
        biased;
        held = talk::expect(control, talk::DONE, live::MEMORY_MAX) => held?,
        failed = passed => return failed,
    }
    writer.write_all(&[1]).await
}
