//! A machine's root file system: an overlay that the supervisor mounts and the machine's PID 1 enters.
//!
//! Machines with different host UIDs share an image through idmapped mounts, so nothing is copied or chowned. The
//! supervisor mounts the overlay with host privileges in its own mount namespace, so the mount disappears when the
//! supervisor exits. Image paths are only resolved after `pivot_root`, where no symlink can reach the host.
#![expect(clippy::disallowed_methods, reason = "works inside the machine's root, not in the data directory")]

mod cgroupfs;
pub(crate) mod devices;
mod external;
mod file_store;
mod injected;
mod nested;
pub(crate) mod standard_files;
mod subpath;
pub(crate) mod sysctl;
mod system_mounts;
pub(crate) mod volumes;

use std::ffi::{CStr, CString};
use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::PermissionsExt;

use fabric::model::{EngineImage, Init, MachineOptions, VolumeMount};
use nix::fcntl::OFlag;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::Mode;
use nix::unistd::{chdir, chown, fchdir, pivot_root};

use self::system_mounts::SystemMounts;
use super::SecretFiles;
use super::record::{ENGINE, LOWER, LaunchRecord, MERGED, SOCKETS, UPPER, WORK};
use super::sys::{self, attr};

/// Terminal of the machine's main process.
const CONSOLE: &str = "/dev/console";
/// Path and content of the files that are created if the image lacks them.
pub(crate) const ACCOUNT_FILES: [(&str, &str); 2] =
    [("/etc/passwd", "root:x:0:0:root:/root:/bin/sh\n"), ("/etc/group", "root:x:0:\n")];

/// Prefixes an error with the step that failed.
fn io_context<T>(step: impl std::fmt::Display, result: io::Result<T>) -> io::Result<T> {
    result.map_err(|error| io::Error::new(error.kind(), format!("{step}: {error}")))
}

fn nix_context<T>(step: impl std::fmt::Display, result: nix::Result<T>) -> io::Result<T> {
    io_context(step, result.map_err(io::Error::from))
}

/// Gives the calling process its own mount namespace. Host mounts propagate into it, but not back.
pub(crate) fn unshare_mounts() -> io::Result<()> {
    nix_context("failed to create a mount namespace", nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS))?;
    nix_context(
        "failed to make mounts private",
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_SLAVE | MsFlags::MS_REC, None::<&str>),
    )
}

/// Mounts the overlay of image and writable layer at `./merged`. The layer is in the relative directory `disk`.
///
/// The root user of `user_ns` will own the image's files; `uid_base` is its host UID. `engine` is layered over the
/// image, so that its binary finds its own libraries.
///
/// # Errors
/// Fails, among other causes, if the image's file system lacks idmapped mounts.
pub(crate) fn mount_overlay(
    image: &CStr,
    engine: Option<&EngineImage>,
    user_ns: &OwnedFd,
    uid_base: u32,
    disk: &str,
) -> io::Result<()> {
    let [upper, work] = [UPPER, WORK].map(|layer| format!("{disk}/{layer}"));
    for dir in [LOWER, MERGED, &upper, &work].into_iter().chain(engine.map(|_| ENGINE)) {
        match fs::create_dir(dir) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return io_context(dir, Err(error)),
            _ => {}
        }
    }
    // The root of the overlay has the owner of the upper layer's root.
    nix_context(
        "failed to chown the writable layer",
        chown(upper.as_str(), Some(uid_base.into()), Some(uid_base.into())),
    )?;
    io_context("failed to chmod the writable layer", fs::set_permissions(&upper, fs::Permissions::from_mode(0o755)))?;
    mount_image(image, user_ns, c"lower")?;
    if let Some(engine) = engine {
        mount_image(&CString::new(engine.root.as_bytes())?, user_ns, c"engine")?;
    }
    let (upper, work) = (CString::new(upper)?, CString::new(work)?);
    // Use relative paths, because overlayfs would treat a colon in the data directory's path as a layer separator.
    let options = [
        (c"lowerdir", if engine.is_some() { c"engine:lower" } else { c"lower" }),
        (c"upperdir", &*upper),
        (c"workdir", &*work),
        (c"source", c"smartnode"),
        // Some kernels enable this by default. A chmod would then copy only metadata into the layer and leave the
        // content in the image, so the layer could not be moved.
        (c"metacopy", c"off"),
        // Do not create redirects for renamed directories, which would also leave their content in the image. Still
        // follow those in a layer received from another host.
        (c"redirect_dir", c"follow"),
    ];
    let overlay = sys::new_mount(c"overlay", &options, attr::NODEV)?;
    io_context("failed to mount the overlay", sys::attach_mount(&overlay, c"merged"))
}

/// Mounts an unpacked image read-only, idmapped to the machine's UIDs.
fn mount_image(image: &CStr, user_ns: &OwnedFd, at: &CStr) -> io::Result<()> {
    let mount = io_context("failed to open the image", sys::clone_mount(image, false))?;
    let flags = attr::IDMAP | attr::RDONLY | attr::NODEV;
    io_context(
        "failed to create an idmapped mount of the image (requires a file system such as ext4, xfs or btrfs)",
        sys::set_mount_attr(&mount, flags, Some(user_ns)),
    )?;
    io_context("failed to mount the image", sys::attach_mount(&mount, at))
}

/// Opens the root of a stopped machine, which keeps it mounted until the descriptor is closed. Unmounting an overlay
/// syncs the whole host disk, which would delay the release of the machine's volumes and stall other users of the disk.
/// Returns `None` if the root was never mounted, or is in a volume, which must be released immediately.
pub(crate) fn pin_root(options: &MachineOptions) -> Option<OwnedFd> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let root = options.root_disk().is_none().then(|| nix::fcntl::open(MERGED, flags, Mode::empty()));
    root?.ok()
}

