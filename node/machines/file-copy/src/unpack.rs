//! Unpacks a tar archive into a directory tree.

use std::cell::Cell;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufWriter, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;

use rustix::fs::{
    AtFlags, Dir, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, chmodat, chownat, fchmod, fchown, fstat,
    ftruncate, futimens, linkat, mkdirat, openat, symlinkat, unlinkat,
};
use rustix::io::Errno;
use tar::{Archive, Entry, EntryType, Header};

use super::{CopyStats, FileKind, Tree, with_path};

/// Limit for the headers of one entry. The tar crate reads names, attributes and sparse maps of any size into memory.
const HEADER_BYTES_MAX: usize = 1 << 20;
/// Large writes let the file system use large pages.
const WRITE_BYTES_MAX: u64 = 256 << 10;

/// Enforces [`HEADER_BYTES_MAX`].
struct HeaderLimit<'a, R> {
    inner: R,
    /// Header bytes of the current entry; `None` while content is being read.
    header_bytes: &'a Cell<Option<usize>>,
}

impl<R: Read> Read for HeaderLimit<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.header_bytes.update(|bytes| Some(bytes? + count));
        match self.header_bytes.get() {
            Some(bytes) if bytes > HEADER_BYTES_MAX => Err(io::Error::other(format!(
                "an archive entry has at least {bytes} bytes of headers; the limit is {HEADER_BYTES_MAX}"
            ))),
            _ => Ok(count),
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UnpackOptions {
    /// Extract entries under their archive names into the target directory. Otherwise the first entry is placed as by
    /// `cp -r`.
    pub keep_names: bool,
    /// Files keep their owners; otherwise they belong to this process's user.
    pub keep_owners: bool,
    /// Files keep their set-user-ID and set-group-ID bits.
    pub keep_set_ids: bool,
}

/// Unpacks an archive at `target`. Existing directories are kept, and existing files are overwritten.
///
/// # Errors
/// The error names the file that failed. Earlier entries remain unpacked.
pub fn unpack(tree: &Tree, target: &str, options: UnpackOptions, from: impl Read) -> io::Result<CopyStats> {
    let header_bytes = &Cell::new(Some(0));
    let mut archive = Archive::new(HeaderLimit { inner: from, header_bytes });
    let mut unpacker = Unpacker { tree, options, rule: None, open_dirs: vec![], copied: CopyStats::default() };
    for entry in archive.entries()? {
        let mut entry = entry?;
        header_bytes.set(None);
        unpacker.unpack_entry(target, &mut entry)?;
        io::copy(&mut entry, &mut io::sink())?;
        header_bytes.set(Some(0));
    }
    unpacker.finish_dirs(b"")?;
    if unpacker.rule.is_none() && !options.keep_names {
        return Err(io::Error::other("the archive is empty"));
    }
    // Drain the padding after the archive's end, since its writer would block otherwise.
    io::copy(&mut archive.into_inner().inner, &mut io::sink())?;
    Ok(unpacker.copied)
}

/// Maps archive entry names to destination paths.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PathRule {
    /// Replaces the first component of a name, or is prepended to the whole name.
    prefix: Vec<u8>,
    /// Number of leading name components that `prefix` replaces: 0 or 1.
    strip_components: usize,
}

/// The components of an archive name; `None` if it contains `..`.
fn split_name(name: &[u8]) -> Option<Vec<&[u8]>> {
    let parts: Vec<&[u8]> = name.split(|byte| *byte == b'/').filter(|part| !part.is_empty() && *part != b".").collect();
    (!parts.contains(&&b".."[..])).then_some(parts)
}

fn join_path(prefix: &[u8], parts: &[&[u8]]) -> Vec<u8> {
    let mut path = prefix.to_vec();
    for part in parts {
        if !path.is_empty() && !path.ends_with(b"/") {
            path.push(b'/');
        }
        path.extend_from_slice(part);
    }
    path
}

