//! Volumes in files of this host.
#![expect(clippy::disallowed_methods, reason = "volumes are files of the host, below the seam of volumes")]

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use fabric::ids::{Digest, NodeId, VolumeId};
use fabric::model::{Beginning, VOLUME_DAMAGE_LEVEL, VolumeRecord};
use fabric::rpc::Refusal;
use fabric::wire::{self, Record};
use tokio::sync::{OwnedMutexGuard, watch};

use super::blocks::BLOCK;
use super::changes::{SharedTracer, hold};
use super::checksums::CheckChunksV1;
use super::comparing::{Compared, CopyCheck, Progress, SURE};
use super::damage::{self, Damage};
use super::device::Device;
use super::freeze::thaw;
use super::home::Live;
use super::image::PIECE;
use super::incoming::{Incoming, finish, recover};
use super::messages::*;
use super::pace::Pace;
use super::place::{DIRTY, IMAGE, VolumeDir};
use super::round;
use super::trace::Tracer;
use super::{About, Aside, Attached, Held, Kept, Round, VolumeError, Volumes, boottime, check, folder, kept};
use crate::images::Pipe;
use crate::stream::{self, StreamError, blocking, read_block, read_frame, write_record};
use crate::transfer::AskRoom;

mod integrity;
mod sets;

/// Time-out for a message from the home, which may be busy with other copies.
const ROUND_MAX: Duration = Duration::from_secs(900);
/// Interval at which the kernel's reports of writes are read: its buffer holds some ten thousand.
const LISTEN: Duration = Duration::from_millis(250);
/// The problem of a file system whose errors can be repaired.
const ERRORS: &str = "its file system has errors: it is checked when its machine is started anew";
/// Pieces that a home may ask about at once.
const LOOKED_MAX: usize = 256;
/// The kernel does not report when a file system is unmounted: this is checked at this interval, for at most `REST_MAX`.
const GLANCE: Duration = Duration::from_millis(1);
const REST_MAX: Duration = Duration::from_secs(10);
/// Delay before the leftovers of an ended copy are removed.
const TIDIES: Duration = Duration::from_secs(5);
/// Most blocks of a volume: 16 TiB.
const BLOCKS_MAX: u64 = 1 << 32;

/// The volumes of this host.
pub struct HostVolumes {
    root: PathBuf,
    /// Name of this node, unique on its host.
    name: String,
    /// Opened for the first copy; none if the kernel does not report writes.
    tracer: OnceLock<Option<SharedTracer>>,
    known: Mutex<BTreeMap<VolumeId, Arc<VolumeState>>>,
    /// Limits the disk time for comparing copies.
    pace: Arc<Mutex<Pace>>,
    /// Files and folders of this node. No volume may be a folder that has one of them.
    own: Vec<PathBuf>,
    handles_damage: AtomicBool,
}

/// The state of one volume.
#[derive(Default)]
struct VolumeState {
    live: Arc<tokio::sync::Mutex<Live>>,
    hurry: watch::Sender<usize>,
    /// Progress of comparing its copies.
    progress: tokio::sync::Mutex<BTreeMap<NodeId, Progress>>,
    /// Repairs of its file system that were not reported yet.
    mended: Mutex<Option<String>>,
    /// Why its file system cannot be repaired, and the file's modification time then.
    beyond: Mutex<Option<(SystemTime, String)>>,
    /// The last epoch for which the copy was read and checked.
    verified_epoch: AtomicU64,
    /// Progress of comparing an unverified primary with a copy.
    verified_chunks: tokio::sync::Mutex<u64>,
}

impl VolumeState {
    /// Records repairs, to be reported with the next use of the volume.
    fn note(&self, mended: Option<String>) {
        let mut known = self.mended.lock().unwrap_or_else(PoisonError::into_inner);
        *known = mended.or(known.take());
    }
}

/// The last time when the volume's file was written to.
fn written(place: &VolumeDir) -> io::Result<SystemTime> {
    fs::metadata(place.file(IMAGE))?.modified()
}

/// A description of the volume's content on this node.
fn held(place: &VolumeDir) -> io::Result<Held> {
    let (note, damage) = (place.note()?, place.damage()?.or(damage::find(place)?.map(|damage| damage.reason)));
    let (length, found) = place.superblock().unwrap_or_default();
    let has_errors = note.epoch != 0 && note.stamp.is_none() && found.is_some_and(|found| found.has_errors);
    let errors = has_errors.then(|| ERRORS.to_owned());
    let (problem, size_bytes) = (damage.or(errors), found.map(|found| found.used_of(length)));
    Ok(Held { epoch: note.epoch, stamp: note.stamp, bytes: place.bytes(), size_bytes, problem })
}