/// Flushes the file systems and block devices that the machine can write to, through the supervisor's mounts. Continues
/// after an error, and returns the first.
pub(crate) fn flush(options: &MachineOptions) -> io::Result<()> {
    let mut result = Ok(());
    // An overlay flushes the file system of its writable layer.
    for dir in std::iter::once(MERGED.to_owned()).chain(volumes::writable_mounts(options)) {
        let flushed = fs::File::open(&dir).and_then(|root| Ok(rustix::fs::syncfs(root)?));
        result = result.and(io_context(dir, flushed));
    }
    result.and(devices::flush(&options.devices))
}

/// Detached mounts that a machine's PID 1 opens before `pivot_root` makes their host paths unreachable.
#[derive(Debug)]
pub(crate) struct RootMounts {
    /// The machine's root directory.
    tree: OwnedFd,
    /// Devices of the host, each with its path in the machine.
    devices: Vec<(String, OwnedFd)>,
    volumes: Vec<(VolumeMount, OwnedFd)>,
    /// The node's socket directory.
    sockets: Option<OwnedFd>,
}

impl RootMounts {
    /// Adds the main process's terminal as the machine's `/dev/console`. If the terminal has no path on this host, the
    /// process still gets it, but not under that name.
    pub(crate) fn add_console(&mut self, terminal: &OwnedFd) -> io::Result<()> {
        let Ok(name) = nix::unistd::ttyname(terminal) else { return Ok(()) };
        let name = CString::new(name.into_os_string().into_vec())?;
        self.devices.push((CONSOLE.to_owned(), io_context(CONSOLE, sys::clone_mount(&name, false))?));
        Ok(())
    }
}

/// Changes into `./merged` and clones that mount along with the device and volume mounts.
///
/// Mounts from the supervisor's namespace are locked, so only a clone can become the root. Must run before the process
/// changes its user, because only the host's root may traverse the path.
pub(crate) fn open_root(options: &MachineOptions) -> io::Result<RootMounts> {
    let (devices, volumes) = (devices::clone_mounts(&options.devices)?, volumes::clone_mounts(options)?);
    let sockets = match !options.kv.is_empty() || (options.engine && std::path::Path::new(SOCKETS).is_dir()) {
        false => None,
        true => Some(io_context(SOCKETS, sys::clone_mount(&CString::new(SOCKETS)?, false))?),
    };
    nix_context("failed to enter the root file system", chdir(MERGED))?;
    Ok(RootMounts {
        tree: io_context("failed to open the root file system", sys::clone_mount(c".", true))?,
        devices,
        volumes,
        sockets,
    })
}

/// Makes `root` the root directory, with /proc, /sys and /dev of the calling process's namespaces. The process must
/// be the machine's root user, and in the directory where [`open_root`] left it.
pub(crate) fn enter(root: &RootMounts, launch: &LaunchRecord) -> io::Result<()> {
    let options = &launch.spec.options;
    let parts = SystemMounts::create(options.shm_bytes, options.guarded)?;
    io_context("failed to mount the root file system", sys::attach_mount(&root.tree, c"."))?;
    nix_context("failed to enter the root file system", fchdir(&root.tree))?;
    // With both arguments the same, `pivot_root` mounts the old root on top of the new one, from where it is unmounted
    // next.
    nix_context("failed to pivot to the new root", pivot_root(".", "."))?;
    nix_context("failed to unmount the old root", umount2(".", MntFlags::MNT_DETACH))?;
    nix_context("failed to enter the root file system", chdir("/"))?;
    parts.attach()?;
    system_mounts::attach_devices(&root.devices)?;
    let delegate = options.init == Init::Systemd;
    // A failure is fatal only for systemd. Other processes still run without cgroupfs, and assume that they have the
    // host's resources.
    cgroupfs::mount_cgroups(delegate)
        .or_else(|error| if delegate { io_context("failed to mount cgroups", Err(error)) } else { Ok(()) })
}

/// Adds the machine's files and mounts after [`enter`]. The networks must be attached, since sysctls and `/etc/hosts`
/// depend on them.
pub(crate) fn configure(root: RootMounts, launch: &LaunchRecord, secrets: &SecretFiles) -> io::Result<()> {
    let options = &launch.spec.options;
    sysctl::set(&options.sysctls)?;
    system_mounts::mask_paths(options.guarded)?;
    nix_context("failed to set the hostname", nix::unistd::sethostname(launch.host_name()))?;
    standard_files::populate(launch, launch.resolv_conf())?;
    nested::mount(options, &root.volumes)?;
    root.sockets.iter().try_for_each(system_mounts::attach_sockets)?;
    injected::mount_files(options, secrets)?;
    io_context(&launch.workdir, fs::create_dir_all(&launch.workdir))?;
    if options.read_only {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let root = nix_context("failed to open the root file system", nix::fcntl::open("/", flags, Mode::empty()))?;
        io_context("failed to make the root file system read-only", sys::set_mount_attr(&root, attr::RDONLY, None))?;
    }
    if !options.init.is_main_process() {
        // Done last, since it also hides this process's descriptors from itself. Best effort: few applications need it,
        // and newer kernels restrict mounts in /proc.
        let _ = system_mounts::link_pid1_stdio();
    }
    Ok(())
}

/// The user namespace of a process.
pub(crate) fn user_namespace(pid: nix::unistd::Pid) -> io::Result<OwnedFd> {
    let file = io_context("failed to open the user namespace", fs::File::open(format!("/proc/{pid}/ns/user")))?;
    file.as_fd().try_clone_to_owned()
}
