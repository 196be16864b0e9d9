//! `image from-host`: builds an image from this host's binaries, files and directories, including dependencies.
//!
//! Paths are resolved as by the kernel, and every symbolic link and directory traversed becomes an entry, so that `/bin
//! -> usr/bin` is preserved. A binary is packed with its loader and libraries, a script with its interpreter.
//! Explicitly listed binaries must have all their libraries; plug-ins found in packed directories may lack some, as
//! they may on the host.
//!
//! Uses the flat manifest (format 1), which all node versions support, unless the image exceeds its limits.
#![expect(clippy::disallowed_methods, reason = "packing reads the host's own files")]

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use fabric::Digest;
use fabric::human::HOST_PLACEHOLDER;
use fabric::limits::{CHUNK_BYTES, IMAGE_PATHS_MAX};
use fabric::wire::{self, HEADER_BYTES};
use smartnode_data_io::tree::limits::{TREE_ENTRIES_MAX, TREE_TEXT_BYTES_MAX};
use thiserror::Error;

use super::config::ImageConfig;
use super::dependencies::{self, Dependencies};
use super::limits::*;
use super::manifest::{ImageEntryV1, ImageKindV1, ImageManifest, ManifestError};
use super::node_data_guard::{NodeDataFound, NodeDataGuard};
use super::session::Session;
use super::store::{Store, StoreError};

/// Why packing failed. No partial image is kept.
#[derive(Debug, Error)]
pub enum PackError {
    #[error("{path:?} does not exist on {HOST_PLACEHOLDER}")]
    Missing { path: String },
    /// The path cannot be part of an image.
    #[error("cannot pack {path:?}: {reason}")]
    Path { path: String, reason: &'static str },
    /// The path contains node data, such as the node key.
    #[error("cannot pack {path:?}: the path overlaps node data, which includes private keys ({found})")]
    NodeData {
        path: String,
        /// The node's file or directory that was found.
        found: String,
    },
    #[error("failed to read {path:?}")]
    Io { path: String, source: io::Error },
    #[error("library {library:?}, required by {program:?}, not found on {HOST_PLACEHOLDER}")]
    Library { program: String, library: String },
    /// A limit is exceeded.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The paths to pack, and the settings of the image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PackOptions {
    /// Absolute paths of binaries, files and directories.
    pub paths: Vec<PathBuf>,
    /// Additional libraries to pack, if this host has them.
    pub libraries: Vec<String>,
    /// Files sent by a client.
    pub uploads: Vec<UploadedFile>,
    /// Files of other local images. Their content is not read again.
    pub stored: Vec<ImageEntryV1>,
    /// Default command line; empty means the first path, if it is executable.
    pub command: Vec<String>,
    /// Default environment variables for machines that run this image.
    pub env: Vec<(String, String)>,
    /// Data directories of nodes. They are not packed, and neither is any directory that contains one.
    pub data_dirs: Vec<PathBuf>,
    /// Report the result without writing anything.
    pub dry_run: bool,
}

/// A file of an image whose content a client has sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UploadedFile {
    /// Absolute path in the image.
    pub path: String,
    pub mode: u32,
    /// Host files that are concatenated to form the content.
    pub parts: Vec<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PackedImage {
    pub digest: Digest,
    /// Total file size.
    pub size_bytes: u64,
    pub manifest: ImageManifest,
    /// Number of sockets, devices and fifos in packed directories, which are left out.
    pub skipped: usize,
}

/// Packs host paths into `store`. Blocking.
pub fn from_host(store: &Store, pack: &PackOptions) -> Result<PackedImage, PackError> {
    from_root(store, Path::new("/"), pack)
}

/// As [`from_host`], for a host whose root directory is `root`.
pub fn from_root(store: &Store, root: &Path, pack: &PackOptions) -> Result<PackedImage, PackError> {
    if (pack.paths.is_empty() && pack.uploads.is_empty()) || pack.paths.len() > IMAGE_PATHS_MAX {
        return Err(PackError::Path { path: String::new(), reason: "name 1 to 256 paths" });
    }
    let mut packer = Packer::new(store, root, pack)?;
    let mut command = pack.command.clone();
    for path in &pack.paths {
        let requested = path.to_str().filter(|path| path.starts_with('/'));
        let Some(requested) = requested else {
            let path = path.display().to_string();
            return Err(PackError::Path { path, reason: "expected an absolute UTF-8 path" });
        };
        let is_executable = packer.add_requested(requested).map_err(|error| error.with_requested_path(requested))?;
        if is_executable && command.is_empty() && pack.paths.first() == Some(path) {
            command.push(requested.to_owned());
        }
    }
    packer.add_libraries(&pack.libraries)?;
    pack.uploads.iter().try_for_each(|upload| packer.add_upload(upload))?;
    pack.stored.iter().try_for_each(|entry| packer.add_with_parents(&entry.path, entry.kind.clone(), entry.mode))?;
    packer.add_standard_files()?;
    let manifest = ImageManifest {
        entries: packer.entries.into_values().collect(),
        command,
        env: pack.env.clone(),
        workdir: String::new(),
        architecture: std::env::consts::ARCH.to_owned(),
    };
    let size_bytes = manifest.size_bytes();
    let digest = match manifest.check() {
        Err(ManifestError::Limit { .. }) => {
            let config = ImageConfig::from_manifest(&manifest).to_json(&[]);
            packer.session.finish_tree(&manifest.to_tree(), &config, None)?.0
        }
        _ => packer.session.finish(&manifest.clone().into())?,
    };
    Ok(PackedImage { digest, size_bytes, manifest, skipped: packer.skipped })
}

struct Packer<'a> {
    root: &'a Path,
    guard: NodeDataGuard,
    session: Session,
    /// Entries by path.
    entries: BTreeMap<String, ImageEntryV1>,
    size_bytes: u64,
    text_bytes: usize,
    skipped: usize,
    /// Dependencies still to add, each with whether it must exist.
    pending: VecDeque<(String, bool)>,
    /// The host's library cache: name to paths.
    libraries: BTreeMap<String, Vec<String>>,
    has_dynamic_binary: bool,
}

