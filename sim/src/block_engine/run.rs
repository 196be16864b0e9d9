//! Syncs a volume set to its copies as a receiving daemon does, and retries each sync that a fault interrupts.

use std::io;

use anyhow::{Context as _, ensure};
use fabric::VolumeId;
use rand::RngExt;
use rand::rngs::StdRng;
use smartnode_volume_store::{CopyDir, CopyStore, DecideV1, PreparedV1};

use super::oracle::{Coverage, Oracle, copy_dir};
use super::primary::{Primary, Writes, number_of};
use crate::disk::{FileSystem, Interruption, Trigger, WriteLoss};
use crate::random::stream;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SyncMode {
    Journaled,
    KeepEarlier,
    /// Updates the last member in place.
    InPlace,
}

#[derive(Debug, Clone)]
pub(super) struct Workload {
    pub seed: u64,
    pub members: usize,
    /// The initial size of each volume.
    pub block_count: usize,
    pub step_bytes: Option<u64>,
    /// The first one creates the copies.
    pub syncs: Vec<(Writes, SyncMode)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    PowerCut,
    /// The page cache survives.
    Kill,
    FullDisk,
}

/// The faults of a run. Each trigger counts from the end of the previous fault, so it can hit the recovery.
pub(super) type FaultPlan = [(Trigger, Fault)];

struct Run<'a> {
    workload: &'a Workload,
    /// Starts with the armed fault.
    faults: &'a FaultPlan,
    disk: &'a FileSystem,
    rng: StdRng,
    primary: Primary,
    oracle: Oracle,
    dirs: Vec<CopyDir>,
    /// Empty until the copies are opened, and after an error.
    copies: Vec<CopyStore>,
    has_failed: bool,
}

/// Runs a workload on an empty disk. `variant` seeds the outcomes of the faults.
///
/// # Panics
/// When invariant I46 is violated.
pub(super) fn run(disk: &FileSystem, workload: &Workload, faults: &FaultPlan, variant: u64) -> Coverage {
    let mut run = Run {
        workload,
        faults,
        disk,
        rng: stream(workload.seed, "block-faults", &[variant]),
        primary: Primary::new(stream(workload.seed, "block-writes", &[]), workload.members, workload.block_count),
        oracle: Oracle::new(workload.members),
        dirs: Vec::new(),
        copies: Vec::new(),
        has_failed: false,
    };
    if let Err(error) = run.sync_all().and_then(|()| run.check_end().context("after the last sync")) {
        panic!("I46: {error:#}\nfaults: {faults:?}, variant {variant}\n{workload:?}");
    }
    run.oracle.coverage
}

