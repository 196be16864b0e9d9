//! The lines between a node and the monitor of a virtual machine. A connection begins with an order, which carries a descriptor.
//!
//! | order | descriptor | then |
//! |---|---|---|
//! | [`SEND`] | takes the memory | the monitor tells the guest's shape, waits for [`GO`], and tells [`LEFT`], [`PAUSED`] and [`DONE`]. When the connection ends, the guest goes on |
//! | [`RECEIVE`] | brings the memory | [`READY`], then [`DONE`]. When the connection ends before [`RUN`], the monitor does, too |
//! | [`RUN`] and a move's id | has the volumes | [`DONE`]: the guest runs |
//!
//! Any other answer says why it has failed. A guest may have taken its monitor over, so nodes believe it nothing but that.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

/// Send the guest's memory.
pub const SEND: &str = "send";
/// Receive it.
pub const RECEIVE: &str = "receive";
/// Let the guest run that was received.
pub const RUN: &str = "run";
/// The destination is ready.
pub const GO: &str = "go";
/// QEMU waits for the memory.
pub const READY: &str = "ready";
/// So many bytes are still to be sent.
pub const REMAINING: &str = "left";
/// The guest stands, and its disks have all that it has written.
pub const PAUSED: &str = "paused";
/// The order is carried out.
pub const DONE: &str = "done";

const LINE_BYTES_MAX: u64 = 16 << 10;

/// The next line.
///
/// # Errors
/// When none comes in time.
pub async fn read_line(reader: &mut (impl AsyncBufRead + Unpin), timeout: Duration) -> io::Result<String> {
    let mut line = String::new();
    tokio::time::timeout(timeout, reader.take(LINE_BYTES_MAX).read_line(&mut line)).await??;
    let line = line.strip_suffix('\n').ok_or_else(|| io::Error::other("QEMU has ended"))?;
    Ok(line.replace(char::is_control, " "))
}

/// Waits for this line.
///
/// # Errors
/// With any other one.
pub async fn expect(reader: &mut (impl AsyncBufRead + Unpin), expected: &str, timeout: Duration) -> io::Result<()> {
    let line = read_line(reader, timeout).await?;
    if line == expected { Ok(()) } else { Err(io::Error::other(line)) }
}
