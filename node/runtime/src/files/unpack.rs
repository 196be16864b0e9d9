//! From an archive to a tree.

use std::cell::Cell;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;

use rustix::fs::{
    AtFlags, Dir, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, chmodat, chownat, fchmod, fchown, fstat,
    ftruncate, futimens, linkat, mkdirat, mknodat, openat, symlinkat, unlinkat,
};
use rustix::io::Errno;
use tar::{Archive, Entry, EntryType, Header};

use super::{Copied, Kind, Tree, about};

/// Limit for the headers of one entry. The tar crate reads names, attributes and sparse maps of any size into memory.
const HEADER_BYTES_MAX: usize = 1 << 20;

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

/// Options for unpacking an archive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Manner {
    /// The target is a directory, and files get their names in the archive below it. Otherwise the first entry is
    /// placed as `cp -r` would place it.
    pub keep_names: bool,
    /// Files keep their owners; otherwise they belong to this process's user.
    pub owners: bool,
    /// Files keep their set-user-ID and set-group-ID bits.
    pub set_ids: bool,
}

/// Unpacks an archive at `target`. Directories that exist already stay as they are, and files are overwritten.
///
/// # Errors
/// Names the file that could not be written. All files before it are there.
pub fn unpack(tree: &Tree, target: &str, manner: Manner, from: impl Read) -> io::Result<Copied> {
    let header_bytes = &Cell::new(Some(0));
    let mut archive = Archive::new(HeaderLimit { inner: from, header_bytes });
    let mut unpacker = Unpacker { tree, manner, place: None, open: vec![], copied: Copied::default() };
    for entry in archive.entries()? {
        let mut entry = entry?;
        header_bytes.set(None);
        unpacker.entry(target, &mut entry)?;
        io::copy(&mut entry, &mut io::sink())?;
        header_bytes.set(Some(0));
    }
    unpacker.leave_for(b"")?;
    if unpacker.place.is_none() && !manner.keep_names {
        return Err(io::Error::other("the archive is empty"));
    }
    // An archive has further zeros behind its end. They are read, since its writer would wait for that.
    io::copy(&mut archive.into_inner().inner, &mut io::sink())?;
    Ok(unpacker.copied)
}

/// The rule by which the entries of an archive get their paths.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PathRule {
    /// It replaces the first part of a name, or is put before the whole name.
    top: Vec<u8>,
    /// Number of parts at the beginning of a name that `top` replaces: 0 or 1.
    replaced: usize,
}

/// The parts of a name in an archive. None if the name leads out of it.
fn parts(name: &[u8]) -> Option<Vec<&[u8]>> {
    let parts: Vec<&[u8]> = name.split(|byte| *byte == b'/').filter(|part| !part.is_empty() && *part != b".").collect();
    (!parts.contains(&&b".."[..])).then_some(parts)
}

fn joined(top: &[u8], parts: &[&[u8]]) -> Vec<u8> {
    let mut path = top.to_vec();
    for part in parts {
        if !path.is_empty() && !path.ends_with(b"/") {
            path.push(b'/');
        }
        path.extend_from_slice(part);
    }
    path
}

impl PathRule {
    /// The rules of `cp -r` and `docker cp`. `first` is the name of the first entry, in parts: none for the content of a directory.
    fn of(first: &[&[u8]], is_directory: bool, target: &str, there: Kind) -> io::Result<Self> {
        let plain = target.trim_end_matches('/').strip_suffix("/.").unwrap_or(target.trim_end_matches('/'));
        // The root directory.
        let plain = if plain.is_empty() && !target.is_empty() { "/" } else { plain };
        let refuse = |words: &str| Err(io::Error::other(format!("{target}: {words}")));
        let replaced = first.len().min(1);
        match there {
            Kind::Directory => Ok(PathRule { top: joined(plain.as_bytes(), &first[..replaced]), replaced }),
            Kind::File if is_directory => refuse("is a file: a directory cannot replace it"),
            Kind::Nothing if !is_directory && plain != target => refuse("there is no such directory"),
            Kind::File | Kind::Nothing => Ok(PathRule { top: plain.as_bytes().to_vec(), replaced }),
        }
    }

