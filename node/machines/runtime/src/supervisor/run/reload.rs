//! Applies a new launch to a running VM at the end of a live migration.

use std::ffi::CString;
use std::os::fd::OwnedFd;
use std::time::Duration;
use std::{fs, io};

use super::Supervisor;
use crate::record::{LaunchRecord, START_FILE, VOLUMES};
use crate::supervisor::clock::boottime;
use crate::supervisor::health_checker::HealthChecker;
use crate::{FreezeReasons, lease, rootfs, sys};

impl Supervisor {
    /// Applies the new launch record and thaws the VM. Returns a detached clone of the volume mounts. Because it is
    /// detached, path lookups through it cannot reach the rest of the host.
    pub(super) fn reload(&mut self) -> io::Result<OwnedFd> {
        let launch: LaunchRecord = fabric::extension::decode(&fs::read(START_FILE)?).map_err(io::Error::other)?;
        let namespaces = self.namespaces.as_ref().filter(|_| self.machine.is_some() && launch.spec.options.is_vm());
        let namespaces = namespaces.ok_or_else(|| io::Error::other("the machine is not running"))?;
        let (now, deadline) = (boottime(), launch.lease_deadline_ns.map(Duration::from_nanos));
        if launch.spec.exclusive && !deadline.is_some_and(|deadline| lease::may_start(now, deadline)) {
            return Err(io::Error::other(lease::LEASE_EXPIRED));
        }
        if self.launch.spec.options.volumes.is_empty() {
            rootfs::volumes::mount(&launch.spec.options, &namespaces.user)?;
        }
        self.checks.iter_mut().for_each(|checks| checks.pause(now));
        self.checks = HealthChecker::new(&launch.spec.options.health);
        self.checks.iter_mut().for_each(|checks| checks.start_run(now));
        (self.launch, self.status.deadline, self.status.frozen) = (launch, deadline, FreezeReasons::default());
        self.apply_freeze();
        sys::clone_mount(&CString::new(VOLUMES)?, true)
    }
}
