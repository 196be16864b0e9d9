//! Virtual machine specifics: sessions go through the guest agent, and the monitor accepts commands.
#![expect(clippy::disallowed_methods, reason = "writes in the machine's own directory")]

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::{IN_VM_FLAG, MONITOR_SOCKET, SCREEN_COMMAND, TRIM_COMMAND};
use fabric::{MachineId, retry};
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, UnixAddr};
use tokio::net::UnixStream;
use tokio::time::Instant;

use super::reply_routing::in_namespace;
use super::{ContainerRuntime, io_error};
use crate::limits::CONTROL_TIMEOUT;
use crate::protocol::Request;
use crate::record::START_FILE;
use crate::session::{self, CopySpec, ExecSpec};
use crate::traits::LiveMigration;
use crate::{Duplex, Launch, Monitor, RuntimeError, fd_passing};

const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Packs `$1` with the guest's `tar`, as [`crate::files`] would. `$2` is `h` to follow symlinks, or empty.
const PACK_SCRIPT: &str = r#"cd "$(dirname "$1")" && exec tar c$2f - -- "$(basename "$1")""#;
/// Unpacks into `$1` if it is a directory, and otherwise creates `$1` from the archive's first entry. `$2` is `o` to
/// ignore owners, or empty.
const UNPACK_SCRIPT: &str = r#"[ -d "$1" ] && exec tar x$2f - -C "$1"
    new="$(mktemp -d "$1.XXXXXX")" && tar x$2f - -C "$new" && mv "$new/$(ls -A "$new")" "$1"; code=$?; rm -rf "$new"; exit $code"#;

/// Translates a session request for a VM into a command that runs in the VM's container and forwards the request to the
/// guest. `monitor` is the path of the smartnode binary in that container.
pub(crate) fn translate_request(
    id: MachineId,
    monitor: String,
    request: &session::Request,
) -> Result<session::Request, RuntimeError> {
    let strings = |strings: &[&str]| strings.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
    let refuse = |hint: &str| Err(RuntimeError::State { id, state: "a virtual machine".into(), hint: hint.into() });
    let program = match request {
        session::Request::Console => return Ok(session::Request::Console),
        session::Request::ExportImage(_) => return refuse("only containers build images"),
        session::Request::Exec(program) if program.argv == [SCREEN_COMMAND] => {
            let argv = strings(&[&monitor, IN_VM_FLAG, "screen"]);
            return Ok(session::Request::Exec(ExecSpec { argv, stdin: true, ..ExecSpec::default() }));
        }
        session::Request::Exec(program) if program.argv == [TRIM_COMMAND] => {
            let argv = strings(&[&monitor, IN_VM_FLAG, "trim"]);
            return Ok(session::Request::Exec(ExecSpec { argv, ..ExecSpec::default() }));
        }
        session::Request::Exec(program) if program.terminal.is_some() => {
            return refuse("use `smartnode machine console` or ssh, since the guest agent does not support terminals");
        }
        session::Request::Exec(program) if !program.user.is_empty() || !program.workdir.is_empty() => {
            return refuse(
                "the guest agent does not support --user or --workdir; use `su` or `cd` in the command instead",
            );
        }
        session::Request::Exec(program) => program.clone(),
        session::Request::CopyFiles(CopySpec { path, upload: into, follow, unpack, keep_owners: owners }) => {
            let (script, tar_flag) = match into {
                true if *unpack => {
                    (format!("mkdir -p \"$1\" || exit; {UNPACK_SCRIPT}"), if *owners { "" } else { "o" })
                }
                true => (UNPACK_SCRIPT.to_owned(), if *owners { "" } else { "o" }),
                false => (PACK_SCRIPT.to_owned(), if *follow { "h" } else { "" }),
            };
            ExecSpec {
                argv: strings(&["/bin/sh", "-c", &script, "sh", path, tar_flag]),
                stdin: *into,
                ..ExecSpec::default()
            }
        }
    };
    // Reject dynamic loader variables, since they would also apply to the monitor binary outside the guest.
    if program.env.iter().any(|(name, _)| name.starts_with("LD_") || name.starts_with("GLIBC_") || name == "--") {
        return refuse("use `env NAME=VALUE COMMAND` to set LD_* and GLIBC_* variables in the guest");
    }
    let mut argv = strings(&[&monitor, IN_VM_FLAG, "exec", if program.stdin { "input" } else { "none" }]);
    argv.extend(program.env.iter().map(|(name, _)| name.clone()).chain(["--".to_owned()]).chain(program.argv));
    Ok(session::Request::Exec(ExecSpec { argv, ..program }))
}

