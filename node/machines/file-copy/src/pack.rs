//! Packs a directory tree into a tar archive.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dev, Dir, FileType, Mode, OFlags, Stat, fstat, openat, readlinkat, statat};
use rustix::io::Errno;
use tar::{Builder, EntryType, Header};

use super::{CopyStats, DEPTH_MAX, Tree, os, with_path};

/// Maximum hard-linked files to track; further ones are copied once per name.
const LINKS_MAX: usize = 65_536;

/// Flags for opening a file to read. `NONBLOCK` prevents a hang if the file turns out to be a FIFO or a device.
const READ_FLAGS: OFlags =
    OFlags::RDONLY.union(OFlags::NOFOLLOW).union(OFlags::NONBLOCK).union(OFlags::NOCTTY).union(OFlags::CLOEXEC);

/// Packs the file or directory at `path` into an archive. The first entry is named after the last path component. A
/// path that ends in `.` packs only the directory's content. With `follow`, a symlink at `path` is followed.
///
/// File systems mounted below `path` are skipped, such as /proc and /sys in a machine's root.
pub fn pack(tree: &Tree, path: &str, follow: bool, to: impl Write) -> io::Result<CopyStats> {
    pack_filtered(tree, path, follow, &|_| true, to)
}

/// Like [`pack`], but only includes files whose archive name passes `filter`. Directories are always included.
pub fn pack_filtered(
    tree: &Tree,
    path: &str,
    follow: bool,
    filter: &dyn Fn(&Path) -> bool,
    to: impl Write,
) -> io::Result<CopyStats> {
    let mut packer = Packer { archive: Builder::new(to), links: BTreeMap::new(), filter, copied: CopyStats::default() };
    let (tar_path, opened) = packer.add_root(tree, path, follow).map_err(|error| with_path(path, error))?;
    if let Some(directory) = opened {
        packer.add_children(&directory, &tar_path, 0)?;
    }
    packer.archive.finish()?;
    packer.archive.get_mut().flush()?;
    Ok(packer.copied)
}

/// An archive that is being written.
struct Packer<'a, W: Write> {
    archive: Builder<W>,
    /// The first name of each hard-linked file, by device and inode.
    links: BTreeMap<(Dev, u64), PathBuf>,
    filter: &'a dyn Fn(&Path) -> bool,
    copied: CopyStats,
}

fn header_of(stat: &Stat, kind: EntryType) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode((stat.st_mode & 0o7777) as _);
    header.set_uid(stat.st_uid.into());
    header.set_gid(stat.st_gid.into());
    header.set_mtime(u64::try_from(stat.st_mtime).unwrap_or(0));
    header.set_size(0);
    header
}

