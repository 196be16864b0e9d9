//! The log file of a detached daemon. It is rotated when full, and only one old file is kept, which bounds disk usage.
//!
//! The process's stdout and stderr are redirected to the file, so it also captures panics and library output. The file
//! size is checked whenever the logger writes a line.
#![expect(clippy::disallowed_methods, reason = "writes the process's own log, which no seam covers")]

pub(crate) mod dedup;

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use smartnode_settings::config::{LOG_FILE, LOG_FILE_OLD};

/// Size at which the log file is rotated.
const LOG_BYTES_MAX: u64 = 16 << 20;

/// Opens the log for appending.
pub(crate) fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(0o600).open(path)
}

/// Writes to the log, and rotates it when it is full.
#[derive(Debug)]
pub(crate) struct LogFile {
    path: PathBuf,
    rotated_path: PathBuf,
    file: File,
    bytes_max: u64,
    /// Redirects the process's stdout and stderr to the file.
    redirect: fn(&File) -> io::Result<()>,
}

fn redirect_stdio(file: &File) -> io::Result<()> {
    nix::unistd::dup2_stdout(file)?;
    Ok(nix::unistd::dup2_stderr(file)?)
}

impl LogFile {
    /// Opens the log in `data_dir`, and redirects the process's stdout and stderr to it.
    pub(crate) fn for_process(data_dir: &Path) -> io::Result<Self> {
        Self::new(data_dir, LOG_BYTES_MAX, redirect_stdio)
    }

    fn new(data_dir: &Path, bytes_max: u64, redirect: fn(&File) -> io::Result<()>) -> io::Result<Self> {
        let path = data_dir.join(LOG_FILE);
        let file = open(&path)?;
        redirect(&file)?;
        Ok(LogFile { path, rotated_path: data_dir.join(LOG_FILE_OLD), file, bytes_max, redirect })
    }

    fn rotate(&mut self) -> io::Result<()> {
        std::fs::rename(&self.path, &self.rotated_path)?;
        self.file = open(&self.path)?;
        (self.redirect)(&self.file)
    }
}

impl Write for LogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // Query the file size instead of counting bytes, since stdout and stderr also write to the file. If rotation
        // fails, keep using the same file.
        if self.file.metadata().is_ok_and(|meta| meta.len() >= self.bytes_max) {
            let _ = self.rotate();
        }
        self.file.write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_keeps_at_most_two_files() {
        let temporary = tempfile::tempdir().unwrap();
        let read = |name: &str| std::fs::read_to_string(temporary.path().join(name)).unwrap();
        let mut log = LogFile::new(temporary.path(), 10, |_| Ok(())).unwrap();
        for line in 0..20 {
            log.write_all(format!("line {line:02}\n").as_bytes()).unwrap();
        }
        assert_eq!(
            (read(LOG_FILE_OLD).as_str(), read(LOG_FILE).as_str()),
            ("line 16\nline 17\n", "line 18\nline 19\n")
        );
        // The next daemon appends to the same log.
        let mut log = LogFile::new(temporary.path(), 10, |_| Ok(())).unwrap();
        log.write_all(b"line 20\n").unwrap();
        assert_eq!((read(LOG_FILE_OLD).as_str(), read(LOG_FILE).as_str()), ("line 18\nline 19\n", "line 20\n"));
        assert_eq!(std::fs::read_dir(temporary.path()).unwrap().count(), 2);
    }
}