impl PathRule {
    /// Follows the rules of `cp -r` and `docker cp`. `first` holds the components of the first entry's name, and is
    /// empty when only a directory's content is copied.
    fn new(first: &[&[u8]], is_directory: bool, target: &str, existing: FileKind) -> io::Result<Self> {
        let trimmed = target.trim_end_matches('/').strip_suffix("/.").unwrap_or(target.trim_end_matches('/'));
        // Trimming turned `/` into an empty string; restore it.
        let trimmed = if trimmed.is_empty() && !target.is_empty() { "/" } else { trimmed };
        let refuse = |message: &str| Err(io::Error::other(format!("{target}: {message}")));
        let replaced = first.len().min(1);
        match existing {
            FileKind::Directory => {
                Ok(PathRule { prefix: join_path(trimmed.as_bytes(), &first[..replaced]), strip_components: replaced })
            }
            FileKind::File if is_directory => refuse("cannot overwrite a file with a directory"),
            FileKind::Missing if !is_directory && trimmed != target => refuse("no such directory"),
            FileKind::File | FileKind::Missing => {
                Ok(PathRule { prefix: trimmed.as_bytes().to_vec(), strip_components: replaced })
            }
        }
    }

    fn path(&self, parts: &[&[u8]]) -> Vec<u8> {
        join_path(&self.prefix, &parts[self.strip_components.min(parts.len())..])
    }
}

/// The attributes of a file, from its entry.
#[derive(Debug, Clone, Copy)]
struct Meta {
    mode: Mode,
    owner: Option<(Uid, Gid)>,
    time: Timespec,
}

struct Unpacker<'a> {
    tree: &'a Tree,
    options: UnpackOptions,
    rule: Option<PathRule>,
    /// Stack of nested directories that are being filled. Their modes and times are applied once they are complete.
    open_dirs: Vec<(Vec<u8>, Meta)>,
    copied: CopyStats,
}

