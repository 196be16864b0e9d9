//! Helper commands that run inside a VM's container: a QEMU guest agent client and a VNC relay.
#![expect(clippy::disallowed_methods, reason = "short-lived processes with threads and clocks of their own")]

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use fabric::Backoff;
use serde_json::{Value, json};

use crate::qemu::{AGENT_SOCKET, VNC_SOCKET};

/// Maximum size of a command's input and of each output, which the agent buffers in memory.
const EXEC_IO_BYTES_MAX: u64 = 16 << 20;
/// An agent that does not respond within this time counts as absent.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Data sent before the agent opens its port may be lost, so the sync request is retried.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);
/// Resets the agent's parser, and precedes its sync response.
const DELIMITER: u8 = 0xff;
const DISABLED_HINT: &str = "allow guest-exec and guest-exec-status in the guest (RHEL family: /etc/sysconfig/qemu-ga), \
                             then restart qemu-guest-agent";

/// A connection to the guest agent. QEMU serves one client at a time, so each command opens its own.
struct GuestAgent(BufReader<UnixStream>);

impl GuestAgent {
    fn connect(timeout: Duration) -> io::Result<Self> {
        let (mut agent, started) = (GuestAgent(BufReader::new(UnixStream::connect(AGENT_SOCKET)?)), Instant::now());
        agent.0.get_ref().set_read_timeout(Some(SYNC_INTERVAL))?;
        agent.0.get_ref().set_write_timeout(Some(COMMAND_TIMEOUT))?;
        while started.elapsed() < timeout {
            let id = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64;
            agent.0.get_mut().write_all(&[DELIMITER])?;
            agent.send("guest-sync-delimited", &json!({ "id": id }))?;
            // Responses to earlier clients may arrive first.
            while let Some(response) = agent.receive().ok().filter(|_| started.elapsed() < timeout) {
                if response["return"] == id {
                    agent.0.get_ref().set_read_timeout(Some(COMMAND_TIMEOUT))?;
                    return Ok(agent);
                }
            }
        }
        Err(io::Error::other(
            "the guest agent is not responding; wait for the guest to boot, install qemu-guest-agent, or use \
             `smartnode machine console`",
        ))
    }

    fn send(&mut self, command: &str, arguments: &Value) -> io::Result<()> {
        let line = format!("{}\n", json!({ "execute": command, "arguments": arguments }));
        self.0.get_mut().write_all(line.as_bytes())
    }

    fn receive(&mut self) -> io::Result<Value> {
        let mut line = Vec::new();
        if (&mut self.0).take(3 * EXEC_IO_BYTES_MAX).read_until(b'\n', &mut line)? == 0 {
            return Err(io::Error::other("the virtual machine has exited"));
        }
        let text = line.rsplit(|byte| *byte == DELIMITER).next().unwrap_or_default();
        Ok(serde_json::from_slice(text).unwrap_or_default())
    }

    fn call(mut self, command: &str, arguments: &Value) -> io::Result<Value> {
        self.send(command, arguments)?;
        let mut response = self.receive()?;
        match response["error"]["desc"].as_str() {
            // The agent reports a disabled command as `CommandNotFound`.
            Some(error) if response["error"]["class"] == "CommandNotFound" => {
                Err(io::Error::new(io::ErrorKind::Unsupported, format!("{error}\nhint: {DISABLED_HINT}")))
            }
            Some(error) => Err(io::Error::other(error.to_owned())),
            None => Ok(response["return"].take()),
        }
    }
}

/// Sets the guest's clock to this host's.
pub(crate) fn set_clock() -> io::Result<Value> {
    let agent = GuestAgent::connect(2 * SYNC_INTERVAL)?;
    agent.call("guest-set-time", &json!({ "time": UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64 }))
}

/// Makes the guest discard the unused blocks of its mounted file systems. Fails if it could trim none of them.
pub(crate) fn trim() -> io::Result<i32> {
    let result = GuestAgent::connect(CONNECT_TIMEOUT)?.call("guest-fstrim", &json!({}))?;
    // Read-only file systems and the seed disk always report an error.
    let is_trimmed = result["paths"].as_array().is_some_and(|paths| paths.iter().any(|path| path["error"].is_null()));
    if is_trimmed { Ok(0) } else { Err(io::Error::other("no file system of the guest could be trimmed")) }
}

