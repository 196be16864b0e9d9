//! Appends traced writes to the volumes' dirty logs.

use std::io;

use super::super::device::Device;
use super::super::dir::{DIRTY, IMAGE, VolumeDir};
use super::super::dirty_log::{DETACHED, DirtyLog};
use super::super::history::{History, Pin};
use super::super::messages::Stamp;
use super::{DeviceWrites, Tracer};

fn is_attached(log: &DirtyLog) -> bool {
    Device::is_attached(log.device, &log.dir.file(IMAGE))
}

impl DeviceWrites {
    /// Updates the log, and deletes it on failure. If the deletion fails too, the outdated cursor still invalidates the
    /// log.
    fn update_log(&mut self, update: impl FnOnce(&mut DirtyLog) -> io::Result<()>) {
        let Some(log) = &mut self.log else { return };
        if let Err(error) = update(log) {
            tracing::warn!(volume = %log.dir.0.display(), %error, "failed to save the list of changed volume blocks");
            let _ = log.dir.remove(DIRTY);
            self.log = None;
        }
    }

    /// Logs the writes since the last [`Tracer::take_writes`].
    fn log_pending(&mut self) {
        let Some(log) = &mut self.log else { return };
        log.log_writes(&self.blocks);
        if self.has_lost_events {
            log.log_overflow();
        }
    }
}

impl Tracer {
    fn read_cursor(&self) -> Option<u64> {
        Some(self.event_counts()?.iter().map(|(_, read)| read).sum())
    }

    /// Continues the logs of the previous daemon, and removes those that have missed events.
    pub(super) fn resume_logs(&mut self, volumes: &[VolumeDir], was_recording: bool) -> io::Result<()> {
        self.cursor = self.read_cursor();
        for log in volumes.iter().filter_map(DirtyLog::open).filter(|log| log.cursor != DETACHED) {
            let is_current = was_recording && Some(log.cursor) == self.cursor;
            // If the device is gone, anything may have modified the image since.
            if is_current && (is_attached(&log) || log.dir.mark_unverified().is_ok()) {
                let device = log.device;
                let writes = DeviceWrites { log: Some(log), is_released: true, ..DeviceWrites::default() };
                self.devices.insert(device, writes);
            } else {
                log.dir.remove(DIRTY)?;
            }
        }
        self.close_detached_logs();
        Ok(())
    }

    /// Starts to log a watched device. Returns the history in the volume's existing log, if that is valid.
    pub(crate) fn open_log(&mut self, dir: &VolumeDir, device: &Device) -> History {
        let is_valid = |log: &DirtyLog| match log.cursor {
            DETACHED => !device.is_mounted(),
            cursor => Some(cursor) == self.cursor && log.device == device.number,
        };
        let existing = DirtyLog::open(dir).filter(is_valid).and_then(|log| Some((log.replay().ok()?, Some(log))));
        let (history, mut log) = existing.unwrap_or_else(|| (History::default(), DirtyLog::create(dir).ok()));
        log.iter_mut().for_each(|log| log.device = device.number);
        let writes =
            self.devices.entry(device.number).or_insert(DeviceWrites { has_lost_events: true, ..Default::default() });
        writes.log = log;
        writes.log_pending();
        self.save_logs();
        history
    }

    /// Logs a checkpoint as of the device's last [`Tracer::take_writes`].
    pub(crate) fn log_checkpoint(&mut self, device: u32, stamp: Stamp) {
        let Some(writes) = self.devices.get_mut(&device) else { return };
        writes.log.iter_mut().for_each(|log| log.log_checkpoint(stamp));
        writes.log_pending();
        self.save_logs();
    }

    /// Logs a pin. It is saved with the next entry.
    pub(crate) fn log_pin(&mut self, device: u32, pin: Pin) {
        self.devices
            .get_mut(&device)
            .and_then(|writes| writes.log.as_mut())
            .into_iter()
            .for_each(|log| log.log_pin(pin));
    }

    pub(super) fn save_logs(&mut self) {
        self.cursor = self.read_cursor();
        for writes in self.devices.values_mut() {
            writes.update_log(|log| log.save(self.cursor.ok_or(io::ErrorKind::Unsupported)?));
        }
    }

    pub(super) fn compact_logs(&mut self) {
        let watched = self.devices.values_mut().filter(|writes| !writes.is_released);
        watched.for_each(|writes| writes.update_log(DirtyLog::compact));
    }

    /// Stops following released devices that can no longer write to their volumes.
    pub(super) fn close_detached_logs(&mut self) {
        let is_done = |writes: &DeviceWrites| writes.is_released && !writes.log.as_ref().is_some_and(is_attached);
        let done = self.devices.iter().filter(|(_, writes)| is_done(writes));
        let done: Vec<u32> = done.map(|(device, _)| *device).collect();
        self.close_logs(&done);
    }

    /// Logs the last writes of devices that get no more, and stops following them.
    pub(crate) fn close_logs(&mut self, devices: &[u32]) {
        if !devices.is_empty() {
            self.drain();
        }
        for mut writes in devices.iter().filter_map(|device| self.devices.remove(device)) {
            writes.update_log(|log| log.save(DETACHED));
        }
    }
}