    fn path(&self, parts: &[&[u8]]) -> Vec<u8> {
        joined(&self.top, &parts[self.replaced.min(parts.len())..])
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
    manner: Manner,
    place: Option<PathRule>,
    /// Directories that are being filled, each in the one before it. They get their modes and times when they are complete.
    open: Vec<(Vec<u8>, Meta)>,
    copied: Copied,
}

impl Unpacker<'_> {
    fn entry<R: Read>(&mut self, target: &str, entry: &mut Entry<'_, R>) -> io::Result<()> {
        let kind = entry.header().entry_type();
        if kind == EntryType::XGlobalHeader {
            return Ok(());
        }
        let name = entry.path_bytes().into_owned();
        let shown = OsStr::from_bytes(&name);
        let refused = || about(shown, io::Error::other("the name leads out of the archive"));
        let parts = parts(&name).ok_or_else(refused)?;
        if self.place.is_none() {
            self.place = Some(self.place_of(&parts, kind == EntryType::Directory, target)?);
        }
        let Some(place) = &self.place else { return Ok(()) };
        let path = place.path(&parts);
        let linked = match entry.link_name_bytes() {
            Some(to) if kind == EntryType::Link => place.path(&self::parts(&to).ok_or_else(refused)?),
            Some(to) => to.into_owned(),
            None => vec![],
        };
        self.leave_for(&path)?;
        self.put(kind, &path, &linked, entry).map_err(|error| about(OsStr::from_bytes(&path), error))
    }

    fn place_of(&self, first: &[&[u8]], is_directory: bool, target: &str) -> io::Result<PathRule> {
        let there = self.tree.kind(target.as_bytes()).map_err(|error| about(target, error))?;
        match self.manner.keep_names {
            false => PathRule::of(first, is_directory, target, there),
            true if there == Kind::Directory => Ok(PathRule { top: target.as_bytes().to_vec(), replaced: 0 }),
            true => Err(about(target, io::Error::other("is not a directory"))),
        }
    }

    fn meta(&self, header: &Header) -> io::Result<Meta> {
        let kept = if self.manner.set_ids { 0o7777 } else { 0o777 };
        let id = |id: u64| u32::try_from(id).map_err(io::Error::other);
        let owner = match self.manner.owners {
            true => Some((Uid::from_raw(id(header.uid()?)?), Gid::from_raw(id(header.gid()?)?))),
            false => None,
        };
        let time = Timespec { tv_sec: i64::try_from(header.mtime().unwrap_or(0)).unwrap_or(0), tv_nsec: 0 };
        Ok(Meta { mode: Mode::from_raw_mode(header.mode().unwrap_or(0o644) & kept), owner, time })
    }

    fn put<R: Read>(
        &mut self,
        kind: EntryType,
        path: &[u8],
        linked: &[u8],
        entry: &mut Entry<'_, R>,
    ) -> io::Result<()> {
        let meta = self.meta(entry.header())?;
        match kind {
            EntryType::Directory => return self.directory(path, meta),
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                let mut file = File::from(self.create(path)?);
                self.copied.bytes += io::copy(entry, &mut file)?;
                settle(&file.into(), &meta)?;
            }
            EntryType::Symlink => {
                let (above, name) = self.free(path)?;
                symlinkat(linked, &above, name)?;
                own(&above, name, &meta)?;
            }
            EntryType::Link => {
                let (from, of) = self.tree.above(linked)?;
                let (above, name) = self.free(path)?;
                linkat(&from, of, &above, name, AtFlags::empty())?;
            }
            EntryType::Fifo => {
                let (above, name) = self.free(path)?;
                mknodat(&above, name, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?;
                own(&above, name, &meta)?;
                chmodat(&above, name, meta.mode, AtFlags::empty())?;
            }
            _ => {
                self.copied.left_out += 1;
                return Ok(());
            }
        }
        self.copied.files += 1;
        Ok(())
    }

