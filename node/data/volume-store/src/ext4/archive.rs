//! Packs a file or directory into a tar archive, in the form that `machine cp` uses.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, Cursor, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use tar::{Builder, EntryType, Header};

use super::reader::{FileKind, FileSystem, Inode, ROOT_INODE};
use super::{Device, journal};

/// Also ends a cycle of directories.
const DEPTH_MAX: usize = 256;
/// Symbolic links in one path, as in Linux.
const SYMLINKS_MAX: usize = 40;
/// Hard-linked files to track, and the length of their names. Others are copied once per name.
const LINKS_MAX: usize = 65_536;
const LINK_NAME_BYTES_MAX: usize = 1_024;

fn with_path(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Packs the file or directory at `path`. The first entry is named after the last path component. A path that ends in
/// `.` packs only the directory's content. With `follow`, a symbolic link at `path` is followed. Devices and sockets
/// are skipped. Blocks until it is done, `to` fails, or `is_cancelled` returns true.
pub fn pack(
    device: &mut dyn Device,
    (path, follow): (&str, bool),
    to: impl Write,
    is_cancelled: &dyn Fn() -> bool,
) -> io::Result<()> {
    let mut fs = FileSystem::open(device, is_cancelled)?;
    journal::replay(&mut fs)?;
    let inode = resolve(&mut fs, path.as_bytes(), follow).map_err(|error| with_path(Path::new(path), error))?;
    if inode.kind == FileKind::Other {
        return Err(with_path(Path::new(path), io::Error::other("cannot copy a device or socket")));
    }
    let name = path.trim_end_matches('/').rsplit('/').next().filter(|name| !["", ".."].contains(name));
    let mut packer = Packer { fs, archive: Builder::new(to), links: BTreeMap::new() };
    packer.add_tree(&inode, Path::new(name.unwrap_or(".")), 0)?;
    packer.archive.finish()?;
    packer.archive.get_mut().flush()
}

fn find_entry(fs: &mut FileSystem<'_>, directory: &Inode, name: &[u8]) -> io::Result<Inode> {
    let mut index = 0;
    while let Some(entries) = fs.read_directory(directory, &mut index)? {
        if let Some(entry) = entries.iter().find(|entry| entry.name == name) {
            return fs.inode(entry.inode);
        }
    }
    Err(io::Error::new(io::ErrorKind::NotFound, "no such file or directory"))
}

/// Absolute links and `..` stay within the file system.
fn resolve(fs: &mut FileSystem<'_>, path: &[u8], follow: bool) -> io::Result<Inode> {
    let reversed = |path: &[u8]| -> Vec<Vec<u8>> { path.rsplit(|byte| *byte == b'/').map(<[u8]>::to_vec).collect() };
    let root = fs.inode(ROOT_INODE)?;
    let (mut names, mut ancestors, mut current, mut symlinks) = (reversed(path), Vec::new(), root, 0);
    while let Some(name) = names.pop() {
        if current.kind != FileKind::Directory {
            return Err(io::Error::new(io::ErrorKind::NotADirectory, "not a directory"));
        }
        if name == b".." {
            current = ancestors.pop().unwrap_or(root);
        }
        if matches!(name.as_slice(), b"" | b"." | b"..") {
            continue;
        }
        let found = find_entry(fs, &current, &name)?;
        if found.kind != FileKind::Symlink || (names.is_empty() && !follow) {
            ancestors.push(std::mem::replace(&mut current, found));
            continue;
        }
        symlinks += 1;
        if symlinks > SYMLINKS_MAX {
            return Err(io::Error::other("too many levels of symbolic links"));
        }
        let target = fs.link_target(&found)?;
        if target.starts_with(b"/") {
            (ancestors, current) = (Vec::new(), root);
        }
        names.extend(reversed(&target));
    }
    Ok(current)
}

struct FileContent<'a, 'fs> {
    fs: &'a mut FileSystem<'fs>,
    inode: &'a Inode,
    /// Where the file continues after `buffer`.
    offset: u64,
    buffer: Cursor<Vec<u8>>,
}

impl Read for FileContent<'_, '_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        if self.buffer.position() == self.buffer.get_ref().len() as u64 && self.offset < self.inode.size_bytes {
            self.buffer = Cursor::new(self.fs.read_file(self.inode, self.offset)?);
            self.offset += self.buffer.get_ref().len() as u64;
        }
        self.buffer.read(to)
    }
}

fn header_of(inode: &Inode, kind: EntryType) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(inode.permissions);
    header.set_uid(inode.uid);
    header.set_gid(inode.gid);
    header.set_mtime(u64::try_from(inode.modified_secs).unwrap_or(0));
    header.set_size(if kind == EntryType::Regular { inode.size_bytes } else { 0 });
    header
}

struct Packer<'fs, W: Write> {
    fs: FileSystem<'fs>,
    archive: Builder<W>,
    /// The first name of each hard-linked file, by inode.
    links: BTreeMap<u32, PathBuf>,
}

impl<W: Write> Packer<'_, W> {
    fn add_tree(&mut self, inode: &Inode, path: &Path, depth: usize) -> io::Result<()> {
        if depth > DEPTH_MAX {
            return Err(io::Error::other(format!("directory depth exceeds the limit of {DEPTH_MAX}")));
        }
        self.add_entry(inode, path).map_err(|error| with_path(path, error))?;
        let mut index = 0;
        while inode.kind == FileKind::Directory
            && let Some(entries) = self.fs.read_directory(inode, &mut index).map_err(|error| with_path(path, error))?
        {
            for entry in entries {
                let path = path.join(OsStr::from_bytes(&entry.name));
                let child = self.fs.inode(entry.inode).map_err(|error| with_path(&path, error))?;
                self.add_tree(&child, &path, depth + 1)?;
            }
        }
        Ok(())
    }

    fn add_entry(&mut self, inode: &Inode, path: &Path) -> io::Result<()> {
        let header = |kind| header_of(inode, kind);
        match inode.kind {
            FileKind::Directory => self.archive.append_data(&mut header(EntryType::Directory), path, io::empty()),
            FileKind::Fifo => self.archive.append_data(&mut header(EntryType::Fifo), path, io::empty()),
            FileKind::Other => Ok(()),
            FileKind::Symlink => {
                let target = self.fs.link_target(inode)?;
                self.archive.append_link(&mut header(EntryType::Symlink), path, Path::new(OsStr::from_bytes(&target)))
            }
            FileKind::Regular => {
                if let Some(first) = self.links.get(&inode.number) {
                    return self.archive.append_link(&mut header(EntryType::Link), path, first);
                }
                if inode.links > 1 && self.links.len() < LINKS_MAX && path.as_os_str().len() <= LINK_NAME_BYTES_MAX {
                    self.links.insert(inode.number, path.to_owned());
                }
                let content = FileContent { fs: &mut self.fs, inode, offset: 0, buffer: Cursor::default() };
                self.archive.append_data(&mut header(EntryType::Regular), path, content)
            }
        }
    }
}
