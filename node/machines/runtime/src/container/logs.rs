//! Reads a machine's captured output: its two log files, then new lines.
//!
//! After a move, the older file may be the log imported from the previous node. It starts with a marker line, and is
//! rotated out like any other.
#![expect(clippy::disallowed_methods, reason = "reads logs that the supervisor writes to the machine directory")]

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use tokio::sync::{mpsc, watch};

use super::entry::LastStatus;
use crate::limits::{
    LOG_CHUNKS_QUEUED_MAX, LOG_FILE_BYTES_MAX, LOG_LINES_QUEUED_MAX, LOG_POLL_INTERVAL, LOG_READ_BYTES,
};
use crate::log::{Line, LogChunk, Position, Selection};
use crate::record::{LOG, LOG_DISCARDED, LOG_OLD};
use crate::{LogLine, LogQuery, LogSource};

/// First line of a file that came from another node. It is not part of the machine's output.
const IMPORT_MARKER: &str = "0 m ";
/// Temporary name of a log that is being imported.
const LOG_IMPORTING: &str = "log.coming";

/// Reads `<unix ms> <o|e|O|E> <text>`.
fn parse_line(line: &[u8]) -> Option<Line> {
    let line = String::from_utf8_lossy(line);
    let (at, rest) = line.split_once(' ')?;
    let (source, text) = rest.split_once(' ')?;
    let (stderr, continues) = match source {
        "o" => (false, false),
        "e" => (true, false),
        "O" => (false, true),
        "E" => (true, true),
        _ => return None,
    };
    Some(Line { at_ms: at.parse().ok()?, stderr, continues, text: text.to_owned() })
}

fn format_line(line: &Line) -> String {
    let mark = match (line.stderr, line.continues) {
        (false, false) => 'o',
        (true, false) => 'e',
        (false, true) => 'O',
        (true, true) => 'E',
    };
    format!("{} {mark} {}\n", line.at_ms, line.text)
}

/// The time with which a line begins; 0 if it has none.
fn timestamp(line: &[u8]) -> u64 {
    let digits = line.iter().take_while(|byte| byte.is_ascii_digit());
    digits.fold(0, |number: u64, digit| number.saturating_mul(10).saturating_add(u64::from(digit - b'0')))
}

/// Reads one log file, including lines appended later.
#[derive(Debug, Default)]
struct Tail {
    file: Option<File>,
    /// The timestamp of the file's first line, which identifies the file in a [`Position`].
    file_id: u64,
    is_imported: bool,
    /// Offset at which the next line begins.
    offset: u64,
    /// Reading started mid-line; that line is skipped.
    is_mid_line: bool,
    buffer: Vec<u8>,
}

impl Tail {
    fn open(path: &Path) -> io::Result<Self> {
        let Some(mut file) = fabric::if_found(File::open(path))? else { return Ok(Tail::default()) };
        let mut head = vec![];
        (&mut file).take(32).read_to_end(&mut head)?;
        file.seek(SeekFrom::Start(0))?;
        let (file_id, is_imported) = (timestamp(&head), head.starts_with(IMPORT_MARKER.as_bytes()));
        Ok(Tail { file: Some(file), file_id, is_imported, ..Tail::default() })
    }

    fn inode(&self) -> Option<u64> {
        Some(self.file.as_ref()?.metadata().ok()?.ino())
    }

    fn length(&self) -> u64 {
        self.file.as_ref().and_then(|file| file.metadata().ok()).map_or(0, |meta| meta.len())
    }

    fn seek(&mut self, offset: u64) -> io::Result<()> {
        self.offset = offset;
        self.buffer.clear();
        self.file.as_mut().map_or(Ok(()), |file| file.seek(SeekFrom::Start(offset)).map(drop))
    }

    /// Skips `bytes` bytes from the start of the file, then continues to the next line boundary.
    fn skip(&mut self, bytes: u64) -> io::Result<()> {
        if bytes > 0 {
            self.is_mid_line = true;
            self.seek(bytes - 1)?;
        }
        Ok(())
    }