impl<W: Write> Packer<'_, W> {
    /// Adds the first entry. Returns its archive name and, for a directory, a descriptor to recurse into.
    fn add_root(&mut self, tree: &Tree, path: &str, follow: bool) -> io::Result<(PathBuf, Option<OwnedFd>)> {
        let trimmed = path.trim_end_matches('/');
        let is_content = trimmed.is_empty() || trimmed == "." || trimmed.ends_with("/.");
        let name = if is_content { "." } else { trimmed.rsplit('/').next().unwrap_or(trimmed) };
        let tar_path = PathBuf::from(name);
        // A trailing slash after a link selects the directory that it points to.
        let follows = follow || is_content || trimmed != path;
        let nofollow = if follows { OFlags::empty() } else { OFlags::NOFOLLOW };
        match tree.open(path.as_bytes(), OFlags::RDONLY | OFlags::DIRECTORY | nofollow, Mode::empty()) {
            Ok(directory) => {
                let mut header = header_of(&fstat(&directory)?, EntryType::Directory);
                self.archive.append_data(&mut header, &tar_path, io::empty())?;
                return Ok((tar_path, Some(directory)));
            }
            Err(error) if follows && error.kind() != io::ErrorKind::NotADirectory => return Err(error),
            Err(_) => {}
        }
        if follows {
            let file = tree.open(path.as_bytes(), READ_FLAGS.difference(OFlags::NOFOLLOW), Mode::empty())?;
            self.add_file(file, &tar_path)?;
        } else {
            let (parent, name) = tree.open_parent(path.as_bytes())?;
            self.add_entry(parent.as_fd(), name, &tar_path)?;
        }
        Ok((tar_path, None))
    }

    /// Adds the content of a directory whose archive name is `tar_path`.
    fn add_children(&mut self, directory: &OwnedFd, tar_path: &Path, depth: usize) -> io::Result<()> {
        if depth > DEPTH_MAX {
            return Err(with_path(
                tar_path,
                io::Error::other(format!("directory depth exceeds the limit of {DEPTH_MAX}")),
            ));
        }
        for entry in Dir::read_from(directory).map_err(|errno| with_path(tar_path, errno.into()))? {
            let entry = entry.map_err(|errno| with_path(tar_path, errno.into()))?;
            let name = entry.file_name().to_bytes();
            if name == b"." || name == b".." {
                continue;
            }
            let child = tar_path.join(OsStr::from_bytes(name));
            let opened = self.add_entry(directory.as_fd(), name, &child).map_err(|error| with_path(&child, error))?;
            if let Some(opened) = opened {
                self.add_children(&opened, &child, depth + 1)?;
            }
        }
        Ok(())
    }

    /// Adds one entry. For a directory, returns a descriptor to recurse into.
    fn add_entry(&mut self, parent: BorrowedFd<'_>, name: &[u8], tar_path: &Path) -> io::Result<Option<OwnedFd>> {
        let stat = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::Directory => {
                self.archive.append_data(&mut header_of(&stat, EntryType::Directory), tar_path, io::empty())?;
                return match os::open_subdirectory(parent, name) {
                    Err(Errno::XDEV) => Ok(None),
                    opened => Ok(Some(opened?)),
                };
            }
            _ if !(self.filter)(tar_path) => return Ok(None),
            FileType::RegularFile => {
                let inode = (stat.st_dev, stat.st_ino);
                if let Some(first) = self.links.get(&inode).filter(|_| stat.st_nlink > 1) {
                    self.archive.append_link(&mut header_of(&stat, EntryType::Link), tar_path, first)?;
                } else {
                    if stat.st_nlink > 1 && self.links.len() < LINKS_MAX {
                        self.links.insert(inode, tar_path.to_owned());
                    }
                    return self.add_file(openat(parent, name, READ_FLAGS, Mode::empty())?, tar_path).map(|()| None);
                }
            }
            FileType::Symlink => {
                let target = readlinkat(parent, name, Vec::new())?;
                let target = Path::new(OsStr::from_bytes(target.to_bytes()));
                self.archive.append_link(&mut header_of(&stat, EntryType::Symlink), tar_path, target)?;
            }
            FileType::Fifo => {
                self.archive.append_data(&mut header_of(&stat, EntryType::Fifo), tar_path, io::empty())?
            }
            _ => {
                self.copied.skipped += 1;
                return Ok(None);
            }
        }
        self.copied.files += 1;
        Ok(None)
    }

    fn add_file(&mut self, file: OwnedFd, tar_path: &Path) -> io::Result<()> {
        let stat = fstat(&file)?;
        if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
            self.copied.skipped += 1;
            return Ok(());
        }
        let size = u64::try_from(stat.st_size).unwrap_or(0);
        let mut header = header_of(&stat, EntryType::Regular);
        header.set_size(size);
        // The file may change while it is read, but its size is already in the archive, so truncate or pad the content
        // to that size.
        let content = File::from(file).take(size).chain(io::repeat(0)).take(size);
        self.archive.append_data(&mut header, tar_path, content)?;
        self.copied.files += 1;
        self.copied.bytes += size;
        Ok(())
    }
}
