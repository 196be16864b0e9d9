//! The source's side of a live move: the memory of a virtual machine goes to a QEMU that waits at the destination.
//!
//! The guest is paused for the rest of its memory and the last round of its volumes. Then both nodes have it whole, and neither
//! runs it: the destination waits for SWITCH, and the source is frozen before it proposes that. The source is thawed only when
//! the machine stays or comes back, and killed when the destination has confirmed it.

use std::io;
use std::time::Duration;

use fabric::ids::{MachineId, MoveId, NodeId};
use fabric::model::{Desired, Hypervisor, MachineOptions, MachineRecord, MachineState};
use fabric::rpc::Refusal;
use fabric::transport::{Class, Stream};
use fabric::{records, wire};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_member::asks::MEMORY;
use smartnode_runtime::{Duplex, Monitor};
use smartnode_vm::talk;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::marker::MarkerV1;
use crate::context::Context;
use crate::guests;

/// Refusal code of a destination that can take the machine only by booting it.
pub(super) const COLD: &str = "unsupported";
/// How long a monitor or a link may be silent while the guest runs.
pub(super) const SILENCE: Duration = Duration::from_secs(30);
/// How long all of the memory may take.
pub(super) const MEMORY_MAX: Duration = Duration::from_secs(6 * 3600);
/// How long the destination may take to start QEMU, which it packs for its first guest.
const START: Duration = Duration::from_secs(180);
const PIECE_BYTES: usize = 256 << 10;

/// Header of a stream that carries a guest's memory. The destination answers with a byte when it has all.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct MemoryAskV1 {
    /// The machine.
    pub machine: MachineId,
    /// Its move.
    pub id: MoveId,
    /// That of the source.
    pub hypervisor: Hypervisor,
    /// A [`smartnode_vm::plan::Shape`], as JSON.
    pub shape: String,
}

records!(MemoryAskV1 = (594, 1));

/// Why a guest cannot go on from one host on the other. QEMU does not refuse another processor: the guest would hang.
pub fn bar(options: &MachineOptions, from: &Hypervisor, to: &Hypervisor) -> Option<String> {
    let vendor = |it: &Hypervisor| it.processor.split(' ').next().map(str::to_owned);
    if from.has_kvm != to.has_kvm {
        Some(format!("it runs by {}, and would by {}", from.means(), to.means()))
    } else if from.has_kvm && (vendor(from) != vendor(to) || (options.host_cpu && from.processor != to.processor)) {
        Some(format!("its processor is {}, and would be {}", from.processor, to.processor))
    } else if to.version < from.version {
        Some(format!("QEMU is older there: {}.{}", to.version.0, to.version.1))
    } else {
        None
    }
}

/// How far the memory has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sent {
    /// So many bytes are left, and the guest runs.
    Left(u64),
    /// The guest stands since then.
    Paused(Instant),
}

/// A guest for which a QEMU waits. Until the machine is frozen, dropping this lets the guest go on.
pub(super) struct Guest {
    control: BufReader<Box<dyn Duplex>>,
    memory: Box<dyn Duplex>,
    stream: Stream,
}

fn broken(error: io::Error) -> Refusal {
    Refusal::new("transfer", format!("its memory was not moved: {error}")).hint("it runs on where it was; try again")
}

/// Copies until the reader ends.
pub(super) async fn pass(from: &mut (impl AsyncRead + Unpin), to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    let mut piece = vec![0; PIECE_BYTES];
    loop {
        match timeout(SILENCE, from.read(&mut piece)).await?? {
            0 => return Ok(()),
            length => timeout(SILENCE, to.write_all(&piece[..length])).await??,
        }
    }
}

/// Whether a machine runs, and nobody has asked to stop or restart it. Its destination could only switch it off.
pub(super) async fn is_to_go_on(context: &Context, machine: MachineId) -> bool {
    let Ok(status) = context.hosting.runtime.status(machine).await else { return false };
    let is_asked = |now: &MachineRecord| now.desired == Desired::Running && now.restarts <= status.requested_restarts;
    status.state == MachineState::Running
        && context.cluster.ledger.read(|state| state.machines.get(&machine).is_some_and(is_asked))
}

impl Guest {
    /// Has the destination start a QEMU. None if the machine is no running guest, or has to boot there.
    pub async fn open(
        context: &Context,
        record: &MachineRecord,
        marker: MarkerV1,
        to: NodeId,
    ) -> Result<Option<Self>, Refusal> {
        let (runtime, machine) = (&context.hosting.runtime, record.id);
        if !record.spec.options.is_vm() || !is_to_go_on(context, machine).await {
            return Ok(None);
        }
        // QEMU may have been removed from this host since the guest was started.
        let Ok(hypervisor) = guests::hypervisor(context, record).await else { return Ok(None) };
        let Monitor { control, memory } = runtime.monitor(machine, talk::SEND).await?;
        let mut control = BufReader::new(control);
        let shape = talk::hear(&mut control, START).await.map_err(broken)?;
        let header = wire::encode(&MemoryAskV1 { machine, id: marker.id, hypervisor, shape });
        match context.cluster.open(to, Class::Bulk, MEMORY, header, START).await {
            Ok(stream) => Ok(Some(Guest { control, memory, stream })),
            Err(refusal) if refusal.code == COLD => {
                tracing::info!(machine = %record.name, reason = refusal.message, "it is shut down for its move");
                Ok(None)
            }
            Err(refusal) => Err(refusal),
        }
    }

    /// Sends the memory. Returns when the destination has all of it; the guest stands then.
    pub async fn send(&mut self, sent: &watch::Sender<Sent>) -> Result<(), Refusal> {
        let Guest { control, memory, stream: Stream { reader, writer } } = self;
        let told = async {
            control.write_all(format!("{}\n", talk::GO).as_bytes()).await?;
            loop {
                let line = talk::hear(control, SILENCE).await?;
                match line.split_once(' ').unwrap_or((&line, "")) {
                    (talk::LEFT, bytes) => sent.send_replace(Sent::Left(bytes.parse().unwrap_or(u64::MAX))),
                    (talk::PAUSED, _) => sent.send_replace(Sent::Paused(Instant::now())),
                    (talk::DONE, _) if matches!(*sent.borrow(), Sent::Paused(_)) => return Ok(()),
                    _ => return Err(io::Error::other(line)),
                };
            }
        };
        let passed = async {
            pass(memory, writer).await?;
            std::future::pending().await
        };
        let ended = tokio::select! {
            biased;
            held = async { tokio::try_join!(biased; told, reader.read_u8()) } => held.map(drop),
            failed = passed => failed,
        };
        ended.map_err(broken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_goes_on_only_with_the_processor_that_it_knows() {
        let host = |has_kvm, processor: &str| Hypervisor {
            version: (9, 0),
            has_kvm,
            has_uefi: true,
            processor: processor.into(),
        };
        let (old, new, other) = (host(true, "Intel 1"), host(true, "Intel 2"), host(true, "AMD 1"));
        let (usual, own) = (MachineOptions::default(), MachineOptions { host_cpu: true, ..Default::default() });
        assert_eq!(bar(&usual, &old, &new), None);
        assert_eq!(bar(&usual, &host(false, "Intel 1"), &host(false, "AMD 1")), None);
        assert!(bar(&own, &old, &new).unwrap().contains("Intel 2"));
        assert!(bar(&usual, &old, &other).unwrap().contains("AMD"));
        assert!(bar(&usual, &old, &host(false, "Intel 1")).unwrap().contains("emulation"));
        assert!(bar(&usual, &old, &Hypervisor { version: (7, 2), ..new }).unwrap().contains("7.2"));
    }
}
