//! Simulated VM monitor for live migration. It uses the real protocol, but sends the machine's [`DiskContent`] as guest
//! memory. A guest that resumes from stale memory has therefore lost writes, which invariant I6 (`migrated_disks`)
//! detects.
//!
//! A real monitor outlives the daemon and notices the disconnect. The simulated one is a task that dies with the
//! daemon, so it handles the disconnect in `Drop`.

use std::io;
use std::time::Duration;

use async_trait::async_trait;
use fabric::MachineId;
use smartnode_runtime::traits::LiveMigration;
use smartnode_runtime::{Duplex, FreezeReasons, INCOMING_EPOCH, Launch, Monitor, RuntimeError};
use smartnode_vm::plan::{self, GuestLayout, Plan};
use smartnode_vm::protocol;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream, duplex};
use tokio::time::sleep;

use super::{DiskContent, FakeRuntime, Kernel, Machine, down_error};

/// How long memory is sent while the guest still runs.
const PRECOPY_DURATION: Duration = Duration::from_millis(200);
const PIPE_BYTES: usize = 16 << 10;

/// Live migration stage of a guest. Containers are always `Active`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Active,
    /// Paused while the remaining memory is sent.
    Paused,
    Incoming,
    /// The memory has arrived, and the guest waits for ownership to switch to this node.
    Received(DiskContent),
}

impl Stage {
    pub(crate) fn of(launch: &Launch) -> Self {
        if launch.epoch == INCOMING_EPOCH { Stage::Incoming } else { Stage::Active }
    }
}

fn read_plan(launch: &Launch) -> Option<Plan> {
    serde_json::from_str(launch.spec.options.files.get(plan::PATH)?).ok()
}

/// A connection to a machine's monitor, valid until the machine stops or restarts.
struct Connection {
    kernel: Kernel,
    id: MachineId,
    run_id: u64,
}

impl Connection {
    fn with_machine<T>(&self, work: impl FnOnce(&mut Machine) -> T) -> io::Result<T> {
        let mut machines = self.kernel.machines.lock();
        let machine = machines.get_mut(&self.id).filter(|machine| machine.up && machine.run_id == self.run_id);
        machine.map(work).ok_or_else(|| io::ErrorKind::BrokenPipe.into())
    }

    async fn send(self, layout: GuestLayout, control: DuplexStream, mut memory: DuplexStream) -> io::Result<()> {
        let mut control = BufReader::new(control);
        control.write_all(format!("{}\n", serde_json::json!(layout)).as_bytes()).await?;
        if control.read_line(&mut String::new()).await? == 0 {
            return Ok(());
        }
        control.write_all(format!("{} 1\n", protocol::REMAINING).as_bytes()).await?;
        memory.write_u8(0).await?;
        tokio::select! {
            biased;
            _ = control.read_u8() => return Ok(()),
            () = sleep(PRECOPY_DURATION) => {}
        }
        let content = self.with_machine(|machine| {
            machine.stage = Stage::Paused;
            machine.disk
        })?;
        control.write_all(format!("{}\n", protocol::PAUSED).as_bytes()).await?;
        memory.write_all(&[content.created_epoch.to_be_bytes(), content.writes.to_be_bytes()].concat()).await?;
        control.write_all(format!("{}\n", protocol::DONE).as_bytes()).await?;
        control.read_u8().await.map(drop)
    }

    async fn receive(self, mut control: DuplexStream, mut memory: DuplexStream) -> io::Result<()> {
        control.write_all(format!("{}\n", protocol::READY).as_bytes()).await?;
        memory.read_u8().await?;
        let content = DiskContent { created_epoch: memory.read_u64().await?, writes: memory.read_u64().await? };
        self.with_machine(|machine| machine.stage = Stage::Received(content))?;
        control.write_all(format!("{}\n", protocol::DONE).as_bytes()).await?;
        control.read_u8().await.map(drop)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let _ = self.with_machine(|machine| match machine.stage {
            Stage::Active | Stage::Paused => machine.stage = Stage::Active,
            Stage::Incoming | Stage::Received(_) => machine.terminate("incoming live migration aborted"),
        });
    }
}

impl FakeRuntime {
    /// Whether the guest entered this epoch by live migration.
    pub fn has_arrived(&self, id: MachineId, epoch: u64) -> bool {
        self.kernel.arrivals.lock().contains(&(id, epoch))
    }
}

#[async_trait]
impl LiveMigration for FakeRuntime {
    async fn monitor(&self, id: MachineId, command: &str) -> Result<Monitor, RuntimeError> {
        let (run, plan) = self.with_started(id, |machine| (machine.run_id, read_plan(&machine.launch)))?;
        let hardware = plan.ok_or_else(|| down_error(id))?.hardware;
        let connection = Connection { kernel: self.kernel.clone(), id, run_id: run };
        let ((control, vm_control), (memory, vm_memory)) = (duplex(PIPE_BYTES), duplex(PIPE_BYTES));
        let (is_source, changed) = (command == protocol::SEND, self.changed.clone());
        tokio::spawn(async move {
            let layout = GuestLayout { sizes: vec![1; hardware.files().len()], hardware };
            let _ = match is_source {
                true => connection.send(layout, vm_control, vm_memory).await,
                false => connection.receive(vm_control, vm_memory).await,
            };
            changed.send_modify(|version| *version += 1);
        });
        Ok(Monitor { control: Box::new(control), memory: Box::new(memory) })
    }

    async fn resume(&self, launch: &Launch, command: Option<&str>) -> Result<Option<Box<dyn Duplex>>, RuntimeError> {
        let id = launch.id;
        if command.is_some() && self.kernel.take_start_failure() {
            return Err(RuntimeError::Start { id, reason: "failed to resume the guest (simulated)".to_owned() });
        }
        let resumed = self.with_started(id, |machine| {
            let expected =
                read_plan(&machine.launch).and_then(|plan| Some(format!("{} {}", protocol::RUN, plan.arrival?.id)));
            if let (Stage::Received(memory), true) = (machine.stage, expected.as_deref() == command) {
                (machine.stage, machine.disk) = (Stage::Active, memory);
                self.kernel.arrivals.lock().insert((id, launch.epoch));
            }
            (machine.launch, machine.deadline, machine.frozen) =
                (launch.clone(), launch.lease_deadline, FreezeReasons::default());
            machine.stage == Stage::Active
        })?;
        self.trace(id, format_args!("resumed in epoch {}: {resumed}", launch.epoch));
        self.kernel.update_counts(|counts| match command {
            Some(_) => counts.guests_arrived += u64::from(resumed),
            None => counts.guests_returned += 1,
        });
        let response =
            format!("{}\n", if resumed { protocol::DONE } else { "no guest memory received for this migration" });
        let stream = tokio::io::join(io::Cursor::new(response), tokio::io::sink());
        Ok(command.map(|_| Box::new(stream) as Box<dyn Duplex>))
    }
}
