//! The destination's side of a live migration. Starts a VM monitor that receives the guest's memory; the waiting
//! monitor exits if this node closes its connection to it. The reconciler resumes the guest once `MoveSwitch` has
//! committed.

use std::io;

use fabric::model::{HealthCheck, MachineRecord, MachineSpec, Restart};
use fabric::{Code, NodeId, Refusal, Stream, StreamRequest};
use raft_store::state::State;
use smartnode_agent::configure_monitor;
use smartnode_cluster::{Starting, decode_message, require_started, wait_for_ledger};
use smartnode_runtime::{Duplex, INCOMING_EPOCH, Monitor};
use smartnode_vm::plan::{GuestLayout, IncomingMigration};
use smartnode_vm::protocol;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};

use crate::live::{self, IDLE_TIMEOUT, MemoryRequestV1, NEEDS_REBOOT};
use crate::migrator::Migrator;

type Control = BufReader<Box<dyn Duplex>>;

/// Serves a stream that carries a guest's memory.
pub(crate) async fn serve(starting: Starting<Migrator>, request: StreamRequest) {
    let prepared = async {
        let (migrator, header) = (require_started(&starting)?, decode_message::<MemoryRequestV1>(&request.header)?);
        let record =
            migrator.cluster.ledger().read(|state| announced_machine(state, &header, migrator.cluster.me()).cloned());
        let record =
            record.filter(|record| record.placement.is_some_and(|placement| placement.node == request.peer.id));
        let record = record
            .ok_or_else(|| Refusal::new(Code::NoMove, "the ledger has no record of this machine move to this node"))?;
        let monitor = start_monitor(&migrator, &record, &header).await?;
        Ok::<_, Refusal>((migrator, record, header, monitor))
    };
    let (migrator, record, header, (mut control, mut memory)) = match prepared.await {
        Ok(prepared) => prepared,
        Err(refusal) => return request.refuse(refusal).await,
    };
    let Ok(mut stream) = request.accept().await else { return };
    let (me, epoch) = (migrator.cluster.me(), record.placement.map_or(0, |placement| placement.epoch));
    let is_settled = |state: &State| {
        let placement = state.machines.get(&header.machine).and_then(|record| record.placement);
        let is_starting = placement.is_some_and(|now| (now.node, now.epoch, now.confirmed) == (me, epoch + 1, false));
        !is_starting && announced_machine(state, &header, me).is_none()
    };
    let receive = async {
        receive_memory(&mut stream, &mut control, &mut memory).await?;
        // The guest is paused, so its leases are final. After an error, it resumes at the source.
        let network = migrator.agent.network().map_err(io::Error::other)?;
        network.fetch_dhcp_leases(&record).await.map_err(io::Error::other)?;
        stream.writer.write_all(&[1]).await
    };
    let received = async {
        match receive.await {
            Ok(()) => std::future::pending().await,
            Err(error) => tracing::warn!(machine = %record.name, %error, "failed to receive guest memory"),
        }
    };
    tokio::select! {
        biased;
        () = wait_for_ledger(&migrator.cluster, is_settled) => {}
        () = received => {}
    }
}

/// The machine's record, if the ledger shows the requested move in progress with this node as its destination.
fn announced_machine<'a>(state: &'a State, header: &MemoryRequestV1, me: NodeId) -> Option<&'a MachineRecord> {
    let record = state.machines.get(&header.machine).filter(|record| record.spec.options.is_vm())?;
    record.placement?.active_move.filter(|moving| (moving.id, moving.to) == (header.id, me)).map(|_| record)
}

/// Starts the VM monitor and waits until it is ready to receive the guest's memory.
async fn start_monitor(
    migrator: &Migrator,
    record: &MachineRecord,
    header: &MemoryRequestV1,
) -> Result<(Control, Box<dyn Duplex>), Refusal> {
    let runtime = &migrator.runtime;
    let local =
        migrator.agent.hypervisor(record).await.map_err(|refusal| Refusal::new(Code::NoNode, refusal.message))?;
    if let Some(why) = live::incompatibility(&record.spec.options, &header.hypervisor, &local) {
        return Err(Refusal::new(NEEDS_REBOOT, why));
    }
    // The monitor runs no guest code yet, so it needs no lease or health check.
    let spec = MachineSpec { exclusive: false, restart: Restart::Never, ..record.spec.clone() };
    let mut launch = migrator.agent.build_launch(&MachineRecord { spec, ..record.clone() }, INCOMING_EPOCH).await?;
    (launch.spec.options.health, launch.spec.options.volumes) = (HealthCheck::default(), Vec::new());
    let mut plan = migrator.agent.guest_plan(record, &launch).await?;
    let layout: GuestLayout =
        serde_json::from_str(&header.layout).map_err(|error| Refusal::new(Code::Transfer, error.to_string()))?;
    plan.hardware.limit_mitigations_to(&layout.hardware);
    // The guest keeps its router, even if this host uses another one.
    for (own, original) in plan.hardware.cards.iter_mut().zip(&layout.hardware.cards) {
        own.addresses.iter_mut().zip(&original.addresses).for_each(|(own, original)| own.gateway = original.gateway);
    }
    if layout.hardware != plan.hardware || layout.sizes.len() != plan.hardware.files().len() {
        return Err(Refusal::new(
            NEEDS_REBOOT,
            "the virtual hardware configuration has changed since the guest started",
        ));
    }
    plan.arrival = Some(IncomingMigration { id: header.id.to_string(), sizes: layout.sizes });
    configure_monitor(&mut launch, record, &plan);
    let lock = migrator.agent.locks().wait_for_move_lock(record.id, IDLE_TIMEOUT).await;
    let is_wanted =
        migrator.cluster.ledger().read(|state| announced_machine(state, header, migrator.cluster.me()).is_some());
    let _lock = lock.filter(|_| is_wanted).ok_or_else(|| Refusal::new(Code::NoMove, "the move was aborted"))?;
    // Leftovers from an earlier placement are safe to destroy, since a VM keeps all its data in volumes.
    runtime.destroy(record.id).await?;
    runtime.start(&launch).await.map_err(|error| Refusal::new(Code::Start, Refusal::from(error).message))?;
    let Monitor { control, memory } = runtime.monitor(record.id, protocol::RECEIVE).await?;
    let mut control = BufReader::new(control);
    let ready = protocol::expect_line(&mut control, protocol::READY, IDLE_TIMEOUT).await;
    ready.map_err(|error| {
        Refusal::new(Code::Start, format!("failed to start QEMU on {}: {error}", migrator.cluster.name()))
    })?;
    Ok((control, memory))
}

async fn receive_memory(stream: &mut Stream, control: &mut Control, memory: &mut Box<dyn Duplex>) -> io::Result<()> {
    let reader = &mut stream.reader;
    let relay = async {
        // Wait for the first byte without the idle timeout, since the source may run more volume syncs first.
        memory.write_u8(reader.read_u8().await?).await?;
        live::copy_stream(reader, memory).await?;
        Err(io::ErrorKind::UnexpectedEof.into())
    };
    tokio::select! {
        biased;
        done = protocol::expect_line(control, protocol::DONE, live::MEMORY_TIMEOUT) => done,
        failed = relay => failed,
    }
}
