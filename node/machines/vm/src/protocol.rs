//! The line protocol between a node and a VM's monitor. A connection starts with a command that carries a descriptor.
//!
//! | command | descriptor | exchange |
//! |---|---|---|
//! | [`SEND`] | memory output | guest layout, wait for [`GO`], then [`REMAINING`], [`PAUSED`], [`DONE`] |
//! | [`RECEIVE`] | memory input | [`READY`], then [`DONE`] |
//! | [`RUN`] and a move ID | volumes | [`DONE`] once the guest runs |
//!
//! When a `SEND` connection closes, the guest resumes. When a `RECEIVE` connection closes before `RUN`, the monitor
//! exits.
//!
//! Any other response is an error message. A guest may have compromised its monitor, so nodes trust nothing else from
//! it.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

/// Send the guest's memory.
pub const SEND: &str = "send";
/// Receive the guest's memory.
pub const RECEIVE: &str = "receive";
/// Resume the received guest.
pub const RUN: &str = "run";
/// The destination is ready.
pub const GO: &str = "go";
/// QEMU waits for the memory.
pub const READY: &str = "ready";
/// Followed by the number of bytes still to send.
pub const REMAINING: &str = "left";
/// The guest is paused and all its writes have reached its disks.
pub const PAUSED: &str = "paused";
/// The command succeeded.
pub const DONE: &str = "done";

const LINE_BYTES_MAX: u64 = 16 << 10;

pub async fn read_line(reader: &mut (impl AsyncBufRead + Unpin), timeout: Duration) -> io::Result<String> {
    let mut line = String::new();
    tokio::time::timeout(timeout, reader.take(LINE_BYTES_MAX).read_line(&mut line)).await??;
    let line = line.strip_suffix('\n').ok_or_else(|| io::Error::other("QEMU has exited"))?;
    Ok(line.replace(char::is_control, " "))
}

/// Reads a line and returns it as an error unless it is `expected`.
pub async fn expect_line(
    reader: &mut (impl AsyncBufRead + Unpin),
    expected: &str,
    timeout: Duration,
) -> io::Result<()> {
    let line = read_line(reader, timeout).await?;
    if line == expected { Ok(()) } else { Err(io::Error::other(line)) }
}
