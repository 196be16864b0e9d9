//! Tracks which blocks of loop devices were written, using the kernel's write-completion tracepoint in this node's own
//! tracefs instance.
//!
//! Tracing the start of a write would be wrong: a sync might read the block before the write reaches the disk, and no
//! further event would follow. The kernel's buffer is limited: when events are lost or unreadable, every block counts
//! as written.
//!
//! The instance outlives the daemon while a volume is in use, so the kernel keeps recording during a restart. Events
//! that were already read are in the volumes' dirty logs.
#![expect(unsafe_code, reason = "one system call that no library wraps")]

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::path::Path;

use fabric::Digest;
use rustix::fs::{AtFlags, Dir, Mode, OFlags, mkdirat, openat, unlinkat};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

use super::blocks::{BLOCK, BlockSet};
use super::device::{Device, MAJOR};
use super::dir::VolumeDir;
use super::dirty_log::DirtyLog;
use super::lag::meter::SharedMeter;

mod dirty_logs;

/// Minimum event buffer per CPU, in KiB. Holds tens of thousands of writes between two reads.
const BUFFER_KIB: usize = 2048;
/// Minimum total event buffer across all CPUs, in KiB. It must hold all writes made during a daemon restart.
const TOTAL_BUFFER_KIB: usize = 16 << 10;
const EVENT: &str = "events/block/block_rq_complete";
const SECTORS_PER_BLOCK: u64 = BLOCK / 512;

/// The known writes to one device.
#[derive(Debug, Default)]
struct DeviceWrites {
    blocks: BlockSet,
    /// Some writes may be missing.
    has_lost_events: bool,
    log: Option<DirtyLog>,
    meter: Option<SharedMeter>,
    /// Whether `unwatch` was called. Writes still go to the dirty log until the device is detached.
    is_released: bool,
}

/// Reads write events from this node's tracefs instance.
#[derive(Debug)]
pub(crate) struct Tracer {
    /// The root of tracefs, which contains the instances.
    tracefs: OwnedFd,
    name: String,
    instance: OwnedFd,
    events: Option<File>,
    /// The kernel's counters for each processor.
    cpu_stats: Vec<File>,
    /// The beginning of a line that was not read completely yet.
    partial_line: Vec<u8>,
    devices: BTreeMap<u32, DeviceWrites>,
    /// The number of events read from the instance, by any daemon; `None` if the kernel does not count them.
    cursor: Option<u64>,
}

/// The meaning of a line in the trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Line {
    /// `sectors` sectors of a loop device were written, starting at `first`.
    Written { device: u32, first: u64, sectors: u64 },
    /// Like `Written`, but the sectors became a hole, which takes no time to send.
    Discarded { device: u32, first: u64, sectors: u64 },
    /// The line is not about a write.
    Other,
    /// Events were lost, or the line cannot be parsed.
    Lost,
}

impl Line {
    /// Parses `... block_rq_complete: 7,0 WS () 2048 + 8 none,0,0 [0]`. The end of the line differs between kernels.
    fn parse(line: &str) -> Self {
        let Some((_, event)) = line.split_once("block_rq_complete: ") else {
            // `CPU:1 [LOST 5 EVENTS]`
            return if line.starts_with("CPU:") { Line::Lost } else { Line::Other };
        };
        Line::parse_event(event).unwrap_or(Line::Lost)
    }

    fn parse_event(event: &str) -> Option<Self> {
        let (device, rest) = event.split_once(' ')?;
        let (major, minor) = device.split_once(',')?;
        if major.parse() != Ok(MAJOR) || rest.starts_with('R') {
            return Some(Line::Other);
        }
        let mut fields = rest.split_once(") ")?.1.split_whitespace();
        let (first, plus, sectors) = (fields.next()?, fields.next()?, fields.next()?);
        let sectors: u64 = sectors.parse().ok()?;
        if plus != "+" || sectors == 0 {
            // A flush writes no blocks.
            return (plus == "+").then_some(Line::Other);
        }
        let (device, first) = (minor.parse().ok()?, first.parse().ok()?);
        Some(match rest.starts_with('D') {
            true => Line::Discarded { device, first, sectors },
            false => Line::Written { device, first, sectors },
        })
    }
}

/// Maximum attempts to read events that the kernel has counted but not yet made readable. This happens when an
/// interrupt records an event while the same CPU is still recording another.
const DRAIN_ATTEMPTS: usize = 10;

