//! The log writer: a child of the supervisor that reads the machine's output, writes stamped lines to two files, and
//! passes the output on to consoles.
//!
//! It is a process of its own so that a full, slow or stuck disk holds up the machine's output and nothing else. It takes a
//! bounded number of bytes per second; beyond that, the machine's own writes wait. Lines that cannot be written are dropped,
//! since the machine matters more than its log. A console that is too slow misses a part, and gets a notice of that.
//!
//! A line is `<unix ms> <o|e> <text>`. The letter is a capital if the line was too long, and continues in the next one
//! of that letter.
//!
//! It outlives its supervisor, so it also ends the machine of a supervisor that was killed: see [`run`].
#![expect(clippy::disallowed_methods, reason = "the supervisor writes the machine's own directory")]

use std::fs::{File, OpenOptions};
use std::io::{self, IsTerminal, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::clock::unix_ms;
use crate::limits::{CONSOLES_MAX, LOG_FILE_BYTES_MAX, LOG_LINE_BYTES_MAX, OUTPUT_BYTES};
use crate::passing;
use crate::record::{LOG, LOG_OLD};

/// From the supervisor: the machine has ended as it should.
pub const FAREWELL: u8 = b'F';
/// From the supervisor: a run is over, and none of its processes is left. Answered by the same once all its output is written.
pub const SETTLE: u8 = b'S';
/// From the supervisor: a new console, whose socket comes along.
pub const SHOW: u8 = b'C';

/// The two files.
struct Files {
    current: Option<File>,
    bytes: u64,
    out: Vec<u8>,
}

impl Files {
    fn open() -> Self {
        let current = OpenOptions::new().append(true).create(true).mode(0o600).open(LOG).ok();
        let bytes = current.as_ref().and_then(|file| file.metadata().ok()).map_or(0, |meta| meta.len());
        Files { current, bytes, out: Vec::new() }
    }

    fn line(&mut self, at_ms: u64, source: char, text: &[u8]) {
        let _ = write!(self.out, "{at_ms} {source} ");
        self.out.extend_from_slice(text);
        self.out.push(b'\n');
    }

    fn flush(&mut self) {
        if self.bytes + self.out.len() as u64 > LOG_FILE_BYTES_MAX {
            let _ = std::fs::rename(LOG, LOG_OLD);
            *self = Files { out: std::mem::take(&mut self.out), ..Files::open() };
        }
        if let Some(file) = &mut self.current
            && file.write_all(&self.out).is_ok()
        {
            self.bytes += self.out.len() as u64;
        }
        self.out.clear();
    }
}

/// Offset at which a text of more than `most` bytes is cut: `most`, or the beginning of the character that it would split.
fn cut(text: &[u8], most: usize) -> usize {
    let continues = |at: &usize| text[*at] & 0xc0 == 0x80;
    (most.saturating_sub(3)..=most).rev().find(|at| !continues(at)).unwrap_or(most)
}

/// The lines of one output.
struct Lines {
    mark: char,
    /// A terminal has put a carriage return before the end of each line.
    of_terminal: bool,
    begun: Vec<u8>,
}

impl Lines {
    fn take(&mut self, bytes: &[u8], at_ms: u64, files: &mut Files) {
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            let (text, is_whole) = piece.strip_suffix(b"\n").map_or((piece, false), |text| (text, true));
            self.begun.extend_from_slice(text);
            while self.begun.len() > LOG_LINE_BYTES_MAX {
                let rest = self.begun.split_off(cut(&self.begun, LOG_LINE_BYTES_MAX));
                files.line(at_ms, self.mark.to_ascii_uppercase(), &self.begun);
                self.begun = rest;
            }
            if is_whole {
                if self.of_terminal && self.begun.last() == Some(&b'\r') {
                    self.begun.pop();
                }
                files.line(at_ms, self.mark, &self.begun);
                self.begun.clear();
            }
        }
    }

    /// Writes a line that was not ended, since no more of it can come.
    fn end(&mut self, at_ms: u64, files: &mut Files) {
        if !self.begun.is_empty() {
            files.line(at_ms, self.mark, &self.begun);
            self.begun.clear();
        }
    }
}