    /// Reads up to `LOG_READ_BYTES` and returns the complete lines. `None` at the end of the file.
    fn read_lines(&mut self) -> io::Result<Option<Vec<Line>>> {
        let Some(file) = &mut self.file else { return Ok(None) };
        if file.take(LOG_READ_BYTES).read_to_end(&mut self.buffer)? == 0 {
            return Ok(None);
        }
        let end = self.buffer.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        if self.offset == 0 {
            self.file_id = timestamp(&self.buffer);
        }
        let complete: Vec<u8> = self.buffer.drain(..end).collect();
        self.offset += end as u64;
        let skipped = usize::from(end > 0 && std::mem::take(&mut self.is_mid_line));
        Ok(Some(complete.split(|byte| *byte == b'\n').skip(skipped).filter_map(parse_line).collect()))
    }

    /// Counts the remaining lines that match `selection`, without changing the read position.
    fn count_selected(&mut self, selection: &Selection) -> io::Result<usize> {
        let (at, is_mid_line) = (self.offset, self.is_mid_line);
        let mut lines = 0;
        while let Some(batch) = self.read_lines()? {
            lines += batch.iter().filter(|line| !line.continues && selection.contains(line.at_ms)).count();
        }
        self.is_mid_line = is_mid_line;
        self.seek(at)?;
        Ok(lines)
    }
}

/// The position up to which log rotation has discarded output.
pub(crate) fn discarded_to(dir: &Path) -> Option<Position> {
    let text = fs::read_to_string(dir.join(LOG_DISCARDED)).ok()?;
    let (file, offset) = text.split_once(' ')?;
    Some(Position { file: file.parse().ok()?, offset: offset.parse().ok()? })
}

/// Opens both files at the selection's start position.
fn open(dir: &Path, selection: &Selection) -> io::Result<[Tail; 2]> {
    // Open the current file first. A rotation between the two opens then yields the same file twice, which is detected
    // below.
    let mut current = Tail::open(&dir.join(LOG))?;
    let mut old = Tail::open(&dir.join(LOG_OLD))?;
    if old.inode() == current.inode() || (selection.local_only && old.is_imported) {
        old = Tail::default();
    }
    if let Some(position) = selection.after {
        if old.file_id == position.file {
            old.seek(position.offset)?;
        } else if current.file_id == position.file {
            old = Tail::default();
            current.seek(position.offset)?;
        }
        // Otherwise that position's file was rotated out, and all remaining lines are newer.
    }
    if let Some(bytes) = selection.last_bytes {
        let excess = (old.length() + current.length()).saturating_sub(bytes);
        if excess >= old.length() {
            current.skip(excess - old.length())?;
            old = Tail::default();
        } else {
            old.skip(excess)?;
        }
    }
    Ok([old, current])
}

/// Streams a machine's log from a task that exits when the receiver is dropped. The buffer is small, since readers may
/// be slow and numerous. In follow mode, the stream ends when the machine is down or, without `status`, when its
/// directory is removed.
pub(crate) fn read(
    dir: PathBuf,
    selection: Selection,
    status: Option<watch::Receiver<LastStatus>>,
) -> io::Result<mpsc::Receiver<LogChunk>> {
    let [mut old, mut current] = open(&dir, &selection)?;
    let skipped = match selection.tail {
        None => 0,
        Some(tail) => {
            (old.count_selected(&selection)? + current.count_selected(&selection)?).saturating_sub(tail as usize)
        }
    };
    let (sender, receiver) = mpsc::channel(LOG_CHUNKS_QUEUED_MAX);
    tokio::spawn(async move {
        let mut to =
            LogSender { channel: sender, selection, lines_to_skip: skipped, end: Position { file: 0, offset: 0 } };
        let _ = stream_log(&dir, status, old, current, &mut to).await;
    });
    Ok(receiver)
}

