//! The program of a virtual machine: prepares its disks, runs QEMU, presses the power button for SIGTERM, and serves its node.
//! Its terminal is the guest's serial port.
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

use crate::plan::{self, Plan, Shape};
use crate::qmp::Qmp;
use crate::{agent, dhcp, disks, host, migrate, qemu, seed, talk};

/// The power button is pressed this often: a guest that boots does not notice it.
const PRESS: Duration = Duration::from_secs(3);
/// How long a monitor waits for the move for which it was started, and a source for its destination.
const PATIENCE: Duration = Duration::from_secs(300);

/// Where a guest is.
enum Stage {
    /// Its memory is to come.
    Expected,
    Coming,
    /// Its memory is here, and it may be running at its source, too.
    Held,
    /// It is this node's. One that has arrived has its volumes by a descriptor.
    Here(#[expect(dead_code, reason = "they are mounted as long as it is open")] Option<OwnedFd>),
}

struct Monitor {
    plan: Plan,
    sizes: Vec<u64>,
    qmp: Qmp,
    stage: RefCell<Stage>,
    /// Held while the guest is sent, and until it has gone on after a failure.
    leaving: Mutex<()>,
    /// A guest that was to arrive stays elsewhere.
    in_vain: Notify,
}

/// Runs the machine to its end. Returns the exit code.
pub fn run() -> io::Result<i32> {
    let plan: Plan = serde_json::from_slice(&fs::read(plan::PLACE)?)?;
    let listener = std::os::unix::net::UnixListener::bind_addr(&SocketAddr::from_abstract_name(MONITOR_SOCKET)?)?;
    listener.set_nonblocking(true)?;
    let sizes = match &plan.arrival {
        Some(arrival) => arrival.sizes.clone(),
        None => disks::prepare(&plan)?,
    };
    fs::create_dir_all(qemu::SEED)?;
    seed::files(&plan).iter().try_for_each(|(name, text)| fs::write(format!("{}/{name}", qemu::SEED), text))?;
    if !plan.hardware.kvm {
        eprintln!("smartnode: this host has no KVM: the guest's processor is emulated, and about ten times slower");
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, watch(plan, sizes, listener))
}

async fn watch(plan: Plan, sizes: Vec<u64>, listener: std::os::unix::net::UnixListener) -> io::Result<i32> {
    for (number, card) in plan.hardware.cards.iter().enumerate() {
        spawn_local(dhcp::serve(dhcp::listen(number)?, plan.clone(), card.clone()));
    }
    let (listener, mut told_to_end) = (UnixListener::from_std(listener)?, signal(SignalKind::terminate())?);
    let mut qemu = tokio::process::Command::new(host::QEMU).args(qemu::arguments(&plan)).kill_on_drop(true).spawn()?;
    let serving = async {
        let stage = RefCell::new(if plan.arrival.is_some() { Stage::Expected } else { Stage::Here(None) });
        // If QEMU does not answer, it is about to end, and has said why.
        let Ok(qmp) = Qmp::connect().await else { return std::future::pending().await };
        let monitor = Rc::new(Monitor { plan, sizes, qmp, stage, leaving: Mutex::new(()), in_vain: Notify::new() });
        let accepting = monitor.clone();
        spawn_local(async move {
            while let Ok((stream, _)) = listener.accept().await {
                spawn_local(accepting.clone().serve(stream));
            }
        });
        tokio::select! {
            () = monitor.given_up() => {}
            _ = told_to_end.recv() => monitor.shut_down().await,
        }
    };
    tokio::select! {
        biased;
        ended = qemu.wait() => ended.map(|ended| ended.code().or(ended.signal().map(|signal| 128 + signal)).unwrap_or(1)),
        () = serving => Err(io::Error::other("the guest that was to come stays where it is")),
    }
}

/// The first line of a connection, with its descriptor.
async fn order(stream: &UnixStream) -> io::Result<(String, OwnedFd)> {
    let receive = || {
        let (mut bytes, mut space) = ([0; 128], nix::cmsg_space!([i32; 1]));
        let mut parts = [IoSliceMut::new(&mut bytes)];
        let message = recvmsg::<()>(stream.as_raw_fd(), &mut parts, Some(&mut space), MsgFlags::MSG_CMSG_CLOEXEC)?;
        let passed = message.cmsgs()?.find_map(|control| match control {
            ControlMessageOwned::ScmRights(fds) => fds.first().copied(),
            _ => None,
        });
        let (length, passed) = (message.bytes, passed.ok_or_else(|| io::Error::other("no descriptor"))?);
        #[expect(unsafe_code, reason = "nix gives a bare number here")]
        // SAFETY: the kernel has just made it for this message; nobody else knows it.
        let passed = unsafe { OwnedFd::from_raw_fd(passed) };
        Ok((String::from_utf8_lossy(&bytes[..length]).trim_end().to_owned(), passed))
    };
    stream.async_io(Interest::READABLE, receive).await
}

impl Monitor {
    fn is_here(&self) -> bool {
        matches!(*self.stage.borrow(), Stage::Here(_))
    }

