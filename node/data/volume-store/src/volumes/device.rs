//! Loop devices, with which the kernel mounts the file of a volume.
//!
//! A device is released automatically when it is neither open nor mounted, so a crash leaves none behind. A file never has
//! two devices: they would overwrite each other's data.
//!
//! Devices use direct I/O where they can. Some kernels report a buffered write as complete although the host's disk
//! filled up during it, so the file of a buffered device has its space reserved.
#![expect(unsafe_code, reason = "no dependency wraps these system calls")]
#![expect(clippy::disallowed_methods, reason = "loop devices are not simulated")]

use std::fs::{self, File, Metadata, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use fabric::Digest;
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use rustix::fs::{FallocateFlags, OFlags, fallocate};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen,
};
use smartnode_data_io::space::{DiskSpace, space, watermarks};
use smartnode_sync_volumes::server::{Parent, store_of};

use super::btrfs;
use super::child::{self, Call};
use super::gate::Gate;
use super::superblock::{self, Superblock};

/// Major number of loop devices.
pub(crate) const MAJOR: u32 = 7;
/// Attempts to claim a free loop device, since another process may take it first.
const ATTACH_ATTEMPTS: u32 = 16;
/// The smallest block size of a device, which suits every volume.
const SECTOR_BYTES: u32 = 512;

// Constants from linux/loop.h, linux/fs.h and fs/ext4/ext4.h.
const LOOP_GET_STATUS64: u32 = 0x4C05;
const LOOP_SET_CAPACITY: u32 = 0x4C07;
const LOOP_SET_DIRECT_IO: u32 = 0x4C08;
const LOOP_SET_BLOCK_SIZE: u32 = 0x4C09;
const LOOP_CONFIGURE: u32 = 0x4C0A;
const LOOP_CTL_GET_FREE: u32 = 0x4C82;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
const LO_FLAGS_DIRECT_IO: u32 = 16;
const EXT4_IOC_RESIZE_FS: u32 = 0x4008_6610;

#[repr(C)]
struct LoopInfo {
    device: u64,
    inode: u64,
    rdevice: u64,
    offset: u64,
    size_limit: u64,
    number: u32,
    encrypt_type: u32,
    encrypt_key_size: u32,
    flags: u32,
    file_name: [u8; 64],
    crypt_name: [u8; 64],
    encrypt_key: [u8; 32],
    init: [u64; 2],
}

const NO_INFO: LoopInfo = LoopInfo {
    device: 0,
    inode: 0,
    rdevice: 0,
    offset: 0,
    size_limit: 0,
    number: 0,
    encrypt_type: 0,
    encrypt_key_size: 0,
    flags: 0,
    file_name: [0; 64],
    crypt_name: [0; 64],
    encrypt_key: [0; 32],
    init: [0; 2],
};

#[repr(C)]
struct LoopConfig {
    file: u32,
    block_size: u32,
    info: LoopInfo,
    reserved: [u64; 8],
}

/// Calls `ioctl`. The kernel reads or fills `argument`.
pub(crate) fn ioctl<T>(fd: impl AsFd, request: u32, argument: Option<&mut T>) -> io::Result<u32> {
    let argument = argument.map_or(std::ptr::null_mut(), std::ptr::from_mut);
    // SAFETY: each caller passes the argument that its request takes, with the kernel's layout, and it outlives the call.
    let result = unsafe { libc::ioctl(fd.as_fd().as_raw_fd(), request as _, argument) };
    u32::try_from(result).map_err(|_| io::Error::last_os_error())
}

