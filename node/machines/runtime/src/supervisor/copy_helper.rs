//! The file copy helper, `smartnode-copy PROCESS DIR SWITCHES PATH`: a short-lived child of the daemon that streams an
//! archive on stdin or stdout. `PROCESS` is empty if the machine is down. As `smartnode-export`, it streams the
//! image that a builder has built.
//!
//! It needs no binaries in the machine. For a running machine, it joins the mount namespace and cgroup, so it is frozen
//! and killed with the machine and cannot write after a move or lease expiry. For a stopped machine, it mounts the disk
//! as a supervisor would, and holds the machine's lock to keep supervisors out. In both cases it has no more privileges
//! than the machine's root.
#![expect(clippy::disallowed_methods, reason = "accesses the machine directory and writes id maps")]

use std::ffi::{CString, OsString};
use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use fabric::model::{MachineOptions, VolumeMount};
use nix::fcntl::{Flock, FlockArg, OFlag};
use nix::sched::{CloneFlags, setns};
use nix::sys::wait::waitpid;
use smartnode_build_cache::Export;

use super::{exec_helper, init};
use crate::confine::confine;
use crate::confine::identity::Identity;
use crate::files::{FileKind, Tree, UnpackOptions, pack, unpack};
use crate::limits::UIDS_PER_MACHINE;
use crate::process::Process;
use crate::record::{self, LaunchRecord, MERGED, PID_FILE};
use crate::session::{COPY_SOURCE_MISSING, CopySpec};
use crate::{rootfs, sys};

/// The kernel's default capacity of a pipe.
const PIPE_BYTES: usize = 64 << 10;

/// The path to copy out does not exist.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct MissingSource(io::Error);

/// Encodes the copy options as one argument.
pub fn encode_switches(files: &CopySpec) -> String {
    let all = [(files.upload, 'i'), (files.follow, 'f'), (files.unpack, 'u'), (files.keep_owners, 'o')];
    all.into_iter().filter(|(is_on, _)| *is_on).map(|(_, letter)| letter).collect()
}

fn parse_switches(switches: &str, path: &str) -> CopySpec {
    let has = |letter| switches.contains(letter);
    CopySpec { path: path.to_owned(), upload: has('i'), follow: has('f'), unpack: has('u'), keep_owners: has('o') }
}

/// Runs [`copy`] or [`export`], and returns the exit code. Errors go to standard error.
pub fn main(run: fn(&[String]) -> io::Result<()>, args: &[OsString]) -> i32 {
    match run(&Vec::from_iter(args.iter().filter_map(|arg| arg.clone().into_string().ok()))) {
        Ok(()) => 0,
        Err(error) => {
            let _ = writeln!(io::stderr(), "{error}");
            let is_missing = error.get_ref().is_some_and(|cause| cause.is::<MissingSource>());
            if is_missing { COPY_SOURCE_MISSING } else { 1 }
        }
    }
}

pub fn copy(args: &[String]) -> io::Result<()> {
    let [process, dir, switches, path] = args else {
        return Err(io::Error::other("usage: PROCESS DIR SWITCHES PATH"));
    };
    let (files, launch) = (parse_switches(switches, path), exec_helper::read_launch(Path::new(dir))?);
    let (tree, _lock) = match Process::parse(process) {
        Some(process) => (enter(process, &launch)?, None),
        None => {
            reject_volume_path(&launch.spec.options, &files.path)?;
            let lock = lock_machine_dir(Path::new(dir))?;
            if files.upload {
                record::mark_used(Path::new("."))?;
            }
            (Tree::rooted(mount_stopped_disk(&launch)?), Some(lock))
        }
    };
    drop_privileges()?;
    if files.upload {
        let options = UnpackOptions { keep_names: files.unpack, keep_owners: files.keep_owners, keep_set_ids: true };
        return unpack(&tree, &files.path, options, io::stdin().lock()).map(drop);
    }
    let mut output = binary_output()?;
    match pack(&tree, &files.path, files.follow, &mut output) {
        Ok(_) => output.flush(),
        // The same kind of error results if a file inside a directory disappears during the copy.
        Err(error)
            if error.kind() == io::ErrorKind::NotFound
                && matches!(tree.kind(files.path.as_bytes()), Ok(FileKind::Missing)) =>
        {
            Err(io::Error::other(MissingSource(error)))
        }
        Err(error) => Err(error),
    }
}