    /// Returns when the guest for which this monitor was started does not come.
    async fn given_up(&self) {
        let has_begun = || !matches!(*self.stage.borrow(), Stage::Expected);
        if tokio::time::timeout(PATIENCE, self.in_vain.notified()).await.is_err() && has_begun() {
            self.in_vain.notified().await;
        }
    }

    /// Presses the button until QEMU ends, or the supervisor kills both.
    async fn shut_down(&self) {
        while self.is_here() {
            let _ = self.qmp.ask("system_powerdown", json!({})).await;
            tokio::time::sleep(PRESS).await;
        }
    }

    async fn serve(self: Rc<Self>, mut stream: UnixStream) {
        let Ok((line, passed)) = order(&stream).await else { return };
        match line.split_once(' ').unwrap_or((&line, "")) {
            (talk::SEND, _) if self.is_here() => self.send(stream, passed).await,
            (talk::RECEIVE, _) if matches!(*self.stage.borrow(), Stage::Expected) => self.receive(stream, passed).await,
            (talk::RUN, id) => tell(&mut stream, self.run(id, passed).await).await,
            _ => tell(&mut stream, Err(io::Error::other(format!("the guest cannot {line} now")))).await,
        }
    }

    async fn send(&self, mut stream: UnixStream, memory: OwnedFd) {
        let _alone = self.leaving.lock().await;
        let (from, mut to) = stream.split();
        let mut from = BufReader::new(from);
        let shape = json!(Shape { hardware: self.plan.hardware.clone(), sizes: self.sizes.clone() });
        let asked = async {
            to.write_all(format!("{shape}\n").as_bytes()).await?;
            talk::expect(&mut from, talk::GO, PATIENCE).await
        };
        if asked.await.is_err() {
            return;
        }
        let sending = async {
            let sent = migrate::send(&self.qmp, memory, &mut to).await;
            tell(&mut to, sent).await;
            std::future::pending().await
        };
        // The node freezes this process before it gives the guest away, and thaws it only if the guest stays.
        tokio::select! {
            _ = from.read_u8() => {}
            () = sending => {}
        }
        if let Err(error) = migrate::stay(&self.qmp).await {
            eprintln!("smartnode: the guest cannot go on after its move has failed: {error}");
            let _ = self.qmp.ask("quit", json!({})).await;
        }
    }

    async fn receive(&self, mut stream: UnixStream, memory: OwnedFd) {
        self.stage.replace(Stage::Coming);
        let (mut from, mut to) = stream.split();
        let receiving = async {
            let received = migrate::receive(&self.qmp, memory, &mut to).await;
            if received.is_ok() {
                self.stage.replace(Stage::Held);
            }
            tell(&mut to, received).await;
            std::future::pending().await
        };
        tokio::select! {
            _ = from.read_u8() => {}
            () = receiving => {}
        }
        if !self.is_here() {
            self.in_vain.notify_one();
        }
    }

    async fn run(&self, id: &str, volumes: OwnedFd) -> io::Result<()> {
        // The memory of another move does not fit these disks.
        let is_its = self.plan.arrival.as_ref().is_some_and(|arrival| arrival.id == id);
        if !is_its || !matches!(*self.stage.borrow(), Stage::Held) {
            return Err(io::Error::other("the memory of this move is not here"));
        }
        migrate::run(&self.qmp, &self.plan.hardware, &volumes).await?;
        self.stage.replace(Stage::Here(Some(volumes)));
        // Its clock has stood. A guest without an agent sets it by itself, if at all.
        std::thread::spawn(agent::set_clock);
        Ok(())
    }
}

/// Tells the node how an order has ended, if it still listens.
async fn tell(node: &mut (impl AsyncWriteExt + Unpin), ended: io::Result<()>) {
    let line = ended.map_or_else(|error| error.to_string().replace('\n', " "), |()| talk::DONE.to_owned());
    let _ = node.write_all(format!("{line}\n").as_bytes()).await;
}