fn io_error(path: &str) -> impl FnOnce(io::Error) -> PackError + '_ {
    move |source| match source.kind() {
        io::ErrorKind::NotFound => PackError::Missing { path: path.to_owned() },
        _ => PackError::Io { path: path.to_owned(), source },
    }
}

fn join_path(dir: &str, name: &str) -> String {
    if dir.is_empty() { name.to_owned() } else { format!("{dir}/{name}") }
}

fn is_virtual(path: &str) -> bool {
    matches!(path.split('/').next(), Some("proc" | "sys" | "dev"))
}

impl<'a> Packer<'a> {
    fn new(store: &Store, root: &'a Path, pack: &PackOptions) -> Result<Self, PackError> {
        let cache = root.join("etc/ld.so.cache");
        let mut bytes = Vec::new();
        if let Ok(file) = File::open(&cache) {
            file.take(LIBRARY_CACHE_BYTES_MAX).read_to_end(&mut bytes).map_err(io_error("/etc/ld.so.cache"))?;
        }
        let mut libraries: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (name, path) in dependencies::parse_library_cache(&bytes) {
            libraries.entry(name.to_owned()).or_default().push(path.to_owned());
        }
        Ok(Packer {
            root,
            guard: NodeDataGuard::new(&pack.data_dirs),
            session: if pack.dry_run { store.dry_run_session() } else { store.session() },
            entries: BTreeMap::new(),
            size_bytes: 0,
            text_bytes: 0,
            skipped: 0,
            pending: VecDeque::new(),
            libraries,
            has_dynamic_binary: false,
        })
    }

    fn host_path(&self, path: &str) -> PathBuf {
        self.root.join(path)
    }