/// A client that sees the machine's output.
struct Console {
    socket: OwnedFd,
    /// Bytes that it has missed.
    missed: u64,
}

impl Console {
    /// Sends output to the client. False when the client is gone.
    fn show(&mut self, mark: char, bytes: &[u8]) -> bool {
        if self.missed > 0 {
            let notice = format!("o\r\n[{} bytes are missing here: this console was too slow]\r\n", self.missed);
            if passing::send(&self.socket, notice.as_bytes(), None).is_ok() {
                self.missed = 0;
            }
        }
        match passing::send(&self.socket, &[&[mark as u8][..], bytes].concat(), None) {
            Ok(_) => true,
            Err(Errno::EAGAIN | Errno::ENOBUFS | Errno::EINTR) => {
                self.missed += bytes.len() as u64;
                true
            }
            Err(_) => false,
        }
    }

    fn is_there(&self) -> bool {
        // Hang-ups are reported even if no event is asked for.
        poll(&mut [PollFd::new(self.socket.as_fd(), PollFlags::empty())], PollTimeout::ZERO) == Ok(0)
    }
}

/// One output of the machine, with the line that has begun in it.
struct Source {
    end: Option<OwnedFd>,
    lines: Lines,
}

impl Source {
    fn new(end: OwnedFd, mark: char) -> Self {
        let lines = Lines { mark, of_terminal: end.is_terminal(), begun: Vec::new() };
        Source { end: Some(end), lines }
    }

    /// Reads once. True if something has come.
    fn read(&mut self, files: &mut Files, consoles: &mut Vec<Console>) -> bool {
        let Some(end) = &self.end else { return false };
        let mut chunk = [0; OUTPUT_BYTES];
        let count = match nix::unistd::read(end, &mut chunk) {
            Err(Errno::EAGAIN | Errno::EINTR) => return false,
            // Reading a terminal fails if no program has it open any more.
            Ok(0) | Err(_) => {
                self.end = None;
                self.lines.end(unix_ms(), files);
                return false;
            }
            Ok(count) => count,
        };
        consoles.retain_mut(|console| console.show(self.lines.mark, &chunk[..count]));
        self.lines.take(&chunk[..count], unix_ms(), files);
        true
    }
}

/// Everything that the writer works with.
struct Writer {
    files: Files,
    sources: [Source; 2],
    consoles: Vec<Console>,
}

impl Writer {
    /// Writes all output of a run that is over.
    fn settle(&mut self) {
        for source in &mut self.sources {
            while source.read(&mut self.files, &mut self.consoles) {
                self.files.flush();
            }
            source.lines.end(unix_ms(), &mut self.files);
        }
        self.files.flush();
    }

    fn show(&mut self, socket: OwnedFd) {
        self.consoles.retain(Console::is_there);
        if self.consoles.len() < CONSOLES_MAX {
            self.consoles.push(Console { socket, missed: 0 });
        }
    }