/// Runs a command in the guest and prints its output after it exits.
///
/// `args` has the form `input|none [VARIABLE...] -- COMMAND...`. `input` forwards stdin, and each `VARIABLE` names an
/// environment variable to forward.
pub(crate) fn exec(args: &[String]) -> io::Result<i32> {
    let usage = || io::Error::other("no command specified");
    let at = args.iter().position(|arg| arg == "--").ok_or_else(usage)?;
    let ((input, names), argv) = (args[..at].split_first().ok_or_else(usage)?, &args[at + 1..]);
    // Set variables with the `env` command, because the agent's own `env` parameter would replace the whole
    // environment.
    let variables = names.iter().map(|name| format!("{name}={}", std::env::var(name).unwrap_or_default()));
    let env = (!names.is_empty()).then(|| "env".to_owned());
    let argv: Vec<String> = env.into_iter().chain(variables).chain(argv.iter().cloned()).collect();
    let (path, arguments) = argv.split_first().ok_or_else(usage)?;
    let mut request = json!({ "path": path, "arg": arguments, "capture-output": true });
    let mut bytes = Vec::new();
    if input == "input" && io::stdin().take(EXEC_IO_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > EXEC_IO_BYTES_MAX {
        return Err(io::Error::other(
            "input exceeds the guest agent's limit of 16 MiB; use ssh or another network transfer",
        ));
    }
    if !bytes.is_empty() {
        request["input-data"] = STANDARD.encode(bytes).into();
    }
    let started = match GuestAgent::connect(CONNECT_TIMEOUT)?.call("guest-exec", &request) {
        Ok(started) => started,
        Err(error) => {
            eprintln!("exec: {error}");
            if !names.is_empty() && error.kind() != io::ErrorKind::Unsupported {
                eprintln!(
                    "hint: --env works only if the guest has the `env` program; on Windows, use cmd /c \"set K=V&& \
                     COMMAND\""
                );
            }
            return Ok(127);
        }
    };
    let mut backoff = Backoff::new(Duration::from_millis(5), POLL_INTERVAL_MAX);
    loop {
        std::thread::sleep(backoff.advance());
        let status =
            GuestAgent::connect(COMMAND_TIMEOUT)?.call("guest-exec-status", &json!({ "pid": started["pid"] }))?;
        if status["exited"] == true {
            return print_result(&status);
        }
    }
}

fn print_result(status: &Value) -> io::Result<i32> {
    let bytes = |name: &str| STANDARD.decode(status[name].as_str().unwrap_or_default()).map_err(io::Error::other);
    let mut output = io::stdout();
    output.write_all(&bytes("out-data")?).and_then(|()| output.flush())?;
    io::stderr().write_all(&bytes("err-data")?)?;
    if status["out-truncated"] == true || status["err-truncated"] == true {
        return Err(io::Error::other("output truncated at the guest agent's limit of 16 MiB"));
    }
    let code = status["exitcode"].as_i64().or(status["signal"].as_i64().map(|signal| signal.saturating_add(128)));
    Ok(code.and_then(|code| i32::try_from(code).ok()).unwrap_or(1))
}

/// Connects standard input and output to VNC.
pub(crate) fn relay_vnc() -> io::Result<i32> {
    let mut screen = UnixStream::connect(VNC_SOCKET)?;
    let mut input = screen.try_clone()?;
    std::thread::spawn(move || {
        let _ = copy_bytes(&mut io::stdin(), &mut input);
        input.shutdown(std::net::Shutdown::Both)
    });
    // Write to the descriptor directly, because `io::stdout` is line-buffered.
    let mut output = std::fs::File::from(io::stdout().as_fd().try_clone_to_owned()?);
    copy_bytes(&mut screen, &mut output).map(|()| 0)
}

/// Copies with plain reads and writes. `io::copy` would use `splice`, which keeps the pipe locked while waiting for the
/// socket.
fn copy_bytes(from: &mut impl Read, to: &mut impl Write) -> io::Result<()> {
    let mut bytes = vec![0; 64 << 10];
    loop {
        match from.read(&mut bytes)? {
            0 => return Ok(()),
            length => to.write_all(&bytes[..length])?,
        }
    }
}