/// Interrupts work that waits for copies, so that it releases the volume. Ends when this is dropped.
struct Hurried<'a>(&'a VolumeState);

impl<'a> Hurried<'a> {
    fn new(known: &'a VolumeState) -> Self {
        known.hurry.send_modify(|waiting| *waiting += 1);
        Hurried(known)
    }
}

impl Drop for Hurried<'_> {
    fn drop(&mut self) {
        self.0.hurry.send_modify(|waiting| *waiting -= 1);
    }
}

/// Reads the kernel's reports as long as they may be needed: by volumes with copies, and by those that are moved, cloned or
/// backed up.
async fn listen(tracer: Weak<Mutex<Tracer>>) {
    loop {
        tokio::time::sleep(LISTEN).await;
        let Some(tracer) = tracer.upgrade() else { return };
        if let Err(error) = blocking(move || hold(&tracer).attend()).await {
            return tracing::debug!(%error, "nobody listens to what is written");
        }
    }
}

/// Whether a machine has the volume mounted.
fn is_in_use(place: &VolumeDir) -> io::Result<bool> {
    Ok(Device::find(&place.file(IMAGE))?.is_some_and(|device| device.is_mounted()))
}

impl HostVolumes {
    /// The volumes below `root`. `name` is unique among the nodes of this host. File systems that a former daemon left
    /// frozen are thawed.
    pub fn new(root: PathBuf, name: String) -> Self {
        let root = std::path::absolute(&root).unwrap_or(root);
        let own = root.parent().map(PathBuf::from).into_iter().collect();
        let (tracer, known, pace) = (OnceLock::new(), Mutex::default(), Arc::default());
        let volumes = HostVolumes { root, name, tracer, known, pace, own, handles_damage: AtomicBool::new(false) };
        for volume in volumes.list().unwrap_or_default() {
            let image = volumes.place(volume).file(IMAGE);
            let used = Device::find(&image).ok().flatten().filter(|device| device.is_mounted());
            if let Some(Ok(root)) = used.map(|device| device.root()) {
                thaw(root);
            }
        }
        if volumes.places().iter().any(|place| place.file(DIRTY).exists()) {
            // The kernel's buffer has been filling since the previous daemon exited.
            volumes.tracer();
        }
        volumes
    }

    /// Keeps a further file or folder of the node out of reach.
    pub fn keeping_out(mut self, path: PathBuf) -> Self {
        self.own.push(path);
        self
    }

    fn place(&self, volume: VolumeId) -> VolumeDir {
        VolumeDir(self.root.join(volume.to_string()))
    }

    fn list(&self) -> io::Result<Vec<VolumeId>> {
        let entries = match fs::read_dir(&self.root) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let names = entries.map(|entry| entry.map(|entry| entry.file_name())).collect::<io::Result<Vec<_>>>()?;
        Ok(names.iter().filter_map(|name| name.to_str()?.parse().ok()).collect())
    }

    fn places(&self) -> Vec<VolumeDir> {
        self.list().unwrap_or_default().into_iter().map(|volume| self.place(volume)).collect()
    }

    fn tracer(&self) -> Option<SharedTracer> {
        let open = || match Tracer::open(&self.name, &self.root, &self.places()) {
            Ok(tracer) => {
                let tracer = Arc::new(Mutex::new(tracer));
                tokio::spawn(listen(Arc::downgrade(&tracer)));
                Some(tracer)
            }
            Err(error) => {
                tracing::warn!(%error, "the kernel does not tell what is written: each round of copies reads whole volumes");
                self.places().iter().for_each(|place| drop(place.remove(DIRTY)));
                None
            }
        };
        self.tracer.get_or_init(open).clone()
    }

    /// Acts as if the kernel reported no writes.
    #[cfg(test)]
    pub(super) fn read_all(&self, asked: bool) {
        if asked {
            let _ = self.tracer.set(None);
        }
    }