    /// Whether an existing directory takes the place of the copied one, as with `cp -a DIR/. TO`: then it gets the owner,
    /// mode and time of that. A directory with files of its own stays as it is.
    fn stands_for_source(&self, path: &[u8]) -> io::Result<bool> {
        let Manner { keep_names, owners, .. } = self.manner;
        let is_top = self.place.as_ref().is_some_and(|place| place.replaced == 0 && place.top == path);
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

    fn directory(&mut self, path: &[u8], meta: Meta) -> io::Result<()> {
        match self.tree.kind(path)? {
            Kind::Directory if self.stands_for_source(path)? => {
                // It gets them at once, too: if the copy is interrupted, the next one finds files there.
                let opened = self.tree.open(path, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty())?;
                settle(&opened, &Meta { mode: meta.mode | Mode::RWXU, ..meta })?;
                self.open.push((path.to_vec(), meta));
                Ok(())
            }
            Kind::Directory => Ok(()),
            Kind::File => Err(io::Error::other("is a file: a directory cannot replace it")),
            Kind::Nothing => {
                let (above, name) = self.tree.above(path)?;
                mkdirat(&above, name, Mode::RWXU)?;
                self.open.push((path.to_vec(), meta));
                Ok(())
            }
        }
    }

    /// Completes the directories that do not contain `path`.
    fn leave_for(&mut self, path: &[u8]) -> io::Result<()> {
        // The target itself may be the root, or have no name.
        let is_top = |directory: &[u8]| directory.is_empty() || directory == b"/";
        let is_in = |directory: &[u8]| {
            let below = path.strip_prefix(directory).filter(|rest| !rest.is_empty());
            below.is_some_and(|rest| is_top(directory) || rest.starts_with(b"/"))
        };
        while let Some((directory, meta)) = self.open.pop_if(|(directory, _)| !is_in(directory)) {
            let opened = self.tree.open(&directory, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty());
            let settled = opened.and_then(|opened| settle(&opened, &meta));
            settled.map_err(|error| about(OsStr::from_bytes(&directory), error))?;
        }
        Ok(())
    }

    /// Opens an empty file for writing. If the file exists, its content is removed.
    fn create(&self, path: &[u8]) -> io::Result<OwnedFd> {
        let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::NOCTTY;
        match self.tree.open(path, flags, Mode::empty()) {
            Ok(file) if FileType::from_raw_mode(fstat(&file)?.st_mode) != FileType::RegularFile => {
                return Err(io::Error::other("exists, and is not a regular file"));
            }
            Ok(file) => {
                ftruncate(&file, 0)?;
                return Ok(file);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            // The file is being executed: a new one takes its place, and those processes keep the old one.
            Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy => drop(self.free(path)?),
            Err(error) => return Err(error),
        }
        let (above, name) = self.tree.above(path)?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(openat(&above, name, flags, Mode::RUSR | Mode::WUSR)?)
    }

    /// The place for an entry that cannot overwrite a file. An existing file is removed; an existing directory is an error.
    fn free<'p>(&self, path: &'p [u8]) -> io::Result<(OwnedFd, &'p [u8])> {
        let (above, name) = self.tree.above(path)?;
        match unlinkat(&above, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok((above, name)),
            Err(errno) => Err(errno.into()),
        }
    }
}

/// Gives a file or directory its owner, mode and time. The owner comes first, since its change clears set-id bits.
fn settle(file: &OwnedFd, meta: &Meta) -> io::Result<()> {
    if let Some((user, group)) = meta.owner {
        fchown(file, Some(user), Some(group))?;
    }
    fchmod(file, meta.mode)?;
    Ok(futimens(file, &Timestamps { last_access: meta.time, last_modification: meta.time })?)
}

/// Gives a file its owner without opening it.
fn own(above: &OwnedFd, name: &[u8], meta: &Meta) -> io::Result<()> {
    match meta.owner {
        Some((user, group)) => Ok(chownat(above, name, Some(user), Some(group), AtFlags::SYMLINK_NOFOLLOW)?),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(first: &str, is_directory: bool, target: &str, there: Kind) -> Result<String, String> {
        let first = parts(first.as_bytes()).unwrap();
        let place = PathRule::of(&first, is_directory, target, there).map_err(|error| error.to_string())?;
        // The path of a file within it.
        let within = [&first[..], &[&b"in"[..]][..]].concat();
        Ok(String::from_utf8(place.path(&within)).unwrap())
    }

    #[test]
    fn a_copy_lies_where_docker_cp_would_put_it() {
        for (first, is_directory, target, there, path) in [
            ("a", false, "/b", Kind::Nothing, "/b/in"),
            ("a", false, "/b", Kind::File, "/b/in"),
            ("a", false, "/b", Kind::Directory, "/b/a/in"),
            ("a", true, "/b", Kind::Nothing, "/b/in"),
            ("a", true, "/b/", Kind::Nothing, "/b/in"),
            ("a", true, "/b/", Kind::Directory, "/b/a/in"),
            ("a", true, "/", Kind::Directory, "/a/in"),
            (".", true, "/b", Kind::Directory, "/b/in"),
            (".", true, "/b", Kind::Nothing, "/b/in"),
            (".", true, "/", Kind::Directory, "/in"),
            ("a", true, "", Kind::Directory, "a/in"),
        ] {
            assert_eq!(
                place(first, is_directory, target, there).as_deref(),
                Ok(path),
                "{first} to {target:?}, {there:?}"
            );
        }
        assert!(place("a", false, "/b/", Kind::Nothing).unwrap_err().contains("no such directory"));
        assert!(place("a", true, "/b", Kind::File).unwrap_err().contains("is a file"));
        assert!(place(".", true, "/b", Kind::File).is_err());
    }

    #[test]
    fn names_lead_nowhere_else() {
        assert_eq!(parts(b"./a//b/"), Some(vec![&b"a"[..], b"b"]));
        assert_eq!(parts(b"/etc/passwd"), Some(vec![&b"etc"[..], b"passwd"]), "below the target as well");
        for bad in [&b".."[..], b"a/../../b", b"../a"] {
            assert_eq!(parts(bad), None);
        }
    }
}