/// Parses a CPU's `stats` file into the numbers of buffered and of already read events.
fn parse_stats(text: &str) -> Option<(u64, u64)> {
    let number = |name: &str| text.lines().find_map(|line| line.strip_prefix(name))?.trim().parse().ok();
    Some((number("entries:")?, number("read events:")?))
}

/// Calls `membarrier`. After a global barrier, every event that a CPU was recording is complete.
fn membarrier(command: libc::c_int) -> io::Result<libc::c_long> {
    // SAFETY: no pointers.
    let result = unsafe { libc::syscall(libc::SYS_membarrier, command, 0, 0) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

const OPEN_DIR_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// The tracefs instance name prefix for the node whose volumes are in `root`.
fn instance_prefix(root: &Path) -> String {
    format!("smartnode.{:.16}.", Digest::of(root.as_os_str().as_encoded_bytes()).to_string())
}

/// Removes the tracefs instances of stopped daemons, unless one of their volumes is still in use. The kernel refuses to
/// remove an instance that a running daemon has open.
fn remove_stale_instances(tracefs: &OwnedFd, own: &str) -> io::Result<()> {
    let files = Device::backing_files()?;
    let in_use: Vec<String> = files.iter().filter_map(|image| image.ancestors().nth(2)).map(instance_prefix).collect();
    let instances = openat(tracefs, "instances", OPEN_DIR_FLAGS, Mode::empty())?;
    for entry in Dir::read_from(&instances)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy();
        let is_needed = name == own || in_use.iter().any(|prefix| name.starts_with(prefix));
        if (name.starts_with("smartnode.") || name.starts_with("smartnode-")) && !is_needed {
            let _ = unlinkat(&instances, entry.file_name(), AtFlags::REMOVEDIR);
        }
    }
    Ok(())
}

/// Opens the counters of all processors.
fn open_cpu_stats(instance: &OwnedFd) -> io::Result<Vec<File>> {
    let mut cpu_stats = Vec::new();
    for entry in Dir::read_from(openat(instance, "per_cpu", OPEN_DIR_FLAGS, Mode::empty())?)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.starts_with("cpu") {
            let flags = OFlags::RDONLY | OFlags::CLOEXEC;
            cpu_stats.push(openat(instance, format!("per_cpu/{name}/stats"), flags, Mode::empty())?.into());
        }
    }
    Ok(cpu_stats)
}

/// Creates a node's tracefs instance if needed, and opens its directory and its `trace_pipe`.
fn open_instance(tracefs: &OwnedFd, name: &str) -> io::Result<(OwnedFd, File)> {
    let path = format!("instances/{name}");
    match mkdirat(tracefs, &path, Mode::from_raw_mode(0o700)) {
        Ok(()) | Err(rustix::io::Errno::EXIST) => {}
        Err(error) => return Err(error.into()),
    }
    let instance = openat(tracefs, &path, OPEN_DIR_FLAGS, Mode::empty())?;
    let pipe = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let events = openat(&instance, "trace_pipe", pipe, Mode::empty())?;
    Ok((instance, File::from(events)))
}

// linux/membarrier.h
const MEMBARRIER_CMD_QUERY: libc::c_int = 0;
const MEMBARRIER_CMD_GLOBAL: libc::c_int = 1;

