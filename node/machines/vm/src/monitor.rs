//! The monitor, a VM's main process: prepares the disks, runs QEMU, sends an ACPI shutdown on SIGTERM, and serves the
//! node's commands. Its terminal is the guest's serial port.
#![expect(clippy::disallowed_methods, reason = "works in the machine's own root")]

use std::cell::RefCell;
use std::fs;
use std::io::{self, IoSliceMut};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use std::os::unix::process::ExitStatusExt;
use std::rc::Rc;
use std::time::Duration;

use fabric::model::MONITOR_SOCKET;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Mutex, Notify};
use tokio::task::{LocalSet, spawn_local};

use crate::plan::{self, GuestLayout, Plan};
use crate::qmp::Qmp;
use crate::{dhcp, disks, guest_agent, host, migrate, protocol, qemu, seed};

/// Interval for repeating the ACPI shutdown request, since a guest ignores it while booting.
const POWERDOWN_INTERVAL: Duration = Duration::from_secs(3);
/// How long either side of a migration waits for the other to start.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(300);

/// The guest's migration state.
enum Stage {
    /// Waiting for an incoming migration.
    Waiting,
    Receiving,
    /// The memory has arrived, but the guest may still be running at the source.
    Received,
    /// The guest runs on this node. After a migration, the descriptor keeps its volumes mounted.
    Local(#[expect(dead_code, reason = "the open descriptor keeps the volumes mounted")] Option<OwnedFd>),
}

struct Monitor {
    plan: Plan,
    sizes: Vec<u64>,
    qmp: Qmp,
    stage: RefCell<Stage>,
    /// Held during an outgoing migration and, if that fails, until the guest has resumed here.
    send_lock: Mutex<()>,
    /// Notified when the incoming migration is aborted.
    aborted: Notify,
}

/// Runs the VM until it exits and returns the exit code.
pub(crate) fn run() -> io::Result<i32> {
    let plan: Plan = serde_json::from_slice(&fs::read(plan::PATH)?)?;
    let listener = std::os::unix::net::UnixListener::bind_addr(&SocketAddr::from_abstract_name(MONITOR_SOCKET)?)?;
    listener.set_nonblocking(true)?;
    let sizes = match &plan.arrival {
        Some(arrival) => arrival.sizes.clone(),
        None => disks::prepare(&plan)?,
    };
    fs::create_dir_all(qemu::SEED_DIR)?;
    seed::files(&plan).iter().try_for_each(|(name, text)| fs::write(format!("{}/{name}", qemu::SEED_DIR), text))?;
    if !plan.hardware.kvm {
        eprintln!("smartnode: KVM is unavailable on this host; using CPU emulation, which is about 10 times slower");
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, supervise(plan, sizes, listener))
}

async fn supervise(plan: Plan, sizes: Vec<u64>, listener: std::os::unix::net::UnixListener) -> io::Result<i32> {
    for (number, nic) in plan.hardware.cards.iter().enumerate() {
        spawn_local(dhcp::serve(dhcp::listen(number)?, plan.clone(), nic.clone()));
    }
    let (listener, mut sigterm) = (UnixListener::from_std(listener)?, signal(SignalKind::terminate())?);
    let mut qemu = tokio::process::Command::new(host::QEMU).args(qemu::arguments(&plan)).kill_on_drop(true).spawn()?;
    let serving = async {
        let stage = RefCell::new(if plan.arrival.is_some() { Stage::Waiting } else { Stage::Local(None) });
        // If the connection fails, QEMU is about to exit and has printed the reason.
        let Ok(qmp) = Qmp::connect().await else { return std::future::pending().await };
        let monitor = Rc::new(Monitor { plan, sizes, qmp, stage, send_lock: Mutex::new(()), aborted: Notify::new() });
        let accepting = monitor.clone();
        spawn_local(async move {
            while let Ok((stream, _)) = listener.accept().await {
                spawn_local(accepting.clone().serve(stream));
            }
        });
        tokio::select! {
            () = monitor.wait_for_abort() => {}
            _ = sigterm.recv() => monitor.shut_down().await,
        }
    };
    tokio::select! {
        biased;
        status = qemu.wait() => status.map(|status| status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1)),
        () = serving => Err(io::Error::other("the incoming migration was aborted")),
    }
}

/// Reads the first line of a connection and its attached descriptor.
async fn read_command(stream: &UnixStream) -> io::Result<(String, OwnedFd)> {
    let receive = || {
        let (mut bytes, mut space) = ([0; 128], nix::cmsg_space!([i32; 1]));
        let mut parts = [IoSliceMut::new(&mut bytes)];
        let message = recvmsg::<()>(stream.as_raw_fd(), &mut parts, Some(&mut space), MsgFlags::MSG_CMSG_CLOEXEC)?;
        let fd = message.cmsgs()?.find_map(|control| match control {
            ControlMessageOwned::ScmRights(fds) => fds.first().copied(),
            _ => None,
        });
        let (length, fd) = (message.bytes, fd.ok_or_else(|| io::Error::other("no file descriptor in the request"))?);
        #[expect(unsafe_code, reason = "nix returns raw file descriptors")]
        // SAFETY: the kernel just created this descriptor for the message, so it has no other owner.
        let fd = unsafe { OwnedFd::from_raw_fd(fd) };
        Ok((String::from_utf8_lossy(&bytes[..length]).trim_end().to_owned(), fd))
    };
    stream.async_io(Interest::READABLE, receive).await
}