pub fn export(args: &[String]) -> io::Result<()> {
    let usage = || io::Error::other("usage: PROCESS DIR STORAGE IMAGE TAG [OMITTED]...");
    let [process, dir, storage, image, tag, omitted @ ..] = args else { return Err(usage()) };
    let tree = enter(Process::parse(process).ok_or_else(usage)?, &exec_helper::read_launch(Path::new(dir))?)?;
    drop_privileges()?;
    Export { storage, image, tag, omitted }.write(&tree, &mut binary_output()?)
}

/// Drops to the default privileges of a machine's root, since its files and archives are untrusted.
fn drop_privileges() -> io::Result<()> {
    confine(&MachineOptions::default(), &Identity::resolve("", "", "").map_err(io::Error::other)?)
}

/// Standard output without its line buffer.
fn binary_output() -> io::Result<BufWriter<File>> {
    Ok(BufWriter::with_capacity(PIPE_BYTES, io::stdout().as_fd().try_clone_to_owned()?.into()))
}

/// Enters a running machine's file system.
fn enter(process: Process, launch: &LaunchRecord) -> io::Result<Tree> {
    let cgroup_files =
        exec_helper::enter_namespaces(process, launch, CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS)?;
    exec_helper::join_groups(cgroup_files)?;
    init::become_root()?;
    Tree::process_root()
}

/// Rejects a path that lies on one of a stopped machine's volumes. The volume is not mounted, so the copy would access
/// files on the root disk that the volume hides at run time.
fn reject_volume_path(options: &MachineOptions, path: &str) -> io::Result<()> {
    let path = Path::new("/").join(path);
    match options.mounts().find(|mount| path.starts_with(&mount.path)) {
        Some(VolumeMount { path, .. }) => {
            let message = format!("{path} is on a volume that is not mounted; start the machine and try again");
            Err(io::Error::other(message))
        }
        None => Ok(()),
    }
}

/// Changes into a stopped machine's directory and locks it, so that the machine cannot start.
fn lock_machine_dir(dir: &Path) -> io::Result<Flock<File>> {
    nix::unistd::chdir(dir)?;
    let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(PID_FILE)?;
    let locked = Flock::lock(file, FlockArg::LockExclusiveNonblock);
    locked.map_err(|_| io::Error::other("the machine is starting; try again"))
}

/// Privately mounts the disk of the machine in the current directory. Returns its root.
fn mount_stopped_disk(launch: &LaunchRecord) -> io::Result<OwnedFd> {
    rootfs::unshare_mounts()?;
    let (pipe_rx, pipe_tx) = nix::unistd::pipe2(OFlag::O_CLOEXEC)?;
    let Some(owner) = sys::fork_into(libc::CLONE_NEWUSER, None)? else {
        // This child only keeps a user namespace alive, until the parent closes the pipe.
        drop(pipe_tx);
        let _ = nix::unistd::read(&pipe_rx, &mut [0]);
        sys::exit_now(0);
    };
    let base = launch.uid_base();
    let mount_root = || -> io::Result<OwnedFd> {
        for map in ["uid_map", "gid_map"] {
            std::fs::write(format!("/proc/{owner}/{map}"), format!("0 {base} {UIDS_PER_MACHINE}"))?;
        }
        let user_ns = rootfs::user_namespace(owner)?;
        let engine = launch.spec.options.engine_image.as_ref();
        rootfs::mount_overlay(&CString::new(launch.rootfs.as_bytes())?, engine, &user_ns, base, ".")?;
        let root = OpenOptions::new().read(true).custom_flags(libc::O_PATH | libc::O_DIRECTORY).open(MERGED)?;
        setns(&user_ns, CloneFlags::CLONE_NEWUSER)?;
        init::become_root()?;
        Ok(root.into())
    };
    let root = mount_root();
    drop(pipe_tx);
    waitpid(owner, None)?;
    root
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_on_volumes_are_rejected() {
        let options = MachineOptions { volumes: vec!["/dev/loop3:/srv/data/".into()], ..MachineOptions::default() };
        for path in ["/srv/data", "/srv//data/", "/srv/data/./a", "srv/data/a"] {
            assert!(reject_volume_path(&options, path).is_err(), "{path}");
        }
        assert!(["/", "/srv", "/srv/database"].iter().all(|path| reject_volume_path(&options, path).is_ok()));
    }

    #[test]
    fn copy_switches_round_trip() {
        let all = CopySpec { path: "/a b".into(), upload: true, follow: true, unpack: true, keep_owners: true };
        for files in [all, CopySpec { path: "/".into(), ..CopySpec::default() }] {
            assert_eq!(parse_switches(&encode_switches(&files), &files.path), files);
        }
    }
}