    fn known(&self, volume: VolumeId) -> Arc<VolumeState> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner).entry(volume).or_default().clone()
    }

    /// Works with a volume's files. Other work is excluded until the returned guard is dropped. Does not wait for copies.
    async fn with<T: Send + 'static>(
        &self,
        volume: VolumeId,
        work: impl FnOnce(&VolumeDir, &mut Live) -> Result<T, VolumeError> + Send + 'static,
    ) -> Result<(T, OwnedMutexGuard<Live>), VolumeError> {
        let known = self.known(volume);
        let hurried = Hurried::new(&known);
        let live = known.live.clone().lock_owned().await;
        drop(hurried);
        self.on(volume, live, work).await
    }

    async fn on<T: Send + 'static>(
        &self,
        volume: VolumeId,
        mut live: OwnedMutexGuard<Live>,
        work: impl FnOnce(&VolumeDir, &mut Live) -> Result<T, VolumeError> + Send + 'static,
    ) -> Result<(T, OwnedMutexGuard<Live>), VolumeError> {
        let place = self.place(volume);
        drop(live.working.clone().lock_owned().await);
        blocking(move || {
            let done = work(&place, &mut live)?;
            Ok((done, live))
        })
        .await?
    }

    /// Begins an epoch of the volume with the content on this node. With `used`, the moment of that content is kept only in
    /// the memory of this daemon.
    async fn begin_as(&self, volume: VolumeId, begins: (u64, Beginning, u64), used: bool) -> Result<(), VolumeError> {
        let (epoch, _, size) = begins;
        let begun = self.with(volume, move |place, live| {
            let is_its = place.note()?.epoch == epoch;
            if !is_its || !(place.has_size(size)? || is_in_use(place)?) {
                live.close();
                finish(place)?;
                live.begun = place.begin_as(begins, used)?;
            }
            Ok((place.has_size(size)?, live.came))
        });
        let ((is_large, came), live) = begun.await?;
        if !is_large {
            self.fit(volume, size).await;
        }
        drop(live);
        self.forget_round(volume, came);
        Ok(())
    }

    /// Frees the disk space that is left of a copy received in this turn, unless another one has begun. This is delayed,
    /// since a machine may now be waiting for the volume and the disk.
    fn forget_round(&self, volume: VolumeId, came: u64) {
        let (live, place) = (self.known(volume).live.clone(), self.place(volume));
        tokio::spawn(async move {
            tokio::time::sleep(TIDIES).await;
            let live = live.lock_owned().await;
            if live.came == came {
                let _ = blocking(move || (round::forget(&place), live)).await;
            }
        });
    }

    /// Removes an incomplete copy for which the disk has no room, unless other work on the volume has begun since.
    async fn make_room(&self, volume: VolumeId, turn: u64) -> Result<(), VolumeError> {
        let made = self.with(volume, move |place, live| {
            if live.turn != turn {
                return Ok(());
            }
            recover(place)?;
            if place.note()?.epoch == 0 {
                fs::remove_dir_all(&place.0)?;
            }
            Ok(())
        });
        made.await.map(drop)
    }
}

impl HostVolumes {
    /// Extends a file system to its requested size if possible. The caller excludes other work on the volume.
    async fn fit(&self, volume: VolumeId, size: u64) {
        let resized = async {
            self.prepare_resize(volume).await?;
            check::grow(&self.place(volume), size).await
        };
        match resized.await {
            Ok((grown, mended)) => {
                self.known(volume).note(mended);
                tracing::debug!(volume = %volume.short(), grown, "a volume is to grow");
            }
            // The size is unchanged, and extending it will be tried again.
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(volume = %volume.short(), error, "a file system has not grown");
            }
        }
    }

    /// Mounts the file system for a machine, unless it is known to be beyond repair.
    async fn mount(&self, volume: VolumeId, device: &Arc<Device>) -> Result<OwnedFd, VolumeError> {
        let (known, place) = (self.known(volume), self.place(volume));
        let beyond = || known.beyond.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((at, words)) = beyond().clone()
            && written(&place)? == at
        {
            return Err(VolumeError::Damaged(words));
        }
        match check::mount(device).await {
            Ok((root, mended)) => {
                known.note(mended);
                Ok(root)
            }
            Err(VolumeError::Damaged(words)) => {
                *beyond() = Some((written(&place)?, words.clone()));
                Err(VolumeError::Damaged(words))
            }
            Err(error) => Err(error),
        }
    }
}