/// Like [`read`], but line by line. In follow mode, the stream ends when the machine's directory is removed.
pub(crate) fn lines(dir: PathBuf, query: LogQuery) -> io::Result<mpsc::Receiver<LogLine>> {
    let tail = query.tail.map(|tail| u32::try_from(tail).unwrap_or(u32::MAX));
    let mut parts = read(dir, Selection { tail, follow: query.follow, ..Selection::default() }, None)?;
    let (sender, receiver) = mpsc::channel(LOG_LINES_QUEUED_MAX);
    tokio::spawn(async move {
        loop {
            let part = tokio::select! {
                biased;
                () = sender.closed() => return,
                part = parts.recv() => part,
            };
            let Some(part) = part else { return };
            for Line { at_ms, stderr, text, .. } in part.lines {
                let source = if stderr { LogSource::Stderr } else { LogSource::Stdout };
                if sender.send(LogLine { at_ms, source, text }).await.is_err() {
                    return;
                }
            }
        }
    });
    Ok(receiver)
}

/// The receiver was dropped, so streaming stops.
struct ReaderGone;

/// Sends the selected lines to a reader, after skipping the first `lines_to_skip` of them.
struct LogSender {
    channel: mpsc::Sender<LogChunk>,
    selection: Selection,
    lines_to_skip: usize,
    /// The position up to which the log has been read.
    end: Position,
}

impl LogSender {
    /// Sends all lines up to the current end of the file.
    async fn send_all(&mut self, file: &mut Tail) -> Result<(), ReaderGone> {
        // A file has a maximum size, so this ends however much the machine writes meanwhile.
        while let Some(mut lines) = file.read_lines().unwrap_or_default() {
            lines.retain(|line| self.should_send(line));
            self.end = Position { file: file.file_id, offset: file.offset };
            if !lines.is_empty() {
                self.send(lines).await?;
            }
        }
        Ok(())
    }

    async fn send(&self, lines: Vec<Line>) -> Result<(), ReaderGone> {
        self.channel.send(LogChunk { lines, end: self.end }).await.map_err(|_| ReaderGone)
    }

    fn should_send(&mut self, line: &Line) -> bool {
        if !self.selection.contains(line.at_ms) {
            return false;
        }
        let is_skipped = self.lines_to_skip > 0;
        if is_skipped && !line.continues {
            self.lines_to_skip -= 1;
        }
        !is_skipped
    }

    /// Whether no more selected lines can arrive.
    fn is_done(&self, dir: &Path, status: Option<&watch::Receiver<LastStatus>>) -> bool {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
        !self.selection.follow
            || self.selection.until_ms.is_some_and(|until| now >= until)
            || status.is_some_and(|status| !status.borrow().up)
            || !dir.exists()
    }
}

async fn stream_log(
    dir: &Path,
    mut status: Option<watch::Receiver<LastStatus>>,
    mut old: Tail,
    mut current: Tail,
    sender: &mut LogSender,
) -> Result<(), ReaderGone> {
    sender.send_all(&mut old).await?;
    drop(old);
    if sender.selection.follow {
        // Send an empty chunk too, so that a reader that has received no lines still gets a position to resume from.
        sender.send_all(&mut current).await?;
        sender.send(vec![]).await?;
    }
    let mut was_done = false;
    loop {
        // Checked before the file is read, so that all output from before the check is found.
        // If the supervisor was killed, its log writer may not have written the last lines yet. So the file is read
        // once more.
        let has_exited = status.as_ref().map(watch::Receiver::borrow).is_some_and(|it| !it.up && !it.was_killed);
        let is_done = sender.is_done(dir, status.as_ref());
        sender.send_all(&mut current).await?;
        if is_done && (was_done || has_exited || !sender.selection.follow) {
            return Ok(());
        }
        was_done = is_done;
        let stopped = async { status.as_mut()?.wait_for(|status| !status.up).await.ok().map(drop) };
        tokio::select! {
            biased;
            () = sender.channel.closed() => return Err(ReaderGone),
            Some(()) = stopped, if !is_done => {}
            () = tokio::time::sleep(LOG_POLL_INTERVAL) => {}
        }
        let inode = fs::metadata(dir.join(LOG)).ok().map(|meta| meta.ino());
        if inode.is_some()
            && inode != current.inode()
            && let Ok(reopened) = Tail::open(&dir.join(LOG))
        {
            // Send the lines written before the rotation first.
            sender.send_all(&mut current).await?;
            current = reopened;
        }
    }
}

