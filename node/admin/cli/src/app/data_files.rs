//! The files and pipes that an import reads and an export writes, with progress.
#![expect(clippy::disallowed_methods, reason = "reads and writes the user's files, which no seam covers")]

use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::path::Path;

use fabric::human;
use serde_json::json;
use smartnode_api_types::types::ByteProgress;
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::time::Instant;

use crate::files::{AtomicFile, file_error};
use crate::flags::Global;
use crate::output;
use crate::progress::Progress;

/// Progress is updated after this many bytes.
const PROGRESS_STEP_BYTES: u64 = 1 << 20;

/// A reader or writer that shows its progress.
pub(super) struct Metered<T> {
    inner: T,
    progress: Progress,
    label: &'static str,
    started: Instant,
    done_bytes: u64,
    total_bytes: Option<u64>,
}

impl<T> Metered<T> {
    pub(super) fn new(global: &Global, label: &'static str, total_bytes: Option<u64>, inner: T) -> Self {
        let progress = Progress::new(global.quiet || !io::stderr().is_terminal());
        progress.update(label);
        Metered { inner, progress, label, started: Instant::now(), done_bytes: 0, total_bytes }
    }

    fn add(&mut self, bytes: usize) -> usize {
        let step = self.done_bytes / PROGRESS_STEP_BYTES;
        self.done_bytes += bytes as u64;
        if self.done_bytes / PROGRESS_STEP_BYTES > step {
            let amount = match self.total_bytes {
                Some(total) => ByteProgress::new(self.done_bytes, total, self.started.elapsed()).to_string(),
                None => human::bytes(self.done_bytes),
            };
            self.progress.update_measured(&format!("{}: {amount}", self.label));
        }
        bytes
    }
}

impl<T: Read> Read for Metered<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.inner.read(buffer).map(|bytes| self.add(bytes))
    }
}

impl<T: Write> Write for Metered<T> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.inner.write(buffer).map(|bytes| self.add(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Opens a file. Also returns its size, unless it is a pipe or device.
pub(super) fn open_file(path: &Path) -> Result<(File, Option<u64>)> {
    let failed = |error: io::Error| file_error("read", path, &error);
    let file = File::open(path).map_err(failed)?;
    let metadata = file.metadata().map_err(failed)?;
    if metadata.is_dir() {
        return Err(failed(io::ErrorKind::IsADirectory.into()));
    }
    Ok((file, metadata.is_file().then_some(metadata.len())))
}

/// Opens a file or standard input.
pub(super) fn open_input(global: &Global, path: Option<&Path>) -> Result<Metered<Box<dyn Read>>> {
    let (reader, size): (Box<dyn Read>, _) = match path.filter(|path| *path != Path::new("-")) {
        Some(path) => open_file(path).map(|(file, size)| (Box::new(file) as Box<dyn Read>, size))?,
        None if io::stdin().is_terminal() => {
            return Err(CliError::new(Exit::Usage, "no input given").hint("pass --file FILE, or use a pipe"));
        }
        None => (Box::new(io::stdin()), None),
    };
    Ok(Metered::new(global, "importing", size, reader))
}

/// Runs an export to a file or standard output, and reports its result. A file is replaced only by a complete export.
pub(super) async fn export(
    global: &Global,
    path: Option<&Path>,
    write: impl AsyncFnOnce(&mut dyn Write) -> Result<String>,
) -> Result<()> {
    if global.dry_run {
        return Err(CliError::new(Exit::Usage, "an export does not support --dry-run; nothing was done"));
    }
    let Some(path) = path.filter(|path| *path != Path::new("-")) else {
        output::mark_stdout_used();
        if !io::stdout().is_terminal() {
            write(&mut Metered::new(global, "exporting", None, io::stdout())).await?;
            return Ok(io::stdout().flush()?);
        }
        return write(&mut EscapedStdout(Vec::new())).await.map(drop);
    };
    // A rename would replace a link or device, instead of writing to it.
    let (guard, file) = match path.symlink_metadata().is_ok_and(|metadata| !metadata.is_file()) {
        true => (None, File::create(path).map_err(|error| file_error("write", path, &error))?),
        false => AtomicFile::create(path, 0o600).map(|(guard, file)| (Some(guard), file))?,
    };
    let summary = write(&mut Metered::new(global, "exporting", None, &file)).await?;
    guard.map_or(Ok(()), |guard| guard.commit(&file))?;
    report_done(global, &format!("{summary} to {}", path.display()))
}

/// Prints to a terminal, which must not receive the control characters in an app's data. Holds the bytes of an
/// incomplete character.
struct EscapedStdout(Vec<u8>);

impl Write for EscapedStdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.extend_from_slice(bytes);
        let incomplete = str::from_utf8(&self.0).err().filter(|error| error.error_len().is_none());
        let rest = self.0.split_off(incomplete.map_or(self.0.len(), |error| error.valid_up_to()));
        output::print(&String::from_utf8_lossy(&std::mem::replace(&mut self.0, rest))).map_err(io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Like `Session::report_done`, for commands that also run without a cluster.
pub(super) fn report_done(global: &Global, message: &str) -> Result<()> {
    if output::is_structured(global.output) {
        return output::print_details(global.output, &json!({ "done": !global.dry_run, "message": message }), "");
    }
    if !global.quiet {
        output::print_diagnostic(message);
    }
    Ok(())
}