impl Run<'_> {
    fn arm(&self) {
        if let Some(&(trigger, fault)) = self.faults.first() {
            self.disk.arm(trigger, if fault == Fault::FullDisk { Interruption::FullDisk } else { Interruption::Stop });
        }
    }

    fn sync_all(&mut self) -> anyhow::Result<()> {
        self.arm();
        let workload = self.workload;
        for (index, &(writes, mode)) in workload.syncs.iter().enumerate() {
            while let Err(error) = self.sync(writes, mode) {
                self.handle(error).with_context(|| format!("in sync {index}"))?;
            }
        }
        Ok(())
    }

    /// Starts a daemon, which recovers and opens the copies.
    fn open(&mut self) -> anyhow::Result<()> {
        let files = self.disk.start_process();
        self.dirs = (0..self.workload.members).map(|member| copy_dir(&files, member)).collect();
        let mut copies = Vec::new();
        for (member, dir) in self.dirs.iter().enumerate() {
            // A failover may have recovered the copy, and then chosen another node.
            if self.has_failed && self.rng.random_bool(0.3) {
                dir.recover_and_verify()?;
            }
            let copy = dir.open(self.workload.step_bytes)?;
            self.oracle.check_stamp(member, copy.stamp())?;
            let promise = &mut self.oracle.promises[member];
            promise.checkpoint = copy.stamp().map(number_of).or(promise.checkpoint);
            copies.push(copy);
        }
        self.copies = copies;
        self.oracle.in_flight = None;
        Ok(())
    }

    fn sync(&mut self, writes: Writes, mode: SyncMode) -> anyhow::Result<()> {
        if self.copies.is_empty() {
            self.open()?;
        }
        let checkpoint = self.primary.advance(writes);
        for member in 0..self.workload.members {
            self.send(member, mode)?;
        }
        self.commit(checkpoint)
    }

    fn send(&mut self, member: usize, mode: SyncMode) -> io::Result<()> {
        let (copy, promise) = (&mut self.copies[member], &mut self.oracle.promises[member]);
        let (base, keeps_earlier) = (copy.stamp().map(number_of), mode == SyncMode::KeepEarlier);
        promise.earlier = promise.earlier.filter(|_| keeps_earlier);
        copy.keep_earlier(keeps_earlier)?;
        promise.earlier = promise.earlier.or(base).filter(|_| keeps_earlier);
        if mode == SyncMode::InPlace && member + 1 == self.workload.members {
            promise.stays_complete = false;
            copy.update_in_place()?;
        }
        if self.primary.send(member, base, copy)? {
            self.oracle.coverage.insert("copy-resumed");
        }
        Ok(())
    }

    fn commit(&mut self, checkpoint: usize) -> anyhow::Result<()> {
        let commits: Vec<_> = (0..self.copies.len()).map(|member| self.primary.commit(checkpoint, member)).collect();
        let (is_set, mut members) = (commits.len() > 1, Vec::new());
        if is_set {
            for (member, (copy, commit)) in self.copies.iter_mut().zip(&commits).enumerate() {
                copy.prepare(commit)?;
                members.push(PreparedV1 { volume: VolumeId([member as u8; 16]), stamp: commit.stamp });
            }
        }
        self.oracle.in_flight = Some(checkpoint);
        if is_set {
            CopyDir::decide(&self.dirs, &DecideV1 { members })?;
        }
        for ((copy, commit), promise) in self.copies.iter_mut().zip(&commits).zip(&mut self.oracle.promises) {
            let committed = if is_set { copy.commit_prepared(commit) } else { copy.commit(commit) };
            committed?;
            (promise.checkpoint, promise.stays_complete) = (Some(checkpoint), true);
            copy.apply()?;
            ensure!(copy.stamp() == Some(commit.stamp), "a copy is at {:?} after {commit:?}", copy.stamp());
        }
        Ok(())
    }

    /// Checks the outcomes of the fault that caused an error, and arms the next one. Returns any other error.
    fn handle(&mut self, error: anyhow::Error) -> anyhow::Result<()> {
        let is_full = error.downcast_ref::<io::Error>().is_some_and(|it| it.kind() == io::ErrorKind::StorageFull);
        let is_injected = is_full || (self.disk.is_stopped() && error.is::<io::Error>());
        let Some((&(_, fault), rest)) = self.faults.split_first().filter(|_| is_injected) else { return Err(error) };
        if self.has_failed && self.copies.is_empty() {
            self.oracle.coverage.insert("fault-in-recovery");
        }
        self.has_failed = true;
        self.copies.clear();
        if fault == Fault::PowerCut {
            for loss in [WriteLoss::DropAll, WriteLoss::Subset, WriteLoss::Torn] {
                self.check_power_cut(loss)?;
            }
            let loss = self.random_loss();
            self.disk.cut_power(loss, &mut self.rng);
        } else {
            self.oracle.check_recovery(&self.disk.fork(), &self.primary).with_context(|| format!("after {fault:?}"))?;
        }
        if is_full {
            self.oracle.coverage.insert("disk-full");
            // The next attempt, and its recovery, may find the disk still full.
            if self.rng.random_bool(0.3) {
                return Ok(());
            }
            self.disk.free_space();
        }
        self.faults = rest;
        self.arm();
        Ok(())
    }

    fn random_loss(&mut self) -> WriteLoss {
        WriteLoss::ALL[self.rng.random_range(0..WriteLoss::ALL.len())]
    }

    /// Cuts the power of a duplicate of the disk, so that the check's recovery does not affect the run.
    fn check_power_cut(&mut self, loss: WriteLoss) -> anyhow::Result<FileSystem> {
        let fork = self.disk.fork();
        if fork.cut_power(loss, &mut self.rng) {
            self.oracle.coverage.insert("write-torn");
        }
        self.oracle.check_recovery(&fork, &self.primary).with_context(|| format!("after a power cut ({loss:?})"))?;
        Ok(fork)
    }

    fn check_end(&mut self) -> anyhow::Result<()> {
        let (loss, member) = (self.random_loss(), self.rng.random_range(0..self.workload.members));
        let recovered = self.check_power_cut(loss)?;
        self.oracle.check_bit_rot(&recovered, member, &mut self.rng)
    }
}