/// A copy that is being received.
struct ReceivingCopy {
    copy: Incoming,
    /// The turn of the volume in which it began; it changes when other work begins.
    turn: u64,
    live: Arc<tokio::sync::Mutex<Live>>,
    pace: Arc<Mutex<Pace>>,
}

impl ReceivingCopy {
    /// Sends the digests of some pieces, if the disk has time for that.
    async fn look(self, pieces: Vec<u64>, home: &mut Pipe) -> Result<Self, VolumeError> {
        let pace = self.pace.clone();
        let pace = || pace.lock().unwrap_or_else(PoisonError::into_inner);
        let begun = boottime();
        let is_due = pieces.len() <= SURE || pace().is_due(begun);
        let wanted = if is_due { pieces } else { Vec::new() };
        let (coming, digests) = self.on(move |copy| copy.look(&wanted)).await?;
        if is_due {
            let now = boottime();
            pace().took(now.saturating_sub(begun), now);
        }
        write_record(&mut home.writer, &LookedV1 { digests }).await?;
        stream::flush(&mut home.writer).await?;
        Ok(coming)
    }

    /// Works with the copy's files, unless other work on the volume has begun.
    async fn on<T: Send + 'static>(
        mut self,
        work: impl FnOnce(&mut Incoming) -> io::Result<T> + Send + 'static,
    ) -> Result<(Self, T), VolumeError> {
        let live = self.live.clone().lock_owned().await;
        if live.turn != self.turn {
            return Err(VolumeError::Outrun);
        }
        let done = blocking(move || {
            let done = work(&mut self.copy);
            drop(live);
            done.map(|done| (self, done))
        });
        Ok(done.await??)
    }

    /// Handles a message of the home.
    async fn hear(self, frame: &[u8], home: &mut Pipe, room: AskRoom<'_>) -> Result<Self, VolumeError> {
        stream::unless_refused(frame)?;
        let kind = wire::verify(frame).map_err(StreamError::from)?.0.kind;
        if kind == CompareV1::TYPE {
            let compared: CompareV1 = stream::decode(frame)?;
            let (coming, pieces) = self.on(move |copy| copy.differing(&compared)).await?;
            write_record(&mut home.writer, &DiffersV1 { pieces }).await?;
            stream::flush(&mut home.writer).await?;
            return Ok(coming);
        }
        if kind == CommitV1::TYPE {
            let commit: CommitV1 = stream::decode(frame)?;
            let (coming, ()) = self.on(move |copy| copy.commit(&commit)).await?;
            write_record(&mut home.writer, &TakenV1 { stamp: commit.stamp }).await?;
            stream::flush(&mut home.writer).await?;
            // The home continues meanwhile.
            return Ok(coming.on(Incoming::settle).await?.0);
        }
        if kind == CheckChunksV1::TYPE {
            return self.check(stream::decode(frame)?, home).await;
        }
        if kind == LookV1::TYPE {
            let LookV1 { pieces } = stream::decode(frame)?;
            let count = pieces.len();
            return if count > LOOKED_MAX {
                Err(StreamError::Large(count as u32).into())
            } else {
                self.look(pieces, home).await
            };
        }
        let part: PartV1 = stream::decode(frame)?;
        let length = u64::from(part.count) * BLOCK;
        if !(1..=PIECE).contains(&u64::from(part.count)) || part.first >= BLOCKS_MAX {
            return Err(StreamError::Large(part.count).into());
        }
        let mut bytes = None;
        if part.digest != Digest::default() {
            let needed = length + self.copy.owed();
            if room(needed).is_some_and(|room| room < needed) {
                return Err(VolumeError::NoRoom);
            }
            bytes = read_block(&mut home.reader, &part.digest).await?;
            if bytes.as_ref().is_none_or(|bytes| bytes.len() as u64 != length) {
                return Err(StreamError::Corrupt { digest: part.digest }.into());
            }
        }
        Ok(self.on(move |copy| copy.put(&part, bytes.as_deref())).await?.0)
    }
}

#[async_trait]
impl Volumes for HostVolumes {
    async fn held(&self) -> Result<BTreeMap<VolumeId, Held>, VolumeError> {
        let places: Vec<_> = self.list()?.into_iter().map(|volume| (volume, self.place(volume))).collect();
        let held = |(volume, place): (VolumeId, VolumeDir)| match held(&place) {
            Ok(held) => Some((volume, held)),
            Err(error) => {
                tracing::warn!(volume = %volume.short(), %error, "a volume cannot be read: it is left as it is");
                None
            }
        };
        Ok(blocking(move || places.into_iter().filter_map(held).collect()).await?)
    }