impl ContainerRuntime {
    async fn open_netns(&self, id: MachineId) -> Result<OwnedFd, RuntimeError> {
        let passed = self.call(id, Request::Network, "network", CONTROL_TIMEOUT).await?;
        passed.ok_or_else(|| RuntimeError::Supervisor {
            id,
            reason: "the supervisor did not return the machine's network namespace".into(),
        })
    }

    /// Sends the monitor a command with a descriptor.
    async fn send_monitor_command(
        &self,
        id: MachineId,
        command: &str,
        passed: OwnedFd,
    ) -> Result<Box<dyn Duplex>, RuntimeError> {
        let (namespace, started) = (self.open_netns(id).await?, Instant::now());
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let send = || -> io::Result<UnixStream> {
            let fd =
                in_namespace(&namespace, || Ok(socket::socket(AddressFamily::Unix, SockType::Stream, flags, None)?))?;
            socket::connect(fd.as_raw_fd(), &UnixAddr::new_abstract(MONITOR_SOCKET)?)?;
            fd_passing::send(&fd, format!("{command}\n").as_bytes(), Some(passed.as_fd()))?;
            UnixStream::from_std(fd.into())
        };
        let delay = |_: &io::Error, _| (started.elapsed() < CONTROL_TIMEOUT).then_some(RETRY_DELAY);
        let sent = retry(|| std::future::ready(send()), delay).await;
        Ok(Box::new(sent.map_err(io_error("connect to the virtual machine monitor"))?))
    }
}

#[async_trait]
impl LiveMigration for ContainerRuntime {
    async fn monitor(&self, id: MachineId, command: &str) -> Result<Monitor, RuntimeError> {
        self.running_process(id).await?;
        let pair = UnixStream::pair().and_then(|(ours, theirs)| Ok((ours, theirs.into_std()?)));
        let (memory, theirs) = pair.map_err(io_error("create a socket for the memory transfer"))?;
        Ok(Monitor { control: self.send_monitor_command(id, command, theirs.into()).await?, memory: Box::new(memory) })
    }

    async fn resume(&self, launch: &Launch, command: Option<&str>) -> Result<Option<Box<dyn Duplex>>, RuntimeError> {
        let (id, dir) = (launch.id, self.shared.dir(launch.id));
        let namespace = self.open_netns(id).await?;
        // Connect the network first: a daemon that finds the new launch record assumes that the guest is running.
        let attached = self.networks.attach(id, launch.epoch, namespace).await;
        attached.map_err(|error| RuntimeError::Start { id, reason: error.to_string() })?;
        let record = self.write_launch(&dir, launch, false)?;
        let written = std::fs::write(dir.join(START_FILE), fabric::extension::encode(&record));
        written.map_err(io_error(format!("prepare {}", dir.display())))?;
        // The supervisor thaws the guest before it responds. With the old deadline, it could be fenced meanwhile.
        if let Some(deadline) = launch.lease_deadline {
            self.shared.expect_thaw(id, deadline);
            self.shared.set_deadline(id, |held| held.max(deadline));
        }
        let volumes = self.call(id, Request::Reload, "live migration", CONTROL_TIMEOUT).await?;
        self.shared.apply_reload(record);
        let volumes = volumes
            .ok_or_else(|| RuntimeError::Supervisor { id, reason: "no volume mounts in the response".into() })?;
        match command {
            Some(command) => self.send_monitor_command(id, command, volumes).await.map(Some),
            None => Ok(None),
        }
    }
}