impl Unpacker<'_> {
    fn unpack_entry<R: Read>(&mut self, target: &str, entry: &mut Entry<'_, R>) -> io::Result<()> {
        let kind = entry.header().entry_type();
        if kind == EntryType::XGlobalHeader {
            return Ok(());
        }
        let name = entry.path_bytes().into_owned();
        let display = OsStr::from_bytes(&name);
        let refused = || with_path(display, io::Error::other("the path escapes the archive root"));
        let parts = split_name(&name).ok_or_else(refused)?;
        if self.rule.is_none() {
            self.rule = Some(self.path_rule(&parts, kind == EntryType::Directory, target)?);
        }
        let Some(rule) = &self.rule else { return Ok(()) };
        let path = rule.path(&parts);
        let link_target = match entry.link_name_bytes() {
            Some(to) if kind == EntryType::Link => rule.path(&self::split_name(&to).ok_or_else(refused)?),
            Some(to) => to.into_owned(),
            None => vec![],
        };
        self.finish_dirs(&path)?;
        self.write_entry(kind, &path, &link_target, entry).map_err(|error| with_path(OsStr::from_bytes(&path), error))
    }

    fn path_rule(&self, first: &[&[u8]], is_directory: bool, target: &str) -> io::Result<PathRule> {
        let existing = self.tree.kind(target.as_bytes()).map_err(|error| with_path(target, error))?;
        match self.options.keep_names {
            false => PathRule::new(first, is_directory, target, existing),
            true if existing == FileKind::Directory => {
                Ok(PathRule { prefix: target.as_bytes().to_vec(), strip_components: 0 })
            }
            true => Err(with_path(target, io::Error::other("not a directory"))),
        }
    }

    fn read_meta(&self, header: &Header) -> io::Result<Meta> {
        let mode_mask = if self.options.keep_set_ids { 0o7777 } else { 0o777 };
        let id = |id: u64| u32::try_from(id).map_err(io::Error::other);
        let owner = match self.options.keep_owners {
            true => Some((Uid::from_raw(id(header.uid()?)?), Gid::from_raw(id(header.gid()?)?))),
            false => None,
        };
        let time = Timespec { tv_sec: i64::try_from(header.mtime().unwrap_or(0)).unwrap_or(0), tv_nsec: 0 };
        Ok(Meta { mode: Mode::from_raw_mode((header.mode().unwrap_or(0o644) & mode_mask) as _), owner, time })
    }

    fn write_entry<R: Read>(
        &mut self,
        kind: EntryType,
        path: &[u8],
        link_target: &[u8],
        entry: &mut Entry<'_, R>,
    ) -> io::Result<()> {
        let meta = self.read_meta(entry.header())?;
        match kind {
            EntryType::Directory => return self.create_dir(path, meta),
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                let capacity = entry.size().min(WRITE_BYTES_MAX) as usize;
                let mut file = BufWriter::with_capacity(capacity, File::from(self.create_file(path)?));
                self.copied.bytes += io::copy(entry, &mut file)?;
                apply_meta(&file.into_inner()?.into(), &meta)?;
            }
            EntryType::Symlink => {
                let (parent, name) = self.clear_path(path)?;
                symlinkat(link_target, &parent, name)?;
                set_owner(&parent, name, &meta)?;
            }
            EntryType::Link => {
                let (from, source_name) = self.tree.open_parent(link_target)?;
                let (parent, name) = self.clear_path(path)?;
                linkat(&from, source_name, &parent, name, AtFlags::empty())?;
            }
            EntryType::Fifo => {
                let (parent, name) = self.clear_path(path)?;
                crate::os::create_fifo(&parent, name)?;
                set_owner(&parent, name, &meta)?;
                chmodat(&parent, name, meta.mode, AtFlags::empty())?;
            }
            _ => {
                self.copied.skipped += 1;
                return Ok(());
            }
        }
        self.copied.files += 1;
        Ok(())
    }

    /// Whether the existing directory at `path` should get the source's owner, mode and modification time, as with `cp
    /// -a DIR/. TO`. This applies only to the target directory itself, and only if it is empty.
    fn inherits_source_meta(&self, path: &[u8]) -> io::Result<bool> {
        let UnpackOptions { keep_names, keep_owners: owners, .. } = self.options;
        let is_top = self.rule.as_ref().is_some_and(|rule| rule.strip_components == 0 && rule.prefix == path);
        if keep_names || !owners || !is_top {
            return Ok(false);
        }
        let directory = self.tree.open(path, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty())?;
        for entry in Dir::read_from(&directory)? {
            if !matches!(entry?.file_name().to_bytes(), b"." | b"..") {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn create_dir(&mut self, path: &[u8], meta: Meta) -> io::Result<()> {
        match self.tree.kind(path)? {
            FileKind::Directory if self.inherits_source_meta(path)? => {
                // Apply the metadata now as well as at the end. If the copy is interrupted, a retry finds the directory
                // non-empty and would not apply it.
                let opened = self.tree.open(path, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty())?;
                apply_meta(&opened, &Meta { mode: meta.mode | Mode::RWXU, ..meta })?;
                self.open_dirs.push((path.to_vec(), meta));
                Ok(())
            }
            FileKind::Directory => Ok(()),
            FileKind::File => Err(io::Error::other("cannot overwrite a file with a directory")),
            FileKind::Missing => {
                let (parent, name) = self.tree.open_parent(path)?;
                mkdirat(&parent, name, Mode::RWXU)?;
                self.open_dirs.push((path.to_vec(), meta));
                Ok(())
            }
        }
    }

    /// Applies the final metadata to the open directories that are not ancestors of `path`.
    fn finish_dirs(&mut self, path: &[u8]) -> io::Result<()> {
        // The target itself may be the root, or have no name.
        let is_top = |directory: &[u8]| directory.is_empty() || directory == b"/";
        let is_in = |directory: &[u8]| {
            let relative = path.strip_prefix(directory).filter(|rest| !rest.is_empty());
            relative.is_some_and(|rest| is_top(directory) || rest.starts_with(b"/"))
        };
        while let Some((directory, meta)) = self.open_dirs.pop_if(|(directory, _)| !is_in(directory)) {
            let opened = self.tree.open(&directory, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty());
            let applied = opened.and_then(|opened| apply_meta(&opened, &meta));
            applied.map_err(|error| with_path(OsStr::from_bytes(&directory), error))?;
        }
        Ok(())
    }

    /// Opens an empty file for writing. If the file exists, its content is removed.
    fn create_file(&self, path: &[u8]) -> io::Result<OwnedFd> {
        let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::NOCTTY;
        match self.tree.open(path, flags, Mode::empty()) {
            Ok(file) if FileType::from_raw_mode(fstat(&file)?.st_mode) != FileType::RegularFile => {
                return Err(io::Error::other("exists but is not a regular file"));
            }
            Ok(file) => {
                ftruncate(&file, 0)?;
                return Ok(file);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            // A running executable cannot be overwritten. Unlink it and create a new file; running processes keep the
            // old one.
            Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy => drop(self.clear_path(path)?),
            Err(error) => return Err(error),
        }
        let (parent, name) = self.tree.open_parent(path)?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(openat(&parent, name, flags, Mode::RUSR | Mode::WUSR)?)
    }

    /// Unlinks any file at `path`, so that a new one can be created there. Returns the parent directory and the file
    /// name. Fails if `path` is a directory.
    fn clear_path<'p>(&self, path: &'p [u8]) -> io::Result<(OwnedFd, &'p [u8])> {
        let (parent, name) = self.tree.open_parent(path)?;
        match unlinkat(&parent, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok((parent, name)),
            Err(errno) => Err(errno.into()),
        }
    }
}

/// Sets a file's owner, mode and modification time. The owner is set first, because `chown` clears the set-id bits.
fn apply_meta(file: &OwnedFd, meta: &Meta) -> io::Result<()> {
    if let Some((user, group)) = meta.owner {
        fchown(file, Some(user), Some(group))?;
    }
    fchmod(file, meta.mode)?;
    Ok(futimens(file, &Timestamps { last_access: meta.time, last_modification: meta.time })?)
}

/// Gives a file its owner without opening it.
fn set_owner(parent: &OwnedFd, name: &[u8], meta: &Meta) -> io::Result<()> {
    match meta.owner {
        Some((user, group)) => Ok(chownat(parent, name, Some(user), Some(group), AtFlags::SYMLINK_NOFOLLOW)?),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve_target(first: &str, is_directory: bool, target: &str, existing: FileKind) -> Result<String, String> {
        let first = split_name(first.as_bytes()).unwrap();
        let rule = PathRule::new(&first, is_directory, target, existing).map_err(|error| error.to_string())?;
        // Resolve a child of the first entry.
        let within = [&first[..], &[&b"in"[..]][..]].concat();
        Ok(String::from_utf8(rule.path(&within)).unwrap())
    }

    #[test]
    fn destination_paths_match_docker_cp() {
        for (first, is_directory, target, existing, path) in [
            ("a", false, "/b", FileKind::Missing, "/b/in"),
            ("a", false, "/b", FileKind::File, "/b/in"),
            ("a", false, "/b", FileKind::Directory, "/b/a/in"),
            ("a", true, "/b", FileKind::Missing, "/b/in"),
            ("a", true, "/b/", FileKind::Missing, "/b/in"),
            ("a", true, "/b/", FileKind::Directory, "/b/a/in"),
            ("a", true, "/", FileKind::Directory, "/a/in"),
            (".", true, "/b", FileKind::Directory, "/b/in"),
            (".", true, "/b", FileKind::Missing, "/b/in"),
            (".", true, "/", FileKind::Directory, "/in"),
            ("a", true, "", FileKind::Directory, "a/in"),
        ] {
            assert_eq!(
                resolve_target(first, is_directory, target, existing).as_deref(),
                Ok(path),
                "{first} to {target:?}, {existing:?}"
            );
        }
        assert!(resolve_target("a", false, "/b/", FileKind::Missing).unwrap_err().contains("no such directory"));
        assert!(resolve_target("a", true, "/b", FileKind::File).unwrap_err().contains("cannot overwrite a file"));
        assert!(resolve_target(".", true, "/b", FileKind::File).is_err());
    }

    #[test]
    fn names_cannot_escape_the_target() {
        assert_eq!(split_name(b"./a//b/"), Some(vec![&b"a"[..], b"b"]));
        assert_eq!(split_name(b"/etc/passwd"), Some(vec![&b"etc"[..], b"passwd"]), "below the target as well");
        for bad in [&b".."[..], b"a/../../b", b"../a"] {
            assert_eq!(split_name(bad), None);
        }
    }
}