/// Stores a machine's log from its previous node as the rotated log file. An existing rotated file has newer lines and
/// is not replaced.
pub(crate) async fn import(dir: &Path, from: &str, mut parts: mpsc::Receiver<LogChunk>) -> io::Result<()> {
    let temporary = dir.join(LOG_IMPORTING);
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    file.write_all(format!("{IMPORT_MARKER}{from}\n").as_bytes())?;
    let mut bytes = 0;
    while let Some(part) = parts.recv().await {
        let text: String = part.lines.iter().map(format_line).collect();
        bytes += text.len() as u64;
        if bytes > 2 * LOG_FILE_BYTES_MAX {
            break;
        }
        file.write_all(text.as_bytes())?;
    }
    let linked = if bytes > 0 { fs::hard_link(&temporary, dir.join(LOG_OLD)) } else { Ok(()) };
    fs::remove_file(&temporary)?;
    match linked {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fabric::model::MachineState;

    use crate::protocol::StatusLine;

    fn all() -> Selection {
        Selection::default()
    }

    /// Collects the text of all lines, and the end position of the last chunk.
    async fn collect_texts(mut parts: mpsc::Receiver<LogChunk>) -> (Vec<String>, Option<Position>) {
        let (mut texts, mut end) = (vec![], None);
        while let Some(part) = parts.recv().await {
            texts.extend(part.lines.into_iter().map(|line| line.text));
            end = Some(part.end);
        }
        (texts, end)
    }

    #[test]
    fn lines_are_parsed_and_invalid_ones_skipped() {
        let line = parse_line(b"17 e two words").unwrap();
        assert_eq!((line.at_ms, line.stderr, line.continues, line.text.as_str()), (17, true, false, "two words"));
        assert_eq!(parse_line(b"17 o ").unwrap().text, "");
        assert_eq!(format_line(&parse_line(b"17 O part").unwrap()), "17 O part\n");
        for bad in [&b""[..], b"x o y", b"17 z y", b"17", b"0 m n1"] {
            assert_eq!(parse_line(bad), None);
        }
    }

    #[tokio::test]
    async fn long_log_is_streamed_completely() {
        let temporary = tempfile::tempdir().unwrap();
        let text = |numbers: std::ops::Range<usize>| -> String {
            numbers.map(|number| format!("1 o {number:0100}\n")).collect()
        };
        let count = 3 * LOG_READ_BYTES as usize / 100;
        fs::write(temporary.path().join(LOG_OLD), text(0..count)).unwrap();
        fs::write(temporary.path().join(LOG), text(count..2 * count)).unwrap();
        for tail in [None, Some(count + 7), Some(0), Some(usize::MAX)] {
            let mut receiver = lines(temporary.path().to_owned(), LogQuery { tail, follow: false }).unwrap();
            let mut next = (2 * count).saturating_sub(tail.unwrap_or(usize::MAX));
            while let Some(line) = receiver.recv().await {
                assert_eq!(line.text.parse(), Ok(next), "{tail:?}");
                next += 1;
            }
            assert_eq!(next, 2 * count, "{tail:?}");
        }
        let last = Selection { last_bytes: Some(1_000), ..all() };
        let (last, _) = collect_texts(read(temporary.path().to_owned(), last, None).unwrap()).await;
        assert_eq!((last.len(), last[8].parse()), (9, Ok(2 * count - 1)), "the line that is cut is left out");
    }

    #[tokio::test]
    async fn a_tail_is_followed_through_a_rotation() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().to_owned();
        fs::write(dir.join(LOG_OLD), "1 o a\n2 o b\n").unwrap();
        fs::write(dir.join(LOG), "3 o c\n4 e d\n").unwrap();
        let mut receiver = lines(dir.clone(), LogQuery { tail: Some(3), follow: true }).unwrap();
        let mut texts = vec![];
        for _ in 0..3 {
            texts.push(receiver.recv().await.unwrap().text);
        }
        fs::rename(dir.join(LOG), dir.join(LOG_OLD)).unwrap();
        fs::write(dir.join(LOG), "5 o e\n").unwrap();
        texts.push(receiver.recv().await.unwrap().text);
        assert_eq!(texts, ["b", "c", "d", "e"]);
        temporary.close().unwrap();
        assert_eq!(receiver.recv().await, None);
    }

    #[tokio::test]
    async fn lines_are_selected_by_time_and_position() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path();
        fs::write(dir.join(LOG_OLD), "10 o a\n20 O b\n20 o c\n").unwrap();
        fs::write(dir.join(LOG), "30 o d\n40 o e\n").unwrap();
        let read = async |selection| collect_texts(read(dir.to_owned(), selection, None).unwrap()).await;
        assert_eq!(read(Selection { since_ms: Some(20), until_ms: Some(40), ..all() }).await.0, ["b", "c", "d"]);
        assert_eq!(read(Selection { until_ms: Some(30), tail: Some(1), ..all() }).await.0, ["b", "c"], "one long line");
        let (_, end) = read(all()).await;
        assert_eq!(end, Some(Position { file: 30, offset: 14 }));
        fs::rename(dir.join(LOG), dir.join(LOG_OLD)).unwrap();
        fs::write(dir.join(LOG), "50 o f\n").unwrap();
        assert_eq!(read(Selection { after: end, ..all() }).await.0, ["f"]);
        let gone = Some(Position { file: 10, offset: 7 });
        assert_eq!(read(Selection { after: gone, ..all() }).await.0, ["d", "e", "f"], "all that is left");
    }

    #[tokio::test]
    async fn following_stops_when_the_machine_exits() {
        let temporary = tempfile::tempdir().unwrap();
        let line = StatusLine::down(MachineState::Running, None);
        let machine = watch::Sender::new(LastStatus { line, up: true, was_killed: false });
        fs::write(temporary.path().join(LOG), "1 o a\n").unwrap();
        let follow = Selection { follow: true, ..all() };
        let mut parts = read(temporary.path().to_owned(), follow, Some(machine.subscribe())).unwrap();
        assert_eq!(parts.recv().await.unwrap().lines[0].text, "a");
        assert_eq!(parts.recv().await.unwrap(), LogChunk { lines: vec![], end: Position { file: 1, offset: 6 } });
        machine.send_modify(|status| status.up = false);
        // The log writer may still be writing.
        let mut log = OpenOptions::new().append(true).open(temporary.path().join(LOG)).unwrap();
        log.write_all(b"2 o last words\n").unwrap();
        assert_eq!(collect_texts(parts).await.0, ["last words"]);
    }

    #[tokio::test]
    async fn imported_log_is_included_unless_filtered_out() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(from.path().join(LOG), "10 o there\n20 E long\n20 e er\n").unwrap();
        fs::write(to.path().join(LOG), "30 o here\n").unwrap();
        for _ in 0..2 {
            let parts = read(from.path().to_owned(), all(), None).unwrap();
            import(to.path(), "n1", parts).await.unwrap();
            let read = async |selection| collect_texts(read(to.path().to_owned(), selection, None).unwrap()).await.0;
            assert_eq!(read(all()).await, ["there", "long", "er", "here"]);
            assert_eq!(read(Selection { local_only: true, ..all() }).await, ["here"]);
        }
        assert!(!to.path().join(LOG_IMPORTING).exists());
    }
}