    async fn begin(&self, volume: VolumeId, epoch: u64, begins: Beginning, size: u64) -> Result<(), VolumeError> {
        self.begin_as(volume, (epoch, begins, size), false).await
    }

    async fn begin_use(&self, volume: VolumeId, epoch: u64, begins: Beginning, size: u64) -> Result<(), VolumeError> {
        self.begin_as(volume, (epoch, begins, size), true).await
    }

    async fn attach(&self, volume: VolumeId, copied: bool) -> Result<Attached, VolumeError> {
        let (tracer, can_verify) = (copied.then(|| self.tracer()), self.handles_damage());
        let attached = self.with(volume, move |place, live| {
            if let Some(tracer) = &tracer {
                let log = fs::File::open(place.file(DIRTY));
                integrity::start_tracing(place, live, tracer.as_ref(), can_verify)?;
                // If the disk fails and is mounted again, the log must not claim that the volume was unused.
                log.iter().try_for_each(fs::File::sync_data)?;
            } else if live.watch.is_none() {
                place.remove(DIRTY)?;
            }
            live.begun = None;
            let (device, note) = (live.open(place)?, place.note()?);
            if note.stamp.is_some() {
                place.set_note(VolumeNote { stamp: None, ..note })?;
            }
            Ok(device)
        });
        let (device, live) = attached.await?;
        // The machine mounts the same file system, so the work of mounting is done only once.
        let root = self.mount(volume, &device).await?;
        let mended = self.known(volume).mended.lock().unwrap_or_else(PoisonError::into_inner).take();
        Ok(Attached { device: device.path.clone(), mended, held: Box::new((root, live)) })
    }

    async fn join(&self, volume: VolumeId, node: NodeId, copy: Pipe) -> Result<(), VolumeError> {
        let (known, tracer, can_verify) = (self.known(volume), self.tracer(), self.handles_damage());
        let live = known.live.clone().lock_owned().await;
        self.check_undamaged(volume).await?;
        let watched = self.on(volume, live, move |place, live| {
            Ok(integrity::start_tracing(place, live, tracer.as_ref(), can_verify)?)
        });
        let ((), mut live) = watched.await?;
        let mut joined = live.join(node, copy, &mut known.hurry.subscribe()).await;
        if joined.is_ok() {
            joined = self.verify_primary(volume, &mut live, node).await;
        }
        if joined.is_err() {
            // Releases the device, which was opened only for this copy.
            drop(live.leave(node));
        }
        joined
    }

    async fn round_set(&self, set: &super::SetRound<'_>) -> Result<Vec<Round>, VolumeError> {
        self.send_set(set).await
    }

    async fn compare(&self, volume: VolumeId) -> Result<Compared, VolumeError> {
        let known = self.known(volume);
        let mut progress = known.progress.lock().await;
        let pace = || self.pace.lock().unwrap_or_else(PoisonError::into_inner);
        if !progress.values().any(Progress::is_urgent) && !pace().is_due(boottime()) {
            return Ok(Compared::default());
        }
        let mut live = known.live.clone().lock_owned().await;
        let begun = boottime();
        let compared = live.compare(&mut progress, self.handles_damage(), &mut known.hurry.subscribe()).await;
        let now = boottime();
        pace().took(now.saturating_sub(begun), now);
        let compared = compared?;
        if compared.own > 0 && self.handles_damage() {
            self.mark_corrupt(volume, compared.own).await?;
        }
        Ok(compared)
    }

    async fn check_copy(&self, volume: VolumeId, node: NodeId, first_chunk: u64) -> Result<CopyCheck, VolumeError> {
        if !self.handles_damage() {
            return Ok(CopyCheck::Finished);
        }
        let known = self.known(volume);
        let mut live = known.live.lock().await;
        live.check_copy(node, first_chunk, &mut known.hurry.subscribe()).await
    }

    fn set_feature_level(&self, level: u32) {
        self.handles_damage.store(level >= VOLUME_DAMAGE_LEVEL, Ordering::Relaxed);
    }

    async fn verify(&self, volume: VolumeId, epoch: u64) -> Result<(), VolumeError> {
        self.verify_copy(volume, epoch).await
    }

