//! Writes to the standard streams of commands and of processes inside machines.

use std::io::{self, IsTerminal, Write};

use crate::error::Result;
use crate::escape;

/// Writes text without escaping it. Returns false once the reader has closed the pipe.
pub fn try_write(mut out: impl Write, text: impl AsRef<[u8]>) -> Result<bool> {
    match out.write_all(text.as_ref()).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Like [`try_write`], for a machine's output: control characters are escaped only on a terminal.
pub fn write_log(out: impl Write + IsTerminal, text: &str) -> Result<bool> {
    if out.is_terminal() { try_write(out, escape::coloured(text)) } else { try_write(out, text) }
}

/// Writes a line to stderr, with control characters escaped.
pub fn print_diagnostic(text: &str) {
    let _ = writeln!(anstream::stderr(), "{}", escape::plain(text));
}