/// Calls an `ioctl` whose argument is a number.
fn ioctl_with_value(fd: impl AsFd, request: u32, value: u32) -> io::Result<()> {
    // SAFETY: each caller passes a request that does not use its argument as an address.
    let result = unsafe { libc::ioctl(fd.as_fd().as_raw_fd(), request as _, libc::c_ulong::from(value)) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Whether a reservation leaves half of the space that the disk has above its high watermark.
fn can_reserve(disk: DiskSpace, bytes: u64) -> bool {
    bytes <= disk.free_bytes.saturating_sub(watermarks(disk.total_bytes).high) / 2
}

/// Allocates the holes of a file.
fn reserve_space(image: &Path) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(image)?;
    let meta = file.metadata()?;
    let missing_bytes = meta.len().saturating_sub(meta.blocks() * 512);
    if missing_bytes == 0 {
        return Ok(());
    }
    if !space(image).is_some_and(|disk| can_reserve(disk, missing_bytes)) {
        return Err(io::ErrorKind::StorageFull.into());
    }
    Ok(fallocate(&file, FallocateFlags::KEEP_SIZE, 0, meta.len())?)
}

/// The tag that identifies a file's device. It includes the inode: by path alone, nodes in different containers of one
/// host would mistake each other's volumes for their own.
fn device_tag(image: &Path, inode: u64) -> [u8; 64] {
    let mut tag = [0; 64];
    let name = format!("smartnode-{}", Digest::of(&[image.as_os_str().as_bytes(), &inode.to_le_bytes()].concat()));
    tag[..50].copy_from_slice(&name.as_bytes()[..50]);
    tag
}

/// Opens a volume's content for writing. Also returns whether that is the FUSE file of its block server.
pub(super) fn open_content(image: &Path) -> io::Result<(File, bool)> {
    let not_running = || io::Error::other("the volume's block server is not running");
    let parent = store_of(image).map(|dir| Parent::find(dir).ok_or_else(not_running)).transpose()?;
    let path = parent.map_or_else(|| image.to_owned(), |parent| parent.content());
    Ok((OpenOptions::new().read(true).write(true).open(path)?, parent.is_some()))
}

/// A loop device for the file of a volume. It exists at least as long as this value.
#[derive(Debug)]
pub(crate) struct Device {
    file: File,
    pub path: PathBuf,
    /// Minor number.
    pub number: u32,
    pub gate: Gate,
    /// Whether a block server stands between the device and the file.
    pub is_served: bool,
}

impl Device {
    /// Returns the loop device for `image`, attaching a free one if needed. The path must be absolute. Fails if no loop
    /// device is available.
    pub(crate) fn attach(image: &Path) -> io::Result<Self> {
        let device = Self::find_or_create(image)?;
        device.reserve_if_buffered(image);
        Ok(device)
    }

    fn find_or_create(image: &Path) -> io::Result<Self> {
        let meta = fs::metadata(image)?;
        if let Some(device) = Self::find_attached(image, &meta)? {
            return Ok(device);
        }
        let (file, is_served) = open_content(image)?;
        let control = OpenOptions::new().read(true).write(true).open("/dev/loop-control").map_err(|error| {
            let message = format!("failed to open /dev/loop-control on this host: {error}");
            if matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM)) {
                return io::Error::other(message);
            }
            let remedy = "volumes need the kernel module loop: modprobe loop";
            io::Error::other(fabric::MissingRequirement(format!("{message}; {remedy}")))
        })?;
        let wants_direct_io = is_served || !btrfs::has_checksums(&file);
        for _ in 0..ATTACH_ATTEMPTS {
            let number = ioctl::<u8>(&control, LOOP_CTL_GET_FREE, None)?;
            let device = Device { is_served, ..Self::open(number, true)? };
            let flags = LO_FLAGS_AUTOCLEAR | if wants_direct_io { LO_FLAGS_DIRECT_IO } else { 0 };
            let info = LoopInfo { flags, file_name: device_tag(image, meta.ino()), ..NO_INFO };
            // The default block size depends on the kernel's version, and may exceed that of the volume.
            let block_size = if is_served { 0 } else { SECTOR_BYTES };
            let mut config = LoopConfig { file: file.as_raw_fd().unsigned_abs(), block_size, info, reserved: [0; 8] };
            match ioctl(&device.file, LOOP_CONFIGURE, Some(&mut config)) {
                Ok(_) if wants_direct_io && !is_served => return device.match_disk_block_size(&file).map(|()| device),
                Ok(_) => return Ok(device),
                // Another process took the device first.
                Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {}
                Err(error) => return Err(error),
            }
        }
        Err(io::Error::new(io::ErrorKind::ResourceBusy, "other processes claimed all free loop devices"))
    }

    /// The kernel silently uses buffered I/O if a device has smaller blocks than the disk. Selects the smallest block
    /// size that allows direct I/O, up to that of the volume's file system.
    fn match_disk_block_size(&self, content: &File) -> io::Result<()> {
        if self.is_direct()? {
            return Ok(());
        }
        let mut block = [0; superblock::BYTES];
        // The mount reports a volume that cannot be read.
        let read = content.read_exact_at(&mut block, superblock::OFFSET);
        let Some(volume_bytes) = read.ok().and_then(|()| superblock::block_bytes(&block)) else { return Ok(()) };
        for bytes in [1024, 2048, 4096].into_iter().filter(|bytes| *bytes <= volume_bytes) {
            let switched = ioctl_with_value(&self.file, LOOP_SET_BLOCK_SIZE, bytes)
                .and_then(|()| ioctl_with_value(&self.file, LOOP_SET_DIRECT_IO, 1));
            if switched.is_ok() && self.is_direct()? {
                return Ok(());
            }
        }
        ioctl_with_value(&self.file, LOOP_SET_BLOCK_SIZE, SECTOR_BYTES)
    }

    fn is_direct(&self) -> io::Result<bool> {
        let mut info = NO_INFO;
        ioctl(&self.file, LOOP_GET_STATUS64, Some(&mut info))?;
        Ok(info.flags & LO_FLAGS_DIRECT_IO != 0)
    }

    /// Reserves the space of a buffered device's file. A volume that is too large for that stays usable.
    pub(crate) fn reserve_if_buffered(&self, image: &Path) {
        if self.is_served {
            return;
        }
        let reserved = self.is_direct().and_then(|is_direct| if is_direct { Ok(()) } else { reserve_space(image) });
        if let Err(error) = reserved {
            tracing::warn!(path = %image.display(), %error, "failed to reserve space for a volume with buffered I/O");
        }
    }

    /// Switches a file's existing device to buffered I/O if [`btrfs`] needs that, and reserves its space. Versions
    /// before 0.6 always used direct I/O, and their devices outlive an upgrade.
    pub(crate) fn correct_io_mode(image: &Path) -> io::Result<()> {
        let Some(device) = Self::find(image)?.filter(|device| !device.is_served) else { return Ok(()) };
        if btrfs::has_checksums(&File::open(image)?) {
            ioctl_with_value(&device.file, LOOP_SET_DIRECT_IO, 0)?;
        }
        device.reserve_if_buffered(image);
        Ok(())
    }

    /// The existing device of a file, if there is one.
    pub(crate) fn find(image: &Path) -> io::Result<Option<Self>> {
        let Some(found) = fabric::if_found(fs::metadata(image))? else { return Ok(None) };
        Self::find_attached(image, &found)
    }

    fn find_attached(image: &Path, meta: &Metadata) -> io::Result<Option<Self>> {
        for entry in fs::read_dir("/sys/block")? {
            let entry = entry?;
            let name = entry.file_name();
            let number = name.to_str().and_then(|name| name.strip_prefix("loop")?.parse().ok());
            let Some(number) = number.filter(|_| entry.path().join("loop/backing_file").exists()) else { continue };
            let Ok(device) = Self::open(number, false) else { continue };
            if let Some(info) = device.status_if_backed_by(image, meta) {
                return Ok(Some(Device { is_served: info.inode != meta.ino(), ..device }));
            }
        }
        Ok(None)
    }

    fn status_if_backed_by(&self, image: &Path, meta: &Metadata) -> Option<LoopInfo> {
        let mut info = NO_INFO;
        // The device may have been released meanwhile. Match by tag or by inode, since the file's path or its file
        // system's device number may have changed.
        let has_status = ioctl(&self.file, LOOP_GET_STATUS64, Some(&mut info)).is_ok();
        let is_match =
            info.file_name == device_tag(image, meta.ino()) || (info.inode, info.device) == (meta.ino(), meta.dev());
        (has_status && is_match).then_some(info)
    }

    /// Whether the device with this number may still write to the file. Unlike [`Device::is_mounted`], this covers the
    /// last writes of an unmount.
    pub(crate) fn is_attached(number: u32, image: &Path) -> bool {
        match fs::metadata(image)
            .and_then(|meta| Ok(Self::open(number, false)?.status_if_backed_by(image, &meta).is_some()))
        {
            Ok(is_attached) => is_attached,
            Err(error) => !matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENXIO)),
        }
    }

    /// The files of all loop devices on this host.
    pub(crate) fn backing_files() -> io::Result<Vec<PathBuf>> {
        let file = |entry: fs::DirEntry| fs::read_to_string(entry.path().join("loop/backing_file")).ok();
        Ok(fs::read_dir("/sys/block")?.flatten().filter_map(file).map(|path| path.trim_end().into()).collect())
    }

    fn open(number: u32, writable: bool) -> io::Result<Self> {
        let path = PathBuf::from(format!("/dev/loop{number}"));
        if !path.exists() {
            // Needed on hosts without devtmpfs.
            let mode = Mode::S_IRUSR | Mode::S_IWUSR;
            match mknod(path.as_path(), SFlag::S_IFBLK, mode, makedev(MAJOR.into(), number.into())) {
                Ok(()) | Err(nix::errno::Errno::EEXIST) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Device {
            file: OpenOptions::new().read(true).write(writable).open(&path)?,
            path,
            number,
            gate: Gate::default(),
            is_served: false,
        })
    }

    /// Whether the device's file system is mounted anywhere.
    pub(crate) fn is_mounted(&self) -> bool {
        Path::new("/sys/fs/ext4").join(format!("loop{}", self.number)).exists()
    }

    /// Opens the device exclusively, which prevents mounting until the returned file is closed. Returns `None` if the
    /// device is mounted.
    pub(crate) fn open_exclusive(&self) -> io::Result<Option<File>> {
        match OpenOptions::new().read(true).custom_flags(libc::O_EXCL).open(&self.path) {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => Ok(None),
            claimed => claimed.map(Some),
        }
    }

    /// Creates a detached mount, and opens its root directory. Machines mount the same file system.
    pub(crate) fn mount_root(&self) -> io::Result<OwnedFd> {
        let context = fsopen("ext4", FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_set_string(&context, "source", &self.path)?;
        // The file was sparse when the file system was created, so its unwritten inode tables are already zeros.
        fsconfig_set_flag(&context, "noinit_itable")?;
        fsconfig_create(&context)?;
        let attributes = MountAttrFlags::MOUNT_ATTR_NODEV | MountAttrFlags::MOUNT_ATTR_NOSUID;
        let mount = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Ok(rustix::fs::openat(&mount, ".", flags, rustix::fs::Mode::empty())?)
    }

    /// Like [`Device::mount_root`], but only if the file system is mounted already.
    pub(crate) fn root_if_mounted(&self) -> io::Result<Option<OwnedFd>> {
        self.is_mounted().then(|| self.mount_root()).transpose()
    }

    /// Writes the dirty pages of a mounted file system to the device.
    pub(crate) fn flush(&self) -> io::Result<()> {
        self.root_if_mounted()?.map_or(Ok(()), |root| self.sync_file_system(root))
    }

    pub(crate) fn sync_file_system(&self, root: impl AsFd) -> io::Result<()> {
        if self.is_served { child::call(root, Call::SyncFileSystem) } else { Ok(rustix::fs::syncfs(root)?) }
    }

    /// Makes the writes to the device durable.
    pub(crate) fn sync(&self) -> io::Result<()> {
        if self.is_served { child::call(&self.file, Call::Sync) } else { self.file.sync_all() }
    }

    /// Extends the mounted file system after its backing file has grown, and flushes the change.
    ///
    /// # Errors
    /// `PermissionDenied` if the node lacks `CAP_SYS_RESOURCE`. The file system must then be resized while unmounted.
    pub(crate) fn grow(&self, root: impl AsFd, blocks: u64) -> io::Result<()> {
        self.update_capacity()?;
        let mut blocks = blocks;
        ioctl(&root, EXT4_IOC_RESIZE_FS, Some(&mut blocks))?;
        self.sync_file_system(root)?;
        self.sync()
    }

    /// Updates the length of the device to that of its file.
    pub(crate) fn update_capacity(&self) -> io::Result<()> {
        ioctl::<u8>(&self.file, LOOP_SET_CAPACITY, None).map(drop)
    }

    /// Whether the file system is marked as having errors, by the kernel or by its last check.
    pub(crate) fn has_errors(&self) -> io::Result<bool> {
        let mut block = [0; superblock::BYTES];
        self.file.read_exact_at(&mut block, superblock::OFFSET)?;
        Ok(Superblock::parse(&block).is_some_and(|found| found.has_errors))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservation_never_fills_the_disk() {
        let disk = |free_bytes| DiskSpace { total_bytes: 100 << 30, free_bytes };
        assert!(can_reserve(disk(50 << 30), 20 << 30));
        assert!(!can_reserve(disk(50 << 30), 25 << 30));
        assert!(!can_reserve(disk(2 << 30), 1));
    }

    #[test]
    fn ioctl_structs_match_the_kernel_layout() {
        assert_eq!((size_of::<LoopInfo>(), size_of::<LoopConfig>()), (232, 304));
        let mark = device_tag(Path::new("/var/lib/smartnode/volumes/x/image"), 7);
        assert!(mark.starts_with(b"smartnode-") && mark[49] != 0 && mark[50] == 0);
    }
}