    async fn damage(&self, volume: VolumeId) -> Option<Damage> {
        self.find_damage(volume).await.ok()?
    }

    async fn accept_damage(&self, volume: VolumeId) -> Result<(), VolumeError> {
        let accepted = self.with(volume, move |place, live| {
            live.close();
            Ok(damage::clear(place)?)
        });
        accepted.await.map(drop)
    }

    async fn ailing(&self, volume: VolumeId) -> Option<String> {
        let place = self.place(volume);
        let looked = blocking(move || {
            let (_, found) = place.superblock().ok()?;
            match found {
                Some(found) if found.has_errors => Some(ERRORS.to_owned()),
                // While it is mounted, the kernel may be writing the superblock.
                Some(found) if !found.is_whole && !is_in_use(&place).ok()? => Some(ERRORS.to_owned()),
                Some(_) => place.truncation(),
                None => Some("there is no file system in its file".to_owned()),
            }
        });
        looked.await.ok()?
    }

    async fn unsent(&self, volume: VolumeId) -> Result<u64, VolumeError> {
        self.known(volume).live.clone().lock_owned().await.unsent().await
    }

    async fn rest(&self, volume: VolumeId) {
        let Some(device) = self.known(volume).live.clone().lock_owned().await.device.clone() else { return };
        let unmounted = async {
            while matches!(device.claim(), Ok(None)) {
                tokio::time::sleep(GLANCE).await;
            }
        };
        if tokio::time::timeout(REST_MAX, unmounted).await.is_err() {
            tracing::warn!(volume = %volume.short(), "its machine is down, and it is mounted still");
        }
    }

    async fn pass_on(&self, volume: VolumeId, stamp: Stamp) -> Result<(), VolumeError> {
        let passed = self.with(volume, move |place, _| match place.note()?.epoch == stamp.epoch {
            true => Ok(place.set_note(VolumeNote { epoch: stamp.epoch, stamp: Some(stamp) })?),
            false => Ok(()),
        });
        passed.await.map(drop)
    }

    async fn leave(&self, volume: VolumeId, node: NodeId) {
        let pipe = self.known(volume).live.clone().lock_owned().await.leave(node);
        if let Some(mut pipe) = pipe {
            let _ = stream::finish(&mut pipe.writer).await;
        }
    }

    async fn receive(&self, volume: VolumeId, mut home: Pipe, room: AskRoom<'_>) -> Result<(), VolumeError> {
        let opened = self.with(volume, move |place, live| {
            if is_in_use(place)? {
                return Err(VolumeError::InUse);
            }
            live.close();
            live.came = live.turn;
            Ok((Incoming::open(place.clone())?, live.turn))
        });
        let ((copy, turn), live) = opened.await?;
        drop(live);
        write_record(&mut home.writer, &HaveV1 { stamp: copy.stamp() }).await?;
        stream::flush(&mut home.writer).await?;
        let mut coming = ReceivingCopy { copy, turn, live: self.known(volume).live.clone(), pace: self.pace.clone() };
        while let Some(frame) = read_frame(&mut home.reader, ROUND_MAX).await? {
            coming = match self.dispatch(coming, &frame, &mut home, &mut *room).await {
                Err(error) if error.is_disk_full() => {
                    // The home gets the reason even if freeing the space fails.
                    let _ = self.make_room(volume, turn).await;
                    write_record(&mut home.writer, &Refusal::from(&error)).await?;
                    stream::finish(&mut home.writer).await?;
                    return Err(error);
                }
                heard => heard?,
            };
        }
        drop(coming);
        self.forget_round(volume, turn);
        Ok(())
    }

    async fn own(&self, volume: VolumeId, epoch: u64) -> Result<(), VolumeError> {
        let owned = self.with(volume, move |place, live| {
            live.close();
            Ok(place.set_note(VolumeNote { epoch, stamp: None })?)
        });
        owned.await.map(drop)
    }

    async fn grow(&self, volume: VolumeId, size: u64) -> Result<(), VolumeError> {
        let grown = self.with(volume, move |place, live| {
            let is_large = place.has_size(size)?;
            if !is_large && !is_in_use(place)? {
                live.close();
            }
            Ok(is_large)
        });
        let (is_large, live) = grown.await?;
        if !is_large {
            self.fit(volume, size).await;
        }
        drop(live);
        Ok(())
    }