impl Tracer {
    /// Starts to receive events; `name` is unique to this node. Resumes the dirty logs of `volumes`, which are in `root`.
    ///
    /// # Errors
    /// When the kernel of this host cannot report writes reliably.
    pub(crate) fn open(name: &str, root: &Path, volumes: &[VolumeDir]) -> io::Result<Self> {
        if membarrier(MEMBARRIER_CMD_QUERY)? & libc::c_long::from(MEMBARRIER_CMD_GLOBAL) == 0 {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let context = fsopen("tracefs", FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_create(&context)?;
        let tracefs = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
        let name = instance_prefix(root) + name;
        // Removing an instance takes over 100 ms, and a machine may be waiting to start.
        let (root_copy, own) = (tracefs.try_clone()?, name.clone());
        tokio::spawn(smartnode_data_io::stream::blocking(move || {
            if let Err(error) = remove_stale_instances(&root_copy, &own) {
                tracing::debug!(%error, "failed to remove stale trace instances");
            }
        }));
        // Retry once: another node that is starting may remove the new instance as stale before it is opened.
        let (instance, events) = open_instance(&tracefs, &name).or_else(|_| open_instance(&tracefs, &name))?;
        let counts = open_cpu_stats(&instance)?;
        let (partial_line, devices) = (Vec::new(), BTreeMap::new());
        let mut tracer = Tracer {
            tracefs,
            name,
            instance,
            events: Some(events),
            cpu_stats: counts,
            partial_line,
            devices,
            cursor: None,
        };
        let was_recording = tracer.is_recording()?;
        tracer.resume_logs(volumes, was_recording)?;
        if was_recording {
            return Ok(tracer);
        }
        let buffer_kib = BUFFER_KIB.max(TOTAL_BUFFER_KIB / tracer.cpu_stats.len().max(1));
        tracer.write_setting("buffer_size_kb", &buffer_kib.to_string())?;
        // Filter out read events, which are numerous and not needed. Some kernels reject that filter, so fall back to
        // filtering by device only.
        let (first, end) = (MAJOR << 20, (MAJOR + 1) << 20);
        let loop_filter = format!("dev >= {first} && dev < {end}");
        let filter = format!("{EVENT}/filter");
        tracer
            .write_setting(&filter, &format!("{loop_filter} && !(rwbs ~ \"R*\")"))
            .or_else(|_| tracer.write_setting(&filter, &loop_filter))?;
        tracer.write_setting(&format!("{EVENT}/enable"), "1")?;
        Ok(tracer)
    }

    fn is_recording(&self) -> io::Result<bool> {
        let (flags, mut value) = (OFlags::RDONLY | OFlags::CLOEXEC, [0]);
        File::from(openat(&self.instance, format!("{EVENT}/enable"), flags, Mode::empty())?).read_exact(&mut value)?;
        Ok(value == *b"1")
    }

    fn write_setting(&self, file: &str, value: &str) -> io::Result<()> {
        let flags = OFlags::WRONLY | OFlags::CLOEXEC;
        File::from(openat(&self.instance, file, flags, Mode::empty())?).write_all(value.as_bytes())
    }

    /// Starts to record writes to a device.
    pub(crate) fn watch(&mut self, device: u32) {
        // Drain pending events first. They belong to the previous volume on this device, and may be out of range for
        // the new one.
        self.drain();
        self.close_detached_logs();
        let log = self.devices.remove(&device).and_then(|writes| writes.log);
        self.devices.insert(device, DeviceWrites { log, ..DeviceWrites::default() });
    }

    /// Also counts a watched device's writes in its volume's meter.
    pub(crate) fn set_meter(&mut self, device: u32, meter: SharedMeter) {
        self.devices.entry(device).and_modify(|writes| writes.meter = Some(meter));
    }

    /// Stops recording writes to a device once it is detached.
    pub(crate) fn unwatch(&mut self, device: u32) {
        self.devices.entry(device).and_modify(|writes| writes.is_released = true);
    }

    /// Reads the events so far, if any device is watched. Must be called regularly, so that the kernel's buffer does not
    /// overflow.
    pub(crate) fn poll(&mut self) {
        if !self.devices.is_empty() {
            self.read_and_log();
            self.close_detached_logs();
            self.compact_logs();
        }
    }

    fn read_and_log(&mut self) {
        self.read_events();
        self.save_logs();
    }

    fn read_events(&mut self) {
        let mut bytes = vec![0; 64 << 10];
        while let Some(events) = &mut self.events {
            match events.read(&mut bytes) {
                Ok(0) => return,
                Ok(count) => self.partial_line.extend_from_slice(&bytes[..count]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    tracing::warn!(%error, "failed to read volume write events from the kernel");
                    return self.mark_lost();
                }
            }
            let end = self.partial_line.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
            let lines: Vec<u8> = self.partial_line.drain(..end).collect();
            for line in String::from_utf8_lossy(&lines).lines() {
                match Line::parse(line) {
                    Line::Other => {}
                    Line::Lost => self.mark_lost(),
                    line @ (Line::Written { device, first, sectors } | Line::Discarded { device, first, sectors }) => {
                        let Some(written) = self.devices.get_mut(&device) else { continue };
                        let (start, end) =
                            (first / SECTORS_PER_BLOCK, first.saturating_add(sectors).div_ceil(SECTORS_PER_BLOCK));
                        written.blocks.insert(start, end - start);
                        written.log.iter_mut().for_each(|log| log.log_write(start, end - start));
                        if let (Some(meter), Line::Written { .. }) = (&written.meter, line) {
                            meter.lock().record_write(start, end - start);
                        }
                    }
                }
            }
        }
    }

    fn mark_lost(&mut self) {
        for written in self.devices.values_mut() {
            written.has_lost_events = true;
            written.log.iter_mut().for_each(DirtyLog::log_overflow);
        }
    }

    /// Returns the numbers of buffered and of already read events for each CPU, or `None` if the kernel does not count
    /// them.
    fn event_counts(&self) -> Option<Vec<(u64, u64)>> {
        let mut text = [0; 4096];
        let parsed = self.cpu_stats.iter().map(|file| {
            let length = file.read_at(&mut text, 0).ok()?;
            parse_stats(std::str::from_utf8(&text[..length]).ok()?)
        });
        parsed.collect()
    }

    /// Reads the events of all writes that ended before this call.
    fn drain(&mut self) {
        let before = self.event_counts();
        for _ in 0..DRAIN_ATTEMPTS {
            self.read_and_log();
            let (Some(before), Some(now)) = (&before, self.event_counts()) else { break };
            if before.iter().zip(now).all(|((buffered, consumed), (_, now))| now >= buffered + consumed) {
                return;
            }
        }
        // Fall back to a barrier. It is just as reliable, but takes milliseconds, during which writers may be paused.
        if let Err(error) = membarrier(MEMBARRIER_CMD_GLOBAL) {
            tracing::warn!(%error, "failed to flush pending write events; marking all blocks as dirty");
            self.mark_lost();
        }
        self.read_and_log();
    }

    /// Returns the blocks written to a device since the last call, including every write that completed before this
    /// call. Returns `None` if events were lost.
    pub(crate) fn take_writes(&mut self, device: u32) -> Option<BlockSet> {
        self.drain();
        let Some(written) = self.devices.get_mut(&device) else {
            // The previous volume on this device number unwatched it after this volume had started watching. Watch it
            // again.
            self.watch(device);
            return None;
        };
        let blocks = std::mem::take(&mut written.blocks);
        (!std::mem::take(&mut written.has_lost_events)).then_some(blocks)
    }
}

impl Drop for Tracer {
    fn drop(&mut self) {
        self.close_detached_logs();
        if self.devices.values().any(|writes| writes.log.is_some()) {
            return;
        }
        // Disable tracing, or the kernel would keep recording events that are never read.
        let _ = self.write_setting(&format!("{EVENT}/enable"), "0");
        self.events = None;
        self.cpu_stats.clear();
        let _ = unlinkat(&self.tracefs, format!("instances/{}", self.name), AtFlags::REMOVEDIR);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_per_cpu_stats() {
        let stats = "entries: 802\noverrun: 0\ncommit overrun: 0\nbytes: 9\ndropped events: 0\nread events: 1604\n";
        assert_eq!((parse_stats(stats), parse_stats("entries: 1\n")), (Some((802, 1604)), None));
    }

    #[test]
    fn parses_write_events_of_all_kernel_formats() {
        let written = |device, first, sectors| Line::Written { device, first, sectors };
        let lines = [
            (
                "  kworker/1:1-9  [001] d..1.  7.1: block_rq_complete: 7,3 WFS () 2048 + 8 none,0,0 [0]",
                written(3, 2048, 8),
            ),
            (
                "  rw-9  [000] d..1  7.1: block_rq_complete: 7,0 D (ab cd) 16 + 24 [0]",
                Line::Discarded { device: 0, first: 16, sectors: 24 },
            ),
            ("  rw-9  [000] d..1  7.1: block_rq_complete: 7,0 RA () 16 + 24 [0]", Line::Other),
            ("  rw-9  [000] d..1  7.1: block_rq_complete: 254,0 W () 16 + 24 [0]", Line::Other),
            (
                "  rw-9  [000] d..1  7.1: block_rq_complete: 7,0 FF () 18446744073709551615 + 0 none,0,0 [0]",
                Line::Other,
            ),
            ("CPU:1 [LOST 12 EVENTS]", Line::Lost),
            ("  rw-9  [000] d..1  7.1: block_rq_complete: 7,0 W () soon", Line::Lost),
            ("", Line::Other),
        ];
        for (line, expected) in lines {
            assert_eq!(Line::parse(line), expected, "{line}");
        }
    }
}
