//! The monitor of a simulated virtual machine: it talks as the real one does, and the memory that it moves is the machine's
//! [`Content`]. So a guest that goes on from an older memory has lost writes, which I6 notices.
//!
//! A monitor outlives the daemon, though its task does not: what it does when a connection ends is done when the task is dropped.

use std::io;
use std::time::Duration;

use fabric::ids::MachineId;
use smartnode_runtime::{AWAITING, Duplex, Frozen, Launch, Monitor, RuntimeError};
use smartnode_vm::plan::{self, Plan, Shape};
use smartnode_vm::talk;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream, duplex};
use tokio::time::sleep;

use super::{Content, FakeRuntime, Kernel, Machine, down};

/// Time for which memory is sent while the guest runs.
const COPYING: Duration = Duration::from_millis(200);
const PIPE_BYTES: usize = 16 << 10;

/// Where the guest of a machine is. The program of a container is always here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Here,
    /// It stands for the rest of its memory.
    Paused,
    Expected,
    /// It has arrived, and waits for SWITCH.
    Held(Content),
}

impl Stage {
    pub fn of(launch: &Launch) -> Self {
        if launch.epoch == AWAITING { Stage::Expected } else { Stage::Here }
    }
}

fn plan(launch: &Launch) -> Option<Plan> {
    serde_json::from_str(launch.spec.options.files.get(plan::PLACE)?).ok()
}

/// A connection to the monitor of one run of a machine.
struct Connection {
    kernel: Kernel,
    id: MachineId,
    run: u64,
}

impl Connection {
    fn with<T>(&self, work: impl FnOnce(&mut Machine) -> T) -> io::Result<T> {
        let mut machines = self.kernel.machines();
        let machine = machines.get_mut(&self.id).filter(|machine| machine.up && machine.run == self.run);
        machine.map(work).ok_or_else(|| io::ErrorKind::BrokenPipe.into())
    }

    async fn send(self, shape: Shape, control: DuplexStream, mut memory: DuplexStream) -> io::Result<()> {
        let mut control = BufReader::new(control);
        control.write_all(format!("{}\n", serde_json::json!(shape)).as_bytes()).await?;
        if control.read_line(&mut String::new()).await? == 0 {
            return Ok(());
        }
        control.write_all(format!("{} 1\n", talk::LEFT).as_bytes()).await?;
        memory.write_u8(0).await?;
        tokio::select! {
            biased;
            _ = control.read_u8() => return Ok(()),
            () = sleep(COPYING) => {}
        }
        let content = self.with(|machine| {
            machine.stage = Stage::Paused;
            machine.disk
        })?;
        control.write_all(format!("{}\n", talk::PAUSED).as_bytes()).await?;
        memory.write_all(&[content.born.to_be_bytes(), content.writes.to_be_bytes()].concat()).await?;
        control.write_all(format!("{}\n", talk::DONE).as_bytes()).await?;
        control.read_u8().await.map(drop)
    }

    async fn receive(self, mut control: DuplexStream, mut memory: DuplexStream) -> io::Result<()> {
        control.write_all(format!("{}\n", talk::READY).as_bytes()).await?;
        memory.read_u8().await?;
        let content = Content { born: memory.read_u64().await?, writes: memory.read_u64().await? };
        self.with(|machine| machine.stage = Stage::Held(content))?;
        control.write_all(format!("{}\n", talk::DONE).as_bytes()).await?;
        control.read_u8().await.map(drop)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let _ = self.with(|machine| match machine.stage {
            Stage::Here | Stage::Paused => machine.stage = Stage::Here,
            Stage::Expected | Stage::Held(_) => machine.end("the guest that was to come stays where it is"),
        });
    }
}

impl FakeRuntime {
    pub(super) fn open_monitor(&self, id: MachineId, order: &str) -> Result<Monitor, RuntimeError> {
        let (run, plan) = self.with_up(id, |machine| (machine.run, plan(&machine.launch)))?;
        let hardware = plan.ok_or_else(|| down(id))?.hardware;
        let connection = Connection { kernel: self.kernel.clone(), id, run };
        let ((control, its_control), (memory, its_memory)) = (duplex(PIPE_BYTES), duplex(PIPE_BYTES));
        let (is_source, changed) = (order == talk::SEND, self.changed.clone());
        tokio::spawn(async move {
            let shape = Shape { sizes: vec![1; hardware.files().len()], hardware };
            let _ = match is_source {
                true => connection.send(shape, its_control, its_memory).await,
                false => connection.receive(its_control, its_memory).await,
            };
            changed.send_modify(|version| *version += 1);
        });
        Ok(Monitor { control: Box::new(control), memory: Box::new(memory) })
    }

    pub(super) fn reload(&self, launch: &Launch, order: Option<&str>) -> Result<Option<Box<dyn Duplex>>, RuntimeError> {
        let id = launch.id;
        if order.is_some() && self.kernel.start_fails() {
            return Err(RuntimeError::Start { id, reason: "the guest could not go on (simulated)".to_owned() });
        }
        let goes_on = self.with_up(id, |machine| {
            let awaited = plan(&machine.launch).and_then(|plan| Some(format!("{} {}", talk::RUN, plan.arrival?.id)));
            if let (Stage::Held(memory), true) = (machine.stage, awaited.as_deref() == order) {
                (machine.stage, machine.disk) = (Stage::Here, memory);
            }
            (machine.launch, machine.deadline, machine.frozen) =
                (launch.clone(), launch.lease_deadline, Frozen::default());
            machine.stage == Stage::Here
        })?;
        self.tell(id, format_args!("goes on in epoch {}: {goes_on}", launch.epoch));
        self.kernel.count(|counts| match order {
            Some(_) => counts.guests_arrived += u64::from(goes_on),
            None => counts.guests_returned += 1,
        });
        let answer = format!("{}\n", if goes_on { talk::DONE } else { "the memory of this move is not here" });
        let told = tokio::io::join(io::Cursor::new(answer), tokio::io::sink());
        Ok(order.map(|_| Box::new(told) as Box<dyn Duplex>))
    }
}