    async fn set_aside(&self, volume: VolumeId) -> Result<(), VolumeError> {
        let aside = self.with(volume, move |place, live| {
            if is_in_use(place)? {
                return Err(VolumeError::InUse);
            }
            live.close();
            Ok(place.set_aside()?)
        });
        aside.await.map(drop)
    }

    async fn tidy(&self, before_ms: u64) {
        let places = self.places();
        let tidied = blocking(move || places.iter().try_for_each(|place| place.tidy(before_ms))).await;
        if let Err(error) | Ok(Err(error)) = tidied {
            tracing::warn!(%error, "a damaged file system that was set aside stays");
        }
    }

    async fn size(&self, volume: VolumeId) -> Option<u64> {
        let place = self.place(volume);
        blocking(move || place.size()).await.ok()?.ok()?
    }

    async fn remove(&self, volume: VolumeId) -> Result<(), VolumeError> {
        let removed = self.with(volume, move |place, live| {
            if is_in_use(place)? {
                return Err(VolumeError::InUse);
            }
            live.close();
            match fs::remove_dir_all(&place.0) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
                _ => Ok(()),
            }
        });
        removed.await.map(drop)
    }

    async fn describe(&self, volume: VolumeId, about: About) -> Result<(), VolumeError> {
        let described = self.with(volume, move |place, _| Ok(kept::describe(place, &about)?));
        described.await.map(drop)
    }

    async fn save_record(&self, record: VolumeRecord) -> Result<(), VolumeError> {
        self.with(record.id, move |dir, _| Ok(kept::save_record(dir, &record)?)).await.map(drop)
    }

    async fn kept_record(&self, id: VolumeId) -> Option<VolumeRecord> {
        let root = self.root.clone();
        blocking(move || kept::saved_record(&root, id)).await.ok()?
    }

    async fn kept(&self) -> Result<Vec<Kept>, VolumeError> {
        let root = self.root.clone();
        Ok(blocking(move || kept::list(&root)).await??)
    }

    async fn keep(&self, volume: VolumeId, aside: Aside, copied: bool) -> Result<bool, VolumeError> {
        let kept = self.with(volume, move |place, live| {
            // A content that other nodes have as well is updated in place.
            if copied && !kept::is_last(place)? {
                return Ok(false);
            }
            if is_in_use(place)? {
                return Err(VolumeError::InUse);
            }
            live.close();
            let is_kept = kept::keep(place, volume, &aside)?;
            if is_kept
                && copied
                && let Err(error) = kept::seed(place, volume, aside.id)
            {
                tracing::debug!(volume = %volume.short(), %error, "a copy begins with nothing");
            }
            Ok(is_kept)
        });
        kept.await.map(|(is_kept, _)| is_kept)
    }

    async fn restore(&self, kept: VolumeId, at: (VolumeId, u64), aside: Aside) -> Result<(), VolumeError> {
        let restored = self.with(at.0, move |place, live| {
            if is_in_use(place)? {
                return Err(VolumeError::InUse);
            }
            live.close();
            kept::restore(kept, place, at, &aside)
        });
        restored.await.map(drop)
    }

    async fn remove_kept(&self, kept: VolumeId) -> Result<(), VolumeError> {
        let root = self.root.clone();
        blocking(move || kept::remove(&root, kept)).await?
    }

    async fn adopt(&self, data_dir: PathBuf, aside: Aside) -> Result<usize, VolumeError> {
        let root = self.root.clone();
        blocking(move || kept::adopt(&root, &data_dir, &aside)).await?
    }

    async fn folder(&self, path: &str) -> Result<String, Refusal> {
        folder::checked(path, &self.own).await
    }

    fn file(&self, volume: VolumeId) -> Option<PathBuf> {
        Some(self.place(volume).file(IMAGE))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn nobody_begins_with_a_volume_on_which_a_round_that_was_called_off_still_works() {
        let (directory, volume) = (tempfile::tempdir().unwrap(), VolumeId([7; 16]));
        let volumes = HostVolumes::new(directory.path().join("volumes"), "test".into());
        let working = volumes.known(volume).live.lock().await.working.clone();
        let round = working.lock_owned().await;
        let mut removing = pin!(volumes.remove(volume));
        assert!(timeout(Duration::from_millis(20), &mut removing).await.is_err(), "its device is in use");
        drop(round);
        removing.await.unwrap();
    }
}