    /// Carries out a message from the supervisor. False after its farewell.
    fn obey(&mut self, supervisor: &OwnedFd) -> io::Result<bool> {
        let (message, passed) = match passing::receive(supervisor, 1) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(true),
            received => received?,
        };
        match (message.first(), passed) {
            (Some(&SETTLE), _) => {
                self.settle();
                let _ = passing::send(supervisor, &[SETTLE], None);
                Ok(true)
            }
            (Some(&SHOW), Some(console)) => {
                self.show(console);
                Ok(true)
            }
            (Some(&FAREWELL), _) => Ok(false),
            (Some(_), _) => Ok(true),
            (None, _) => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

/// Writes until both outputs are closed, which is when supervisor and machine are gone.
///
/// `supervisor` is a socket of which the supervisor holds the other end. If that closes without a farewell, the
/// supervisor was killed, and `bury` is called: the parent-death signal alone does not end a frozen machine.
pub fn run([stdout, stderr, supervisor]: [OwnedFd; 3], bytes_per_second: u64, bury: impl FnOnce()) -> io::Result<()> {
    let sources = [Source::new(stdout, 'o'), Source::new(stderr, 'e')];
    let mut writer = Writer { files: Files::open(), sources, consoles: vec![] };
    let mut supervised = Some((supervisor, bury));
    let mut second = 0;
    let mut taken = 0;
    loop {
        let open: Vec<usize> = (0..2).filter(|at| writer.sources[*at].end.is_some()).collect();
        if open.is_empty() {
            return Ok(());
        }
        let now_ms = unix_ms();
        if now_ms / 1000 != second {
            second = now_ms / 1000;
            taken = 0;
        }
        if taken >= bytes_per_second {
            // Waits for the next second without looking at the outputs.
            let rest = Duration::from_millis(1000 - now_ms % 1000);
            poll(&mut [], PollTimeout::try_from(rest).unwrap_or(PollTimeout::MAX))?;
            continue;
        }
        let mut ready: Vec<bool> = {
            let ends = open.iter().filter_map(|at| writer.sources[*at].end.as_ref());
            let all = ends.chain(supervised.as_ref().map(|(supervisor, _)| supervisor));
            let mut fds: Vec<PollFd> = all.map(|end| PollFd::new(end.as_fd(), PollFlags::POLLIN)).collect();
            match poll(&mut fds, PollTimeout::NONE) {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(errno) => return Err(errno.into()),
            }
            fds.iter().map(|fd| fd.any().unwrap_or(false)).collect()
        };
        // Messages of the supervisor come first: output that is read after the end of a run was reported may be of the next one.
        if supervised.is_some() && ready.pop() == Some(true) {
            let Some((supervisor, bury)) = supervised.take() else { continue };
            match writer.obey(&supervisor) {
                Ok(true) => supervised = Some((supervisor, bury)),
                Ok(false) => {}
                Err(_) => bury(),
            }
        }
        for (at, ready) in open.into_iter().zip(ready) {
            if ready {
                writer.sources[at].read(&mut writer.files, &mut writer.consoles);
            }
        }
        // Bytes count as they are written to the log, where an empty line takes seventeen.
        taken += writer.files.out.len() as u64;
        writer.files.flush();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The log of one output, at one moment.
    fn written(of_terminal: bool, parts: &[&[u8]]) -> String {
        let mut files = Files { current: None, bytes: 0, out: vec![] };
        let mut lines = Lines { mark: 'o', of_terminal, begun: vec![] };
        parts.iter().for_each(|part| lines.take(part, 7, &mut files));
        lines.end(7, &mut files);
        String::from_utf8(files.out).unwrap()
    }

    #[test]
    fn a_long_line_stays_whole_up_to_its_bound_and_is_marked_where_it_goes_on() {
        let json = "x".repeat(20_000);
        assert_eq!(written(false, &[json.as_bytes(), b"\nnext\n"]), format!("7 o {json}\n7 o next\n"));
        let most = "x".repeat(LOG_LINE_BYTES_MAX);
        assert_eq!(written(false, &[most.as_bytes(), b"\n"]), format!("7 o {most}\n"));
        assert_eq!(written(false, &[most.as_bytes(), b"yz\n"]), format!("7 O {most}\n7 o yz\n"));
    }

    #[test]
    fn no_character_is_broken_at_a_cut() {
        for shift in 0..4 {
            let text = "a".repeat(shift) + &"\u{1f980}".repeat(LOG_LINE_BYTES_MAX / 3);
            let log = written(false, &[text.as_bytes()]);
            let parts: Vec<&str> = log.lines().map(|line| &line[4..]).collect();
            assert_eq!(parts.concat(), text);
            assert!(parts.len() == 2 && parts[0].len() > LOG_LINE_BYTES_MAX - 4, "{} parts", parts.len());
        }
        assert_eq!(cut(&[0x80; 9], 5), 5, "what is no text is cut anywhere");
    }

    #[test]
    fn what_was_not_ended_is_there_and_a_terminals_line_ends_are_plain() {
        assert_eq!(written(false, &[b"a\r\nlast wor", b"ds"]), "7 o a\r\n7 o last words\n");
        assert_eq!(written(true, &[b"a\r\n$ "]), "7 o a\n7 o $ \n");
    }
}