impl Monitor {
    fn is_local(&self) -> bool {
        matches!(*self.stage.borrow(), Stage::Local(_))
    }

    /// Returns when the incoming migration is aborted or does not start in time.
    async fn wait_for_abort(&self) {
        let has_started = || !matches!(*self.stage.borrow(), Stage::Waiting);
        if tokio::time::timeout(MIGRATION_TIMEOUT, self.aborted.notified()).await.is_err() && has_started() {
            self.aborted.notified().await;
        }
    }

    /// Repeats the ACPI shutdown request until QEMU exits or the supervisor kills the machine.
    async fn shut_down(&self) {
        while self.is_local() {
            let _ = self.qmp.execute("system_powerdown", json!({})).await;
            tokio::time::sleep(POWERDOWN_INTERVAL).await;
        }
    }

    async fn serve(self: Rc<Self>, mut stream: UnixStream) {
        let Ok((line, fd)) = read_command(&stream).await else { return };
        match line.split_once(' ').unwrap_or((&line, "")) {
            (protocol::SEND, _) if self.is_local() => self.send(stream, fd).await,
            (protocol::RECEIVE, _) if matches!(*self.stage.borrow(), Stage::Waiting) => self.receive(stream, fd).await,
            (protocol::RUN, id) => reply(&mut stream, self.resume_received(id, fd).await).await,
            _ => {
                reply(
                    &mut stream,
                    Err(io::Error::other(format!("command {line:?} is not allowed in the guest's current state"))),
                )
                .await
            }
        }
    }

    async fn send(&self, mut stream: UnixStream, memory: OwnedFd) {
        let _guard = self.send_lock.lock().await;
        let (reader, mut writer) = stream.split();
        let mut reader = BufReader::new(reader);
        let layout = json!(GuestLayout { hardware: self.plan.hardware.clone(), sizes: self.sizes.clone() });
        let handshake = async {
            writer.write_all(format!("{layout}\n").as_bytes()).await?;
            protocol::expect_line(&mut reader, protocol::GO, MIGRATION_TIMEOUT).await
        };
        if handshake.await.is_err() {
            return;
        }
        let sending = async {
            let sent = migrate::send(&self.qmp, memory, &mut writer).await;
            reply(&mut writer, sent).await;
            std::future::pending().await
        };
        // Any input or EOF from the node aborts the migration. A successful migration never gets past this point: the
        // node freezes this process before the handover, and thaws it only on abort.
        tokio::select! {
            _ = reader.read_u8() => {}
            () = sending => {}
        }
        if let Err(error) = migrate::abort(&self.qmp).await {
            eprintln!("smartnode: failed to resume the guest after an aborted migration: {error}");
            let _ = self.qmp.execute("quit", json!({})).await;
        }
    }

    async fn receive(&self, mut stream: UnixStream, memory: OwnedFd) {
        self.stage.replace(Stage::Receiving);
        let (mut reader, mut writer) = stream.split();
        let receiving = async {
            let received = migrate::receive(&self.qmp, memory, &mut writer).await;
            if received.is_ok() {
                self.stage.replace(Stage::Received);
            }
            reply(&mut writer, received).await;
            std::future::pending().await
        };
        tokio::select! {
            _ = reader.read_u8() => {}
            () = receiving => {}
        }
        if !self.is_local() {
            self.aborted.notify_one();
        }
    }

    async fn resume_received(&self, id: &str, volumes: OwnedFd) -> io::Result<()> {
        // Memory from a different migration would not match these disks.
        let id_matches = self.plan.arrival.as_ref().is_some_and(|arrival| arrival.id == id);
        if !id_matches || !matches!(*self.stage.borrow(), Stage::Received) {
            return Err(io::Error::other("guest memory for this migration has not been received"));
        }
        migrate::resume_received(&self.qmp, &self.plan.hardware, &volumes).await?;
        self.stage.replace(Stage::Local(Some(volumes)));
        // Correct the guest's clock, which stopped during the migration. This works only if the guest runs the QEMU
        // guest agent.
        std::thread::spawn(guest_agent::set_clock);
        Ok(())
    }
}

/// Sends a command's result to the node, ignoring write errors.
async fn reply(node: &mut (impl AsyncWriteExt + Unpin), result: io::Result<()>) {
    let line = result.map_or_else(|error| error.to_string().replace('\n', " "), |()| protocol::DONE.to_owned());
    let _ = node.write_all(format!("{line}\n").as_bytes()).await;
}
