//! Hosts for chaos that have kernels of their own, systemd, and the Debian package: the guests of `scripts/guests`. This process
//! is in their network and their directory, and they have formed a cluster.
#![expect(clippy::disallowed_methods, reason = "removes a socket of ssh")]

use std::net::IpAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use super::hosts::{Hosts, Kind};
use crate::project::root;
use crate::{Reply, http};

const KINDS: &[Kind] = &[
    Kind::Cut,
    Kind::Deaf,
    Kind::Flapping,
    Kind::Loss,
    Kind::Delay,
    Kind::Kill,
    Kind::Pause,
    Kind::PowerCut,
    Kind::PowerCut,
    Kind::Panic,
    Kind::FullDisk,
    Kind::SlowDisk,
    Kind::Clock,
    Kind::Upgrade,
];

/// The three of them.
pub struct Guests;

/// Runs a function of `guest.sh` for a guest. What goes on after it, as QEMU and ssh do, must not hold its output open.
fn call(function: &str, at: usize, arguments: &[&str]) -> Reply {
    let script = r#"fail() { echo "$*" >&2; exit 1; }; . "$0"; said=$(mktemp said.XXXXXX); ("$@") > "$said" 2> "$said.2"; code=$?
        cat "$said"; cat "$said.2" >&2; rm "$said" "$said.2"; exit $code"#;
    let mut bash = Command::new("bash");
    bash.args(["-c", script]).arg(root().join("scripts/guests/guest.sh")).args([function, &(at + 1).to_string()]);
    Reply::of(&bash.args(arguments).stdin(Stdio::null()).output().expect("bash runs"))
}

impl Hosts for Guests {
    fn kinds(&self) -> &'static [Kind] {
        KINDS
    }

    fn slowness(&self) -> u32 {
        3
    }

    fn address(&self, at: usize) -> IpAddr {
        [10, 77, 0, 11 + at as u8].into()
    }

    fn outside(&self) -> IpAddr {
        [10, 77, 0, 1].into()
    }

    fn places(&self, _: usize) -> (&'static str, String) {
        ("eth1", "/".to_owned())
    }

    fn cli(&self, at: usize, arguments: &[&str]) -> Reply {
        let quoted: Vec<String> = arguments.iter().map(|word| format!("'{}'", word.replace('\'', r"'\''"))).collect();
        self.shell(at, &format!("smartnode {}", quoted.join(" ")))
    }

    fn get(&self, at: usize, path: &str) -> Option<(u16, serde_json::Value)> {
        let socket = PathBuf::from(format!("{}.admin", at + 1));
        let Ok(answer) = http::try_ask(&socket, "GET", path, &[], "") else {
            // The way there ends with the connection of ssh, which forgets none that it has.
            let way = format!("./{}:/run/smartnode/admin.sock", socket.display());
            call("on", at, &["-O", "cancel", "-L", &way]);
            let _ = std::fs::remove_file(&socket);
            call("on", at, &["-O", "forward", "-L", &way]);
            return None;
        };
        Some((answer.status, serde_json::from_str(&answer.body).ok()?))
    }

    fn shell(&self, at: usize, script: &str) -> Reply {
        call("on", at, &[script])
    }

    fn strike(&self, kind: Kind, at: usize) {
        let script = match kind {
            Kind::PowerCut => return drop(call("cut_power", at, &[]).ok()),
            Kind::Panic => "(sleep 1; echo c > /proc/sysrq-trigger) > /dev/null 2>&1 &",
            Kind::Pause => "systemctl kill --kill-whom=main --signal=STOP smartnode",
            Kind::Clock => "date --set='1 hour'",
            Kind::Upgrade => "dpkg --install /root/smartnode.deb",
            _ => "systemctl kill --kill-whom=main --signal=KILL smartnode",
        };
        self.shell(at, script).ok();
    }

    fn mend(&self, kind: Kind, at: usize) {
        match kind {
            // Its watchdog may have replaced it.
            Kind::Pause => drop(self.shell(at, "systemctl kill --kill-whom=main --signal=CONT smartnode")),
            Kind::Clock => drop(self.shell(at, "date --set='1 hour ago'").ok()),
            Kind::PowerCut => drop(call("start", at, &[]).ok()),
            Kind::Panic => ["cut_power", "start"].into_iter().for_each(|step| drop(call(step, at, &[]).ok())),
            // systemd starts it again.
            _ => {}
        }
    }
}
