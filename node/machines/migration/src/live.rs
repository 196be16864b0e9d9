//! The source's side of a live migration: sends a VM's memory to a QEMU process waiting at the destination.
//!
//! The guest is paused while the last memory pages and volume changes are sent. Both nodes then have its full state,
//! and neither runs it: the source freezes the machine before proposing `MoveSwitch`, and the destination waits for
//! that command to commit. The machine on the source is thawed only if the move is aborted or rolled back, and is
//! killed once the destination confirms.

use std::io;
use std::time::Duration;

use fabric::model::{Desired, Hypervisor, MachineOptions, MachineRecord, MachineState};
use fabric::{Code, ConnectionClass, MachineId, MoveId, NodeId, Refusal, Stream, records, wire};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_agent::MarkerV1;
use smartnode_cluster::MEMORY_STREAM;
use smartnode_runtime::{Duplex, Monitor};
use smartnode_vm::protocol;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::errors::LIVE_FAILURE_HINT;
use crate::migrator::Migrator;

/// Error code from a destination that cannot receive the VM live, so that the VM must reboot there.
pub(crate) const NEEDS_REBOOT: Code = Code::Unsupported;
/// Idle timeout for the monitor and the stream while the guest runs.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the whole memory transfer.
pub(crate) const MEMORY_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// How long the destination may take to start QEMU. For a node's first guest, this includes packing QEMU into an image.
const START_TIMEOUT: Duration = Duration::from_secs(180);
const CHUNK_BYTES: usize = 256 << 10;

/// Header of a guest memory stream. The destination acknowledges the complete transfer with one byte.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct MemoryRequestV1 {
    pub machine: MachineId,
    pub id: MoveId,
    /// The source's hypervisor.
    pub hypervisor: Hypervisor,
    /// A [`smartnode_vm::plan::GuestLayout`], as JSON.
    pub layout: String,
}

records!(MemoryRequestV1 = (594, 1));

