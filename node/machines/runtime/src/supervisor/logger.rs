//! The log writer: a child of the supervisor that writes the machine's output to two rotating files and forwards it to
//! consoles.
//!
//! It is a separate process, so that a full, slow or stuck disk blocks only the machine's output. Above a rate limit,
//! the machine's writes block. Lines that cannot be written are dropped, since the machine matters more than its log. A
//! slow console loses output and gets a notice.
//!
//! The line format is `<unix ms> <o|e> <text>`. An uppercase letter marks an overlong line that continues in the next
//! line of the same stream.
//!
//! The writer outlives its supervisor, so it also kills the machine if the supervisor is killed; see [`run`].
#![expect(clippy::disallowed_methods, reason = "the supervisor writes the machine's own directory")]

use std::fs::{File, OpenOptions};
use std::io::{self, IsTerminal, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::clock::unix_ms;
use crate::fd_passing;
use crate::limits::{CONSOLES_MAX, LOG_FILE_BYTES_MAX, LOG_LINE_BYTES_MAX, OUTPUT_BUFFER_BYTES};
use crate::record::{LOG, LOG_DISCARDED, LOG_OLD};

/// From the supervisor: the machine shut down cleanly.
pub(crate) const SHUTDOWN: u8 = b'F';
/// From the supervisor: all processes of a run have exited. The writer sends the same byte back once their output is in
/// the log.
pub(crate) const DRAIN: u8 = b'S';
/// From the supervisor: a new console, with its socket attached.
pub(crate) const ADD_CONSOLE: u8 = b'C';

/// Records the end of the file that rotation is about to overwrite, so that readers can detect lines they missed.
fn record_discarded() -> io::Result<()> {
    let (old, mut head) = (File::open(LOG_OLD)?, [0; 20]);
    std::os::unix::fs::FileExt::read_exact_at(&old, &mut head, 0)?;
    let first_ms: String = head.into_iter().map(char::from).take_while(char::is_ascii_digit).collect();
    // Overwritten in place at a fixed width, so that a reader never finds the file empty.
    let mut record = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(LOG_DISCARDED)?;
    record.write_all(format!("{first_ms:0>20} {:020}", old.metadata()?.len()).as_bytes())
}

/// The rotating log files.
struct LogFiles {
    current: Option<File>,
    bytes: u64,
    buffer: Vec<u8>,
}

impl LogFiles {
    fn open() -> Self {
        let current = OpenOptions::new().append(true).create(true).mode(0o600).open(LOG).ok();
        let bytes = current.as_ref().and_then(|file| file.metadata().ok()).map_or(0, |meta| meta.len());
        LogFiles { current, bytes, buffer: Vec::new() }
    }

    fn push_line(&mut self, at_ms: u64, source: char, text: &[u8]) {
        let _ = write!(self.buffer, "{at_ms} {source} ");
        self.buffer.extend_from_slice(text);
        self.buffer.push(b'\n');
    }

    fn flush(&mut self) {
        if self.bytes + self.buffer.len() as u64 > LOG_FILE_BYTES_MAX {
            let _ = record_discarded();
            let _ = std::fs::rename(LOG, LOG_OLD);
            *self = LogFiles { buffer: std::mem::take(&mut self.buffer), ..LogFiles::open() };
        }
        if let Some(file) = &mut self.current
            && file.write_all(&self.buffer).is_ok()
        {
            self.bytes += self.buffer.len() as u64;
        }
        self.buffer.clear();
    }
}

/// The last UTF-8 character boundary at or before `max_len`. `text` must be longer than that.
fn split_point(text: &[u8], max_len: usize) -> usize {
    let is_continuation = |at: &usize| text[*at] & 0xc0 == 0x80;
    (max_len.saturating_sub(3)..=max_len).rev().find(|at| !is_continuation(at)).unwrap_or(max_len)
}

/// Splits one output stream into lines.
struct LineSplitter {
    tag: char,
    /// Terminals add a carriage return to each line.
    is_terminal: bool,
    partial: Vec<u8>,
}

impl LineSplitter {
    fn push(&mut self, bytes: &[u8], at_ms: u64, files: &mut LogFiles) {
        for chunk in bytes.split_inclusive(|byte| *byte == b'\n') {
            let (text, is_complete) = chunk.strip_suffix(b"\n").map_or((chunk, false), |text| (text, true));
            self.partial.extend_from_slice(text);
            while self.partial.len() > LOG_LINE_BYTES_MAX {
                let rest = self.partial.split_off(split_point(&self.partial, LOG_LINE_BYTES_MAX));
                files.push_line(at_ms, self.tag.to_ascii_uppercase(), &self.partial);
                self.partial = rest;
            }
            if is_complete {
                if self.is_terminal && self.partial.last() == Some(&b'\r') {
                    self.partial.pop();
                }
                files.push_line(at_ms, self.tag, &self.partial);
                self.partial.clear();
            }
        }
    }

    /// Writes an unterminated last line.
    fn finish(&mut self, at_ms: u64, files: &mut LogFiles) {
        if !self.partial.is_empty() {
            files.push_line(at_ms, self.tag, &self.partial);
            self.partial.clear();
        }
    }
}

/// A client that sees the machine's output.
struct Console {
    socket: OwnedFd,
    dropped_bytes: u64,
}

impl Console {
    /// Sends output to the client. False when the client is gone.
    fn send(&mut self, tag: char, bytes: &[u8]) -> bool {
        if self.dropped_bytes > 0 {
            let notice = format!("o\r\n[{} bytes dropped: console too slow]\r\n", self.dropped_bytes);
            if fd_passing::send(&self.socket, notice.as_bytes(), None).is_ok() {
                self.dropped_bytes = 0;
            }
        }
        match fd_passing::send(&self.socket, &[&[tag as u8][..], bytes].concat(), None) {
            Ok(_) => true,
            Err(Errno::EAGAIN | Errno::ENOBUFS | Errno::EINTR) => {
                self.dropped_bytes += bytes.len() as u64;
                true
            }
            Err(_) => false,
        }
    }

    fn is_connected(&self) -> bool {
        // poll reports hangups even if no events are requested.
        poll(&mut [PollFd::new(self.socket.as_fd(), PollFlags::empty())], PollTimeout::ZERO) == Ok(0)
    }
}

/// One output stream of the machine.
struct Source {
    fd: Option<OwnedFd>,
    lines: LineSplitter,
}

impl Source {
    fn new(fd: OwnedFd, tag: char) -> Self {
        let lines = LineSplitter { tag, is_terminal: fd.is_terminal(), partial: Vec::new() };
        Source { fd: Some(fd), lines }
    }

    /// Reads once. Returns whether any data arrived.
    fn read(&mut self, files: &mut LogFiles, consoles: &mut Vec<Console>) -> bool {
        let Some(fd) = &self.fd else { return false };
        let mut chunk = [0; OUTPUT_BUFFER_BYTES];
        let count = match nix::unistd::read(fd, &mut chunk) {
            Err(Errno::EAGAIN | Errno::EINTR) => return false,
            // Reading a terminal fails once no process has it open.
            Ok(0) | Err(_) => {
                self.fd = None;
                self.lines.finish(unix_ms(), files);
                return false;
            }
            Ok(count) => count,
        };
        consoles.retain_mut(|console| console.send(self.lines.tag, &chunk[..count]));
        self.lines.push(&chunk[..count], unix_ms(), files);
        true
    }
}

struct Writer {
    files: LogFiles,
    sources: [Source; 2],
    consoles: Vec<Console>,
}

impl Writer {
    /// Writes the remaining output of a finished run.
    fn drain(&mut self) {
        for source in &mut self.sources {
            while source.read(&mut self.files, &mut self.consoles) {
                self.files.flush();
            }
            source.lines.finish(unix_ms(), &mut self.files);
        }
        self.files.flush();
    }

    fn add_console(&mut self, socket: OwnedFd) {
        self.consoles.retain(Console::is_connected);
        if self.consoles.len() < CONSOLES_MAX {
            self.consoles.push(Console { socket, dropped_bytes: 0 });
        }
    }

    /// Handles one message from the supervisor. Returns false after [`SHUTDOWN`].
    fn handle_message(&mut self, supervisor: &OwnedFd) -> io::Result<bool> {
        let (message, fd) = match fd_passing::receive(supervisor, 1) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(true),
            received => received?,
        };
        match (message.first(), fd) {
            (Some(&DRAIN), _) => {
                self.drain();
                let _ = fd_passing::send(supervisor, &[DRAIN], None);
                Ok(true)
            }
            (Some(&ADD_CONSOLE), Some(console)) => {
                self.add_console(console);
                Ok(true)
            }
            (Some(&SHUTDOWN), _) => Ok(false),
            (Some(_), _) => Ok(true),
            (None, _) => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

/// Writes until both outputs close, that is, until the supervisor and the machine have exited.
///
/// If the `supervisor` socket closes without [`SHUTDOWN`], the supervisor was killed and `kill_machine` is called. The
/// parent-death signal alone does not kill a frozen machine.
pub(crate) fn run(
    [stdout, stderr, supervisor]: [OwnedFd; 3],
    bytes_per_second: u64,
    kill_machine: impl FnOnce(),
) -> io::Result<()> {
    let sources = [Source::new(stdout, 'o'), Source::new(stderr, 'e')];
    let mut writer = Writer { files: LogFiles::open(), sources, consoles: vec![] };
    let mut supervised = Some((supervisor, kill_machine));
    let mut second = 0;
    let mut bytes_logged = 0;
    loop {
        let open: Vec<usize> = (0..2).filter(|at| writer.sources[*at].fd.is_some()).collect();
        if open.is_empty() {
            return Ok(());
        }
        let now_ms = unix_ms();
        if now_ms / 1000 != second {
            second = now_ms / 1000;
            bytes_logged = 0;
        }
        if bytes_logged >= bytes_per_second {
            // Rate limit reached: sleep until the next second.
            let rest = Duration::from_millis(1000 - now_ms % 1000);
            poll(&mut [], PollTimeout::try_from(rest).unwrap_or(PollTimeout::MAX))?;
            continue;
        }
        let mut ready: Vec<bool> = {
            let ends = open.iter().filter_map(|at| writer.sources[*at].fd.as_ref());
            let all = ends.chain(supervised.as_ref().map(|(supervisor, _)| supervisor));
            let mut fds: Vec<PollFd> = all.map(|end| PollFd::new(end.as_fd(), PollFlags::POLLIN)).collect();
            match poll(&mut fds, PollTimeout::NONE) {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(errno) => return Err(errno.into()),
            }
            fds.iter().map(|fd| fd.any().unwrap_or(false)).collect()
        };
        // Handle supervisor messages first: output read after a run was reported finished may belong to the next run.
        if supervised.is_some() && ready.pop() == Some(true) {
            let Some((supervisor, kill_machine)) = supervised.take() else { continue };
            match writer.handle_message(&supervisor) {
                Ok(true) => supervised = Some((supervisor, kill_machine)),
                Ok(false) => {}
                Err(_) => kill_machine(),
            }
        }
        for (at, ready) in open.into_iter().zip(ready) {
            if ready {
                writer.sources[at].read(&mut writer.files, &mut writer.consoles);
            }
        }
        // Count bytes as written to the log, including the 17 bytes of framing per line.
        bytes_logged += writer.files.buffer.len() as u64;
        writer.files.flush();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the log that `parts` produce at a fixed timestamp.
    fn log_of(is_terminal: bool, parts: &[&[u8]]) -> String {
        let mut files = LogFiles { current: None, bytes: 0, buffer: vec![] };
        let mut lines = LineSplitter { tag: 'o', is_terminal, partial: vec![] };
        parts.iter().for_each(|part| lines.push(part, 7, &mut files));
        lines.finish(7, &mut files);
        String::from_utf8(files.buffer).unwrap()
    }

    #[test]
    fn overlong_lines_are_split_and_marked() {
        let json = "x".repeat(20_000);
        assert_eq!(log_of(false, &[json.as_bytes(), b"\nnext\n"]), format!("7 o {json}\n7 o next\n"));
        let longest = "x".repeat(LOG_LINE_BYTES_MAX);
        assert_eq!(log_of(false, &[longest.as_bytes(), b"\n"]), format!("7 o {longest}\n"));
        assert_eq!(log_of(false, &[longest.as_bytes(), b"yz\n"]), format!("7 O {longest}\n7 o yz\n"));
    }

    #[test]
    fn lines_are_split_at_character_boundaries() {
        for shift in 0..4 {
            let text = "a".repeat(shift) + &"\u{1f980}".repeat(LOG_LINE_BYTES_MAX / 3);
            let log = log_of(false, &[text.as_bytes()]);
            let parts: Vec<&str> = log.lines().map(|line| &line[4..]).collect();
            assert_eq!(parts.concat(), text);
            assert!(parts.len() == 2 && parts[0].len() > LOG_LINE_BYTES_MAX - 4, "{} parts", parts.len());
        }
        assert_eq!(split_point(&[0x80; 9], 5), 5, "invalid UTF-8 can be split at any byte");
    }

    #[test]
    fn partial_lines_are_logged_and_terminal_cr_is_stripped() {
        assert_eq!(log_of(false, &[b"a\r\nlast wor", b"ds"]), "7 o a\r\n7 o last words\n");
        assert_eq!(log_of(true, &[b"a\r\n$ "]), "7 o a\n7 o $ \n");
    }
}