    /// Adds a requested path with its dependencies. Returns whether it is an executable.
    fn add_requested(&mut self, requested: &str) -> Result<bool, PackError> {
        let (real, meta) = self.resolve(requested, true)?;
        if real.is_empty() {
            return Err(PackError::Path {
                path: requested.to_owned(),
                reason: "specify individual directories instead of the root directory",
            });
        }
        if meta.is_dir() {
            // Reject early, before reading much of the directory.
            self.guard.check_subtree(&self.host_path(&real)).map_err(node_data_error)?;
            self.add_dir(real)?;
        } else {
            self.add_file(&real, &meta, true)?;
        }
        self.add_pending()?;
        Ok(meta.is_file() && meta.permissions().mode() & 0o111 != 0)
    }

    /// Adds pending dependencies transitively.
    fn add_pending(&mut self) -> Result<(), PackError> {
        while let Some((path, required)) = self.pending.pop_front() {
            match self.resolve(&path, true) {
                Ok((real, meta)) if meta.is_file() => self.add_file(&real, &meta, required)?,
                Ok(_) => {}
                Err(PackError::Missing { .. }) if !required => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Resolves a path as the kernel does, and returns the final path with its metadata. With `add_entries`, also adds
    /// every symlink and directory traversed to the image.
    fn resolve(&mut self, requested: &str, add_entries: bool) -> Result<(String, Metadata), PackError> {
        let refuse = |reason| PackError::Path { path: requested.to_owned(), reason };
        let mut todo: VecDeque<String> = requested.split('/').map(str::to_owned).collect();
        let mut current = String::new();
        let mut meta = fs::symlink_metadata(self.root).map_err(io_error("/"))?;
        let mut links = 0;
        while let Some(name) = todo.pop_front() {
            match name.as_str() {
                "" | "." => continue,
                ".." => {
                    current.truncate(current.rfind('/').unwrap_or(0));
                    meta = fs::symlink_metadata(self.host_path(&current)).map_err(io_error(requested))?;
                    continue;
                }
                _ => {}
            }
            if !meta.is_dir() {
                return Err(refuse("a path component is not a directory"));
            }
            let next = join_path(&current, &name);
            if is_virtual(&next) {
                return Err(refuse("virtual file systems are not supported"));
            }
            let found = fs::symlink_metadata(self.host_path(&next)).map_err(io_error(requested))?;
            if found.is_symlink() {
                links += 1;
                if links > LINKS_FOLLOWED_MAX {
                    return Err(refuse("too many symbolic links"));
                }
                let target = self.add_link(&next, add_entries)?;
                if target.starts_with('/') {
                    current.clear();
                }
                target.rsplit('/').for_each(|part| todo.push_front(part.to_owned()));
                meta = fs::symlink_metadata(self.host_path(&current)).map_err(io_error(requested))?;
                continue;
            }
            if add_entries {
                self.guard.check_entry(&self.host_path(&next), &found).map_err(node_data_error)?;
            }
            if found.is_dir() && add_entries {
                self.insert(&next, ImageKindV1::Dir, found.permissions().mode())?;
            }
            (current, meta) = (next, found);
        }
        Ok((current, meta))
    }

    fn add_link(&mut self, path: &str, add_entry: bool) -> Result<String, PackError> {
        let target = fs::read_link(self.host_path(path)).map_err(io_error(path))?;
        let target = target.to_str().ok_or_else(|| not_utf8(path))?.to_owned();
        if add_entry {
            self.insert(path, ImageKindV1::Symlink { target: target.clone() }, 0o777)?;
        }
        Ok(target)
    }

    /// Adds an entry unless it exists. Checks the bounds each time, so that a huge directory fails early.
    fn insert(&mut self, path: &str, kind: ImageKindV1, mode: u32) -> Result<(), PackError> {
        if self.entries.contains_key(path) {
            return Ok(());
        }
        let target = if let ImageKindV1::Symlink { target } = &kind { target.len() } else { 0 };
        self.text_bytes += path.len() + target;
        let bounds = [
            ("entries", self.entries.len() as u64 + 1, TREE_ENTRIES_MAX as u64),
            ("bytes", self.size_bytes, CONTENT_BYTES_MAX),
            ("bytes of paths", self.text_bytes as u64, TREE_TEXT_BYTES_MAX as u64),
        ];
        if let Some((what, _, max)) = bounds.into_iter().find(|(_, have, max)| have > max) {
            return Err(ManifestError::Limit { what, max }.into());
        }
        // Set-id bits have no use in a machine, but would be dangerous on this host's disk.
        let entry = ImageEntryV1 { path: path.to_owned(), kind, mode: mode & 0o1777 };
        self.entries.insert(path.to_owned(), entry);
        Ok(())
    }

    /// Recursively adds the content of a directory whose own entry has already been added. Symlinks are added, not
    /// followed.
    fn add_dir(&mut self, path: String) -> Result<(), PackError> {
        let mut todo = vec![(path, 0)];
        while let Some((dir, depth)) = todo.pop() {
            if depth > PACK_DEPTH_MAX {
                return Err(PackError::Path { path: dir, reason: "directories are nested too deeply" });
            }
            let host = self.host_path(&dir);
            for child in fs::read_dir(&host).map_err(io_error(&dir))? {
                let child = child.map_err(io_error(&dir))?;
                let name = child.file_name();
                let path = join_path(&dir, name.to_str().ok_or_else(|| not_utf8(&dir))?);
                let meta = fs::symlink_metadata(child.path()).map_err(io_error(&path))?;
                self.guard.check_entry(&child.path(), &meta).map_err(node_data_error)?;
                if is_virtual(&path) {
                    self.skipped += 1;
                } else if meta.is_symlink() {
                    self.add_link(&path, true)?;
                } else if meta.is_dir() {
                    self.insert(&path, ImageKindV1::Dir, meta.permissions().mode())?;
                    todo.push((path, depth + 1));
                } else if meta.is_file() {
                    self.add_file(&path, &meta, false)?;
                } else {
                    self.skipped += 1;
                }
            }
        }
        Ok(())
    }

    /// Adds a file in chunks, and queues its dependencies.
    fn add_file(&mut self, path: &str, meta: &Metadata, required: bool) -> Result<(), PackError> {
        if self.entries.contains_key(path) {
            return Ok(());
        }
        if !meta.is_file() {
            return Err(PackError::Path { path: path.to_owned(), reason: "not a regular file or directory" });
        }
        let mut file = self.open(path)?;
        let (mut size, mut chunks, mut head) = (0u64, Vec::new(), Vec::new());
        loop {
            let mut chunk = Vec::new();
            (&mut file).take(CHUNK_BYTES as u64).read_to_end(&mut chunk).map_err(io_error(path))?;
            if chunk.is_empty() {
                break;
            }
            // Also check the content, since a node's key may have been copied or hard-linked out of its data directory.
            if size == 0 && is_node_record(&chunk) {
                return Err(node_data_error(NodeDataFound { path: self.host_path(path) }));
            }
            size += chunk.len() as u64;
            if self.size_bytes + size > CONTENT_BYTES_MAX {
                return Err(ManifestError::Limit { what: "bytes", max: CONTENT_BYTES_MAX }.into());
            }
            chunks.push(self.session.put(&chunk)?);
            if head.is_empty() {
                head = chunk;
            }
        }
        self.size_bytes += size;
        self.insert(path, ImageKindV1::File { size, chunks }, meta.permissions().mode())?;
        self.add_dependencies(path, &head, size, required)
    }

    /// Adds the named libraries, skipping any not in the host's library cache.
    fn add_libraries(&mut self, names: &[String]) -> Result<(), PackError> {
        let found = names.iter().filter_map(|name| self.libraries.get(name)).flatten();
        self.pending.extend(found.map(|path| (path.clone(), false)));
        self.add_pending()
    }

    fn add_upload(&mut self, UploadedFile { path, mode, parts }: &UploadedFile) -> Result<(), PackError> {
        let path = path.trim_start_matches('/');
        let (mut size, mut chunks, mut buffer) = (0, Vec::new(), Vec::new());
        for part in parts {
            File::open(part).and_then(|mut file| file.read_to_end(&mut buffer)).map_err(io_error(path))?;
            while buffer.len() >= CHUNK_BYTES {
                chunks.push(self.session.put(buffer.drain(..CHUNK_BYTES).as_slice())?);
                size += CHUNK_BYTES as u64;
            }
        }
        if !buffer.is_empty() {
            chunks.push(self.session.put(&buffer)?);
            size += buffer.len() as u64;
        }
        self.size_bytes += size;
        self.add_with_parents(path, ImageKindV1::File { size, chunks }, *mode)
    }

    fn add_with_parents(&mut self, path: &str, kind: ImageKindV1, mode: u32) -> Result<(), PackError> {
        for (at, _) in path.match_indices('/') {
            self.insert(&path[..at], ImageKindV1::Dir, 0o755)?;
        }
        self.insert(path, kind, mode)
    }

    /// Opens a regular file. Checks the file type again, since another process may have replaced the file with a
    /// symlink or FIFO.
    fn open(&self, path: &str) -> Result<File, PackError> {
        let mut options = File::options();
        options.read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
        let file = options.open(self.host_path(path)).map_err(io_error(path))?;
        match file.metadata().map_err(io_error(path))?.is_file() {
            true => Ok(file),
            false => Err(PackError::Path {
                path: path.to_owned(),
                reason: "the file was replaced while the image was being created",
            }),
        }
    }

    /// Queues a file's interpreter, but only if it is executable, as the kernel requires. Otherwise any `#!` line could
    /// pull an arbitrary host file into the image.
    fn add_interpreter(&mut self, path: String, required: bool) {
        let found = self.resolve(&path, false);
        if found.is_ok_and(|(_, meta)| !meta.is_file() || meta.permissions().mode() & 0o111 == 0) {
            return;
        }
        self.pending.push_back((path, required));
    }

    fn add_dependencies(&mut self, path: &str, head: &[u8], size: u64, required: bool) -> Result<(), PackError> {
        if let Some((interpreter, argument)) = dependencies::parse_shebang(head) {
            let program =
                argument.as_deref().filter(|_| interpreter.ends_with("/env")).and_then(dependencies::env_program);
            if let Some(found) = program.and_then(|program| self.find_in_path(program)) {
                self.pending.push_back((found, required));
            }
            self.add_interpreter(interpreter, required);
            return Ok(());
        }
        if dependencies::parse_abi(head).is_none() {
            return Ok(());
        }
        let content = if size > head.len() as u64 {
            let file = self.open(path)?;
            let mut content = Vec::new();
            file.take(BINARY_BYTES_MAX).read_to_end(&mut content).map_err(io_error(path))?;
            dependencies::forget_section_table(&mut content);
            Some(content)
        } else {
            None
        };
        let Some(deps) = dependencies::parse_elf(content.as_deref().unwrap_or(head)) else {
            if required && size > BINARY_BYTES_MAX {
                let reason = "the binary does not list its libraries within its first 512 MiB";
                return Err(PackError::Path { path: format!("/{path}"), reason });
            }
            return Ok(());
        };
        self.has_dynamic_binary |= deps.interpreter.is_some() || !deps.libraries.is_empty();
        if let Some(interpreter) = deps.interpreter.clone() {
            self.add_interpreter(interpreter, required);
        }
        let origin = format!("/{}", path.rsplit_once('/').map_or("", |(dir, _)| dir));
        for library in &deps.libraries {
            match self.find_library(library, &deps, &origin) {
                Some(found) => self.pending.push_back((found, required)),
                None if required => {
                    let program = format!("/{path}");
                    return Err(PackError::Library { program, library: library.clone() });
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Finds a library where the loader would: in RUNPATH, the host's cache, and the default directories.
    fn find_library(&mut self, name: &str, dependent: &Dependencies, origin: &str) -> Option<String> {
        if name.contains('/') {
            return dependencies::expand_search_dir(name, origin).filter(|path| self.matches_abi(path, dependent));
        }
        let searched = dependent.search_dirs.iter().filter_map(|dir| dependencies::expand_search_dir(dir, origin));
        let mut candidates: Vec<String> = searched.map(|dir| format!("{dir}/{name}")).collect();
        candidates.extend(self.libraries.get(name).into_iter().flatten().cloned());
        candidates.extend(dependencies::DEFAULT_DIRS.iter().map(|dir| format!("{dir}/{name}")));
        candidates.into_iter().find(|path| self.matches_abi(path, dependent))
    }

    fn matches_abi(&mut self, path: &str, dependent: &Dependencies) -> bool {
        let Ok((real, meta)) = self.resolve(path, false) else { return false };
        let mut head = [0; 20];
        let read =
            meta.is_file() && File::open(self.host_path(&real)).and_then(|mut file| file.read_exact(&mut head)).is_ok();
        read && dependencies::parse_abi(&head) == Some(dependent.abi)
    }

    /// Finds an executable in the standard `PATH` directories.
    fn find_in_path(&mut self, program: &str) -> Option<String> {
        if program.contains('/') {
            return program.starts_with('/').then(|| program.to_owned());
        }
        let dirs = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];
        let mut found = dirs.iter().map(|dir| format!("{dir}/{program}"));
        found.find(|path| self.resolve(path, false).is_ok_and(|(_, meta)| meta.is_file()))
    }

    /// Adds the directories and files that every root needs, except for those that were packed already.
    fn add_standard_files(&mut self) -> Result<(), PackError> {
        if self.has_dynamic_binary && self.host_path("etc/ld.so.cache").is_file() {
            // Include the cache, so that the loader finds libraries in directories that only the cache lists.
            self.pending.push_back(("/etc/ld.so.cache".to_owned(), false));
            self.add_pending()?;
        }
        for (path, mode) in [
            ("dev", 0o755),
            ("etc", 0o755),
            ("proc", 0o555),
            ("root", 0o700),
            ("run", 0o755),
            ("sys", 0o555),
            ("tmp", 0o1777),
            ("var", 0o755),
            ("var/tmp", 0o1777),
        ] {
            self.insert(path, ImageKindV1::Dir, mode)?;
        }
        let files = [
            ("passwd", "root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/nonexistent:/usr/sbin/nologin\n"),
            ("group", "root:x:0:\nnogroup:x:65534:\n"),
            ("hosts", "127.0.0.1 localhost\n::1 localhost ip6-localhost ip6-loopback\n"),
        ];
        let etc_is_dir = self.entries.get("etc").is_some_and(|entry| entry.kind == ImageKindV1::Dir);
        for (name, content) in files.into_iter().filter(|_| etc_is_dir) {
            let path = join_path("etc", name);
            if !self.entries.contains_key(&path) {
                let chunks = vec![self.session.put(content.as_bytes())?];
                self.size_bytes += content.len() as u64;
                self.insert(&path, ImageKindV1::File { size: content.len() as u64, chunks }, 0o644)?;
            }
        }
        Ok(())
    }
}

/// Whether a file starts with a smartnode frame header, as the records in a node's data directory do.
fn is_node_record(head: &[u8]) -> bool {
    head.first_chunk::<HEADER_BYTES>().is_some_and(|head| wire::frame_bytes(head).is_ok())
}

fn node_data_error(found: NodeDataFound) -> PackError {
    PackError::NodeData { path: String::new(), found: found.path.display().to_string() }
}

impl PackError {
    /// Reports the path that the user asked for instead of the one where the data was found.
    fn with_requested_path(self, requested: &str) -> Self {
        match self {
            PackError::NodeData { found, .. } => PackError::NodeData { path: requested.to_owned(), found },
            error => error,
        }
    }
}

fn not_utf8(path: &str) -> PackError {
    PackError::Path { path: path.to_owned(), reason: "file name is not valid UTF-8" }
}