/// Why a guest cannot migrate live between two hosts. QEMU does not reject a different CPU; the guest would hang.
pub(crate) fn incompatibility(options: &MachineOptions, from: &Hypervisor, to: &Hypervisor) -> Option<String> {
    let vendor = |it: &Hypervisor| it.processor.split(' ').next().map(str::to_owned);
    if from.has_kvm != to.has_kvm {
        Some(format!("the source node uses {}, but the destination uses {}", from.accelerator(), to.accelerator()))
    } else if from.has_kvm && (vendor(from) != vendor(to) || (options.host_cpu && from.processor != to.processor)) {
        Some(format!("the source CPU is {}, but the destination CPU is {}", from.processor, to.processor))
    } else if to.version < from.version {
        Some(format!("the destination has an older QEMU version ({}.{})", to.version.0, to.version.1))
    } else {
        None
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MemoryProgress {
    /// Bytes still to send while the guest runs.
    Remaining(u64),
    /// The guest has been paused since this time.
    Paused(Instant),
}

/// A live migration for which the destination's QEMU is ready. Dropping it resumes the guest, unless the machine has
/// already been frozen.
pub(crate) struct OutgoingGuest {
    control: BufReader<Box<dyn Duplex>>,
    memory: Box<dyn Duplex>,
    stream: Stream,
}

fn transfer_error(error: io::Error) -> Refusal {
    Refusal::new(Code::Transfer, format!("failed to transfer guest memory: {error}")).hint(LIVE_FAILURE_HINT)
}

/// Copies until EOF.
pub(crate) async fn copy_stream(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        match timeout(IDLE_TIMEOUT, from.read(&mut buffer)).await?? {
            0 => return Ok(()),
            length => timeout(IDLE_TIMEOUT, to.write_all(&buffer[..length])).await??,
        }
    }
}

/// Whether the machine is running with no stop or restart pending. Otherwise live migration is pointless, since the
/// destination would have to power the guest off.
pub(crate) async fn should_keep_running(migrator: &Migrator, machine: MachineId) -> bool {
    let Ok(status) = migrator.runtime.status(machine).await else { return false };
    let is_desired = |now: &MachineRecord| now.desired == Desired::Running && now.restarts <= status.requested_restarts;
    status.state == MachineState::Running
        && migrator.cluster.ledger().read(|state| state.machines.get(&machine).is_some_and(is_desired))
}

impl OutgoingGuest {
    /// Requests that the destination start a QEMU for the guest. `None` if the machine is not a running VM, or cannot
    /// migrate live.
    pub(crate) async fn open(
        migrator: &Migrator,
        record: &MachineRecord,
        marker: MarkerV1,
        to: NodeId,
    ) -> Result<Option<Self>, Refusal> {
        let (runtime, machine) = (&migrator.runtime, record.id);
        if !record.spec.options.is_vm() || !should_keep_running(migrator, machine).await {
            return Ok(None);
        }
        // QEMU may have been removed from this host since the guest was started.
        let Ok(hypervisor) = migrator.agent.hypervisor(record).await else { return Ok(None) };
        let Monitor { control, memory } = runtime.monitor(machine, protocol::SEND).await?;
        let mut control = BufReader::new(control);
        let layout = protocol::read_line(&mut control, START_TIMEOUT).await.map_err(transfer_error)?;
        let header = wire::encode(&MemoryRequestV1 { machine, id: marker.id, hypervisor, layout });
        match migrator.cluster.open_stream(to, ConnectionClass::Bulk, MEMORY_STREAM, header, START_TIMEOUT).await {
            Ok(stream) => Ok(Some(OutgoingGuest { control, memory, stream })),
            Err(refusal) if refusal.code == NEEDS_REBOOT => {
                tracing::info!(machine = %record.name, reason = refusal.message, "live migration is not possible; shutting down the guest to move it");
                Ok(None)
            }
            Err(refusal) => Err(refusal),
        }
    }

    /// Sends the memory. Returns, with the guest paused, once the destination has all of it.
    pub(crate) async fn send(&mut self, progress: &watch::Sender<MemoryProgress>) -> Result<(), Refusal> {
        let OutgoingGuest { control, memory, stream: Stream { reader, writer } } = self;
        let track = async {
            control.write_all(format!("{}\n", protocol::GO).as_bytes()).await?;
            loop {
                let line = protocol::read_line(control, IDLE_TIMEOUT).await?;
                match line.split_once(' ').unwrap_or((&line, "")) {
                    (protocol::REMAINING, bytes) => {
                        progress.send_replace(MemoryProgress::Remaining(bytes.parse().unwrap_or(u64::MAX)))
                    }
                    (protocol::PAUSED, _) => progress.send_replace(MemoryProgress::Paused(Instant::now())),
                    (protocol::DONE, _) if matches!(*progress.borrow(), MemoryProgress::Paused(_)) => return Ok(()),
                    _ => return Err(io::Error::other(line)),
                };
            }
        };
        let relay = async {
            copy_stream(memory, writer).await?;
            std::future::pending().await
        };
        let result = tokio::select! {
            biased;
            done = async { tokio::try_join!(biased; track, reader.read_u8()) } => done.map(drop),
            failed = relay => failed,
        };
        result.map_err(transfer_error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn live_migration_requires_a_compatible_cpu_and_qemu() {
        let host = |has_kvm, processor: &str| Hypervisor {
            version: (9, 0),
            has_kvm,
            has_uefi: true,
            processor: processor.into(),
        };
        let (old, new, other) = (host(true, "Intel 1"), host(true, "Intel 2"), host(true, "AMD 1"));
        let (baseline, host_cpu) = (MachineOptions::default(), MachineOptions { host_cpu: true, ..Default::default() });
        assert_eq!(incompatibility(&baseline, &old, &new), None);
        assert_eq!(incompatibility(&baseline, &host(false, "Intel 1"), &host(false, "AMD 1")), None);
        assert!(incompatibility(&host_cpu, &old, &new).unwrap().contains("Intel 2"));
        assert!(incompatibility(&baseline, &old, &other).unwrap().contains("AMD"));
        assert!(incompatibility(&baseline, &old, &host(false, "Intel 1")).unwrap().contains("emulation"));
        assert!(incompatibility(&baseline, &old, &Hypervisor { version: (7, 2), ..new }).unwrap().contains("7.2"));
    }
}
