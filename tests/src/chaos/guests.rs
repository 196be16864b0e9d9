//! Chaos hosts that are VMs with their own kernel, systemd and the Debian package. `scripts/guests` creates the VMs,
//! forms a cluster, and then runs this process in their network and working directory.
#![expect(clippy::disallowed_methods, reason = "removes a socket of ssh")]

use std::net::IpAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use super::hosts::{FaultKind, Hosts};
use crate::project::root;
use crate::{CommandOutput, http};

const FAULT_KINDS: &[FaultKind] = &[
    FaultKind::Cut,
    FaultKind::InboundCut,
    FaultKind::Flapping,
    FaultKind::Loss,
    FaultKind::Delay,
    FaultKind::Kill,
    FaultKind::Pause,
    FaultKind::PowerCut,
    FaultKind::PowerCut,
    FaultKind::Panic,
    FaultKind::FullDisk,
    FaultKind::SlowDisk,
    FaultKind::ClockJump,
    FaultKind::Upgrade,
];

pub struct Guests;

/// Runs a `guest.sh` function for a guest. Output goes through files, because background processes such as QEMU and ssh
/// would keep a pipe open.
fn call_guest_sh(function: &str, at: usize, arguments: &[&str]) -> CommandOutput {
    let script = r#"fail() { echo "$*" >&2; exit 1; }; . "$0"; said=$(mktemp said.XXXXXX); ("$@") > "$said" 2> "$said.2"; code=$?
        cat "$said"; cat "$said.2" >&2; rm "$said" "$said.2"; exit $code"#;
    let mut bash = Command::new("bash");
    bash.args(["-c", script]).arg(root().join("scripts/guests/guest.sh")).args([function, &(at + 1).to_string()]);
    CommandOutput::from_output(&bash.args(arguments).stdin(Stdio::null()).output().expect("bash runs"))
}

impl Hosts for Guests {
    fn fault_kinds(&self) -> &'static [FaultKind] {
        FAULT_KINDS
    }

    fn slowdown(&self) -> u32 {
        3
    }

    fn address(&self, at: usize) -> IpAddr {
        [10, 77, 0, 11 + at as u8].into()
    }

    fn client_address(&self) -> IpAddr {
        [10, 77, 0, 1].into()
    }

    fn nic_and_disk(&self, _: usize) -> (&'static str, String) {
        ("eth1", "/".to_owned())
    }

    fn cli(&self, at: usize, arguments: &[&str]) -> CommandOutput {
        let line = shlex::try_join(arguments.iter().copied()).expect("no NUL character");
        self.shell(at, &format!("smartnode {line}"))
    }

    fn get(&self, at: usize, path: &str) -> Option<(u16, serde_json::Value)> {
        let socket = PathBuf::from(format!("{}.admin", at + 1));
        let Ok(response) = http::try_request(&socket, "GET", path, &[], "") else {
            // The socket forward dies with the ssh connection but stays registered, so cancel it before recreating it.
            let forward = format!("./{}:/run/smartnode/admin.sock", socket.display());
            call_guest_sh("on", at, &["-O", "cancel", "-L", &forward]);
            let _ = std::fs::remove_file(&socket);
            call_guest_sh("on", at, &["-O", "forward", "-L", &forward]);
            return None;
        };
        Some((response.status, serde_json::from_str(&response.body).ok()?))
    }

    fn shell(&self, at: usize, script: &str) -> CommandOutput {
        call_guest_sh("on", at, &[script])
    }

    fn inject(&self, kind: FaultKind, at: usize) {
        let script = match kind {
            FaultKind::PowerCut => return drop(call_guest_sh("cut_power", at, &[]).ok()),
            FaultKind::Panic => "(sleep 1; echo c > /proc/sysrq-trigger) > /dev/null 2>&1 &",
            FaultKind::Pause => "systemctl kill --kill-whom=main --signal=STOP smartnode",
            FaultKind::ClockJump => "date --set='1 hour'",
            FaultKind::Upgrade => "dpkg --install /root/smartnode.deb",
            _ => "systemctl kill --kill-whom=main --signal=KILL smartnode",
        };
        self.shell(at, script).ok();
    }

    fn heal(&self, kind: FaultKind, at: usize) {
        match kind {
            // Ignore failure: the watchdog may already have restarted the paused daemon.
            FaultKind::Pause => drop(self.shell(at, "systemctl kill --kill-whom=main --signal=CONT smartnode")),
            FaultKind::ClockJump => drop(self.shell(at, "date --set='1 hour ago'").ok()),
            FaultKind::PowerCut => drop(call_guest_sh("start", at, &[]).ok()),
            FaultKind::Panic => {
                ["cut_power", "start"].into_iter().for_each(|step| drop(call_guest_sh(step, at, &[]).ok()))
            }
            // systemd restarts the daemon.
            _ => {}
        }
    }
}
