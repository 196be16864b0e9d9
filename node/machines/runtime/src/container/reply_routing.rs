//! Reply routing for preserved client addresses: the UDP reply rules, and a cache of ports where replies get lost.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::process::Stdio;
use std::sync::Arc;

use fabric::MachineId;
use nix::sched::{CloneFlags, setns};
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::runtime::Handle;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout};

use crate::client_ip;
use crate::limits::{CLIENT_FALLBACK_TTL, REPLY_RULES_TIMEOUT, REPLY_RULES_TTL};

/// Machine ports where the client's address cannot be preserved, because the machine's own forwarding rules lose the
/// replies. Each entry holds the time of detection.
#[derive(Debug, Default)]
pub(crate) struct FallbackPorts(Mutex<BTreeMap<(MachineId, u16), Instant>>);

impl FallbackPorts {
    /// Whether the port has an unexpired entry.
    pub(crate) fn contains(&self, id: MachineId, port: u16) -> bool {
        self.0.lock().get(&(id, port)).is_some_and(|at| at.elapsed() < CLIENT_FALLBACK_TTL)
    }

    pub(crate) fn add(&self, id: MachineId, port: u16) {
        let mut entries = self.0.lock();
        entries.retain(|_, at| at.elapsed() < CLIENT_FALLBACK_TTL);
        entries.insert((id, port), Instant::now());
    }
}

/// Whether loading a machine's UDP reply rules succeeded, once known.
type LoadResult = Arc<OnceCell<bool>>;

/// The machine's pid when the rules were loaded, the time of the attempt, and its result.
type LoadAttempt = (Option<u32>, Instant, LoadResult);

/// Tracks which machines have the UDP reply rules.
#[derive(Debug, Default)]
pub(crate) struct UdpReplyRules(Mutex<BTreeMap<MachineId, LoadAttempt>>);

impl UdpReplyRules {
    fn entry(&self, id: MachineId, pid: Option<u32>) -> LoadResult {
        let mut entries = self.0.lock();
        // A restarted machine may have a new network namespace.
        entries.retain(|machine, (entry_run, at, _)| {
            at.elapsed() < REPLY_RULES_TTL && (*machine != id || *entry_run == pid)
        });
        entries.entry(id).or_insert_with(|| (pid, Instant::now(), LoadResult::default())).2.clone()
    }

    /// Loads the rules into a machine's network namespace, unless that was done recently. Returns whether they are
    /// loaded. Concurrent callers wait for the same attempt, since replies would be lost without the rules.
    pub(crate) async fn load(&self, id: MachineId, pid: Option<u32>, namespace: &OwnedFd) -> bool {
        let loading = async {
            let loaded = load_rules(namespace).await;
            if let Err(error) = &loaded {
                tracing::debug!(machine = %id.short(), %error, "failed to enable client IP preservation for UDP");
            }
            loaded.is_ok()
        };
        let loaded = self.entry(id, pid);
        *loaded.get_or_init(|| loading).await
    }
}

async fn load_rules(namespace: &OwnedFd) -> io::Result<()> {
    let spawn = || {
        client_ip::add_loopback_rule()?;
        let mut nft = Command::new(fabric::find_binary("nft"));
        nft.args(["--file", "-"]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        nft.kill_on_drop(true).spawn()
    };
    let mut child = in_namespace(namespace, spawn)?;
    let run = async {
        if let Some(mut stdin) = child.stdin.take() {
            stdin.write_all(client_ip::UDP_REPLY_RULES.as_bytes()).await?;
        }
        child.wait_with_output().await
    };
    let output = timeout(REPLY_RULES_TIMEOUT, run).await??;
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned())),
    }
}

/// Runs `work` in another network namespace. `setns` affects the calling thread, so this uses a temporary thread.
pub(crate) fn in_namespace<T: Send>(namespace: &OwnedFd, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let runtime = Handle::current();
    let inside = || -> io::Result<T> {
        setns(namespace, CloneFlags::CLONE_NEWNET)?;
        let _runtime = runtime.enter();
        work()
    };
    match std::thread::scope(|scope| scope.spawn(inside).join()) {
        Ok(done) => done,
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn fallback_port_entry_expires() {
        tokio::time::pause();
        let (ports, id) = (FallbackPorts::default(), MachineId([1; 16]));
        ports.add(id, 80);
        assert_eq!([80, 81].map(|port| ports.contains(id, port)), [true, false]);
        tokio::time::advance(CLIENT_FALLBACK_TTL).await;
        assert!(!ports.contains(id, 80));
    }
}
