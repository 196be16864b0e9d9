//! The trace of a run: every packet's ciphertext and every event, hashed into one digest.
//!
//! Two runs of a seed must give the same digest. An optional sink also receives each record: [`LineSink`] for diffing two
//! runs, or `timeline` for human readers.

use std::fmt;
use std::io::{self, Write};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::clock::HostClock;
use crate::ids::HostId;
use crate::limits::VIOLATIONS_MAX;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketOutcome {
    /// Delivered at this world time, in microseconds.
    Arrives(u64),
    /// Duplicated, and delivered at both times.
    ArrivesTwice(u64, u64),
    /// Random packet loss.
    Lost,
    /// A partition separates sender and receiver.
    Cut,
    /// Too large for the link, or the receiver's buffer is full.
    Dropped,
}

/// One record of the trace.
#[derive(Debug, Clone, Copy)]
pub enum Record<'a> {
    Packet {
        from: HostId,
        to: HostId,
        /// Whether and when it arrives.
        outcome: PacketOutcome,
        /// The ciphertext.
        bytes: &'a [u8],
    },
    /// An event on a host. Host 0 is the simulator itself.
    Event(HostId, &'a str),
    /// A script step was executed or checked.
    Script {
        line: &'a str,
        /// Whether the action took effect, or the expectation held.
        passed: bool,
        /// The state of the cluster at that time.
        facts: &'a str,
    },
    /// An invariant does not hold.
    Violation(&'a str),
}

impl Record<'_> {
    fn format_line(&self, at_us: u64) -> String {
        match self {
            Record::Packet { from, to, outcome, bytes } => {
                format!("{at_us} {from}>{to} {} bytes {outcome:?}", bytes.len())
            }
            Record::Event(host, message) => format!("{at_us} {host} {message}"),
            Record::Script { line, passed, facts } => {
                format!("{at_us} script {} {line} ({facts})", if *passed { "ok" } else { "FAILED" })
            }
            Record::Violation(message) => format!("{at_us} VIOLATION {message}"),
        }
    }

    fn bytes(&self) -> &[u8] {
        match self {
            Record::Packet { bytes, .. } => bytes,
            Record::Event(..) | Record::Script { .. } | Record::Violation(_) => &[],
        }
    }
}

/// Receives every trace record.
pub trait TraceSink: Send {
    /// Writes a record at world time `at_us`.
    fn write(&mut self, at_us: u64, record: &Record<'_>) -> io::Result<()>;

    fn flush(&mut self) -> io::Result<()>;
}

/// Writes one line per record. Packet contents are shown as a digest prefix.
#[derive(Debug)]
pub struct LineSink<W>(pub W);

impl<W: Write + Send> TraceSink for LineSink<W> {
    fn write(&mut self, at_us: u64, record: &Record<'_>) -> io::Result<()> {
        match record.bytes() {
            [] => writeln!(self.0, "{}", record.format_line(at_us)),
            bytes => writeln!(self.0, "{} {}", record.format_line(at_us), &blake3::hash(bytes).to_hex()[..8]),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

struct TraceState {
    hasher: blake3::Hasher,
    records: u64,
    packets: u64,
    violations: Vec<String>,
    sink: Option<Box<dyn TraceSink>>,
    sink_error: Option<io::Error>,
}

impl fmt::Debug for TraceState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Book").field("records", &self.records).field("violations", &self.violations).finish()
    }
}

/// A shared handle to the trace of one run.
#[derive(Debug, Clone)]
pub struct Trace {
    state: Arc<Mutex<TraceState>>,
}

impl Trace {
    /// Creates an empty trace that also writes to `sink`.
    pub fn new(sink: Option<Box<dyn TraceSink>>) -> Self {
        let state = TraceState {
            hasher: blake3::Hasher::new(),
            records: 0,
            packets: 0,
            violations: Vec::new(),
            sink,
            sink_error: None,
        };
        Trace { state: Arc::new(Mutex::new(state)) }
    }

    /// Records a packet and its full contents.
    pub fn packet(&self, at_us: u64, from: HostId, to: HostId, outcome: PacketOutcome, bytes: &[u8]) {
        let mut state = self.state.lock();
        state.packets += 1;
        state.record(at_us, &Record::Packet { from, to, outcome, bytes });
    }

    pub fn event(&self, at_us: u64, host: HostId, message: &dyn fmt::Display) {
        self.state.lock().record(at_us, &Record::Event(host, &message.to_string()));
    }

    /// Records a line of the script and its result.
    pub fn script(&self, at_us: u64, line: &str, passed: bool, facts: &str) {
        self.state.lock().record(at_us, &Record::Script { line, passed, facts });
    }

    /// Records that an invariant does not hold.
    pub fn violation(&self, at_us: u64, message: &str) {
        let mut state = self.state.lock();
        state.record(at_us, &Record::Violation(message));
        // Skip duplicates. An invariant that is checked in every step would otherwise fill the list and crowd out later
        // violations.
        let is_duplicate =
            |existing: &String| existing.strip_prefix(message).is_some_and(|rest| rest.starts_with(" (at "));
        if state.violations.len() < VIOLATIONS_MAX && !state.violations.iter().any(is_duplicate) {
            state.violations.push(format!("{message} (at {} ms)", at_us / 1000));
        }
    }

    /// Whether the sink has failed, so the run can stop.
    pub fn has_sink_error(&self) -> bool {
        self.state.lock().sink_error.is_some()
    }

    /// The violations so far, in order of time.
    pub fn violations(&self) -> Vec<String> {
        self.state.lock().violations.clone()
    }

    /// Digest of all records so far.
    pub fn digest(&self) -> blake3::Hash {
        self.state.lock().hasher.finalize()
    }

    /// The number of records so far, and how many of them are packets.
    pub fn counts(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.records, state.packets)
    }

    /// Flushes the sink, if possible, before the process aborts in the middle of a run.
    pub fn try_flush(&self) {
        if let Some(mut state) = self.state.try_lock()
            && let Some(sink) = &mut state.sink
        {
            let _lost = sink.flush();
        }
    }

    /// Flushes the sink.
    ///
    /// # Errors
    /// Fails if this or any earlier write failed, which leaves the trace incomplete.
    pub fn flush(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        if let Some(error) = state.sink_error.take() {
            return Err(error);
        }
        state.sink.as_mut().map_or(Ok(()), |sink| sink.flush())
    }
}

impl TraceState {
    fn record(&mut self, at_us: u64, record: &Record<'_>) {
        let line = record.format_line(at_us);
        self.records += 1;
        self.hasher.update(&(line.len() as u64).to_le_bytes());
        self.hasher.update(line.as_bytes());
        self.hasher.update(record.bytes());
        let Some(sink) = &mut self.sink else { return };
        if let Err(error) = sink.write(at_us, record) {
            self.sink = None;
            self.sink_error = Some(error);
        }
    }
}

/// Writes a host's events into the trace.
#[derive(Debug, Clone)]
pub struct Recorder {
    trace: Trace,
    host: HostId,
    clock: HostClock,
}

impl Recorder {
    /// Creates the recorder for one boot of one host.
    pub fn new(trace: Trace, host: HostId, clock: HostClock) -> Self {
        Recorder { trace, host, clock }
    }

    pub fn event(&self, message: impl fmt::Display) {
        self.trace.event(self.clock.world_us(), self.host, &message);
    }

    /// Records that an invariant does not hold now.
    pub fn violation(&self, message: &str) {
        self.trace.violation(self.clock.world_us(), &format!("{}: {message}", self.host));
    }

    /// The simulator's global time, in microseconds.
    pub fn world_us(&self) -> u64 {
        self.clock.world_us()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_digest_covers_every_byte_and_line() {
        let digest = |bytes: &[u8], at| {
            let trace = Trace::new(None);
            trace.packet(at, HostId(1), HostId(2), PacketOutcome::Lost, bytes);
            trace.digest()
        };
        assert_eq!(digest(b"abc", 1), digest(b"abc", 1));
        assert_ne!(digest(b"abc", 1), digest(b"abd", 1));
        assert_ne!(digest(b"abc", 1), digest(b"abc", 2));
    }

    #[test]
    fn sink_error_is_returned_by_flush() {
        struct Full;
        impl Write for Full {
            fn write(&mut self, _: &[u8]) -> io::Result<usize> {
                Err(io::ErrorKind::StorageFull.into())
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        let trace = Trace::new(Some(Box::new(LineSink(Full))));
        assert!(!trace.has_sink_error());
        trace.event(1, HostId(1), &"boots");
        assert!(trace.has_sink_error());
        assert_eq!(trace.flush().unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
