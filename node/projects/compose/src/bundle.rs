//! A bundle for sending a resolved project to a node, with only the files and variables that planning reads.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

use crate::budget::{TEXT_BYTES_MAX, check_size_limit};
use crate::error::Result;
use crate::files::{FileKind, Files};
use crate::load::{Project, Sources, load};
use crate::plan::plan;
use crate::variables::Variables;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BundledFile {
    pub bytes: Vec<u8>,
    pub is_executable: bool,
}

/// Files and folders from a client's host, by absolute path.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileBundle {
    pub files: BTreeMap<String, BundledFile>,
    /// Folders other than those implied by `files`.
    pub folders: BTreeSet<String>,
}

impl Files for FileBundle {
    fn kind_of(&self, path: &str) -> Option<FileKind> {
        if self.files.contains_key(path) {
            return Some(FileKind::File);
        }
        (self.folders.contains(path) || self.files_in(path).next().is_some()).then_some(FileKind::Folder)
    }

    fn read(&self, path: &str, bytes_max: usize) -> io::Result<Vec<u8>> {
        let bytes = &self.files.get(path).ok_or(io::ErrorKind::NotFound)?.bytes;
        Ok(bytes[..bytes.len().min(bytes_max + 1)].to_vec())
    }

    fn is_executable(&self, path: &str) -> bool {
        self.files.get(path).is_some_and(|content| content.is_executable)
    }
}

/// A file source that records what is read.
struct RecordingFiles<'a> {
    disk: &'a dyn Files,
    recorded: RefCell<FileBundle>,
}

impl Files for RecordingFiles<'_> {
    fn kind_of(&self, path: &str) -> Option<FileKind> {
        let found = self.disk.kind_of(path);
        self.recorded.borrow_mut().folders.extend((found == Some(FileKind::Folder)).then(|| path.to_owned()));
        found
    }

    fn read(&self, path: &str, bytes_max: usize) -> io::Result<Vec<u8>> {
        let bytes = self.disk.read(path, bytes_max)?;
        let content = BundledFile { bytes: bytes.clone(), is_executable: self.disk.is_executable(path) };
        self.recorded.borrow_mut().files.insert(path.to_owned(), content);
        Ok(bytes)
    }

    fn is_executable(&self, path: &str) -> bool {
        self.disk.is_executable(path)
    }
}

/// A file source that serves a bundle and its compose file, and limits the total size of the distinct files read.
struct LimitedFiles<'a> {
    bundle: &'a FileBundle,
    compose_path: &'a str,
    compose_text: &'a str,
    counted: RefCell<BTreeSet<String>>,
    total_bytes: Cell<usize>,
}

impl LimitedFiles<'_> {
    fn check(&self) -> Result<()> {
        check_size_limit("the compose file and the files it references total", self.total_bytes.get(), TEXT_BYTES_MAX)
    }
}

impl Files for LimitedFiles<'_> {
    fn kind_of(&self, path: &str) -> Option<FileKind> {
        if path == self.compose_path { Some(FileKind::File) } else { self.bundle.kind_of(path) }
    }

    fn read(&self, path: &str, bytes_max: usize) -> io::Result<Vec<u8>> {
        let bytes = match path == self.compose_path {
            true => self.compose_text.as_bytes(),
            false => &self.bundle.files.get(path).ok_or(io::ErrorKind::NotFound)?.bytes,
        };
        if self.counted.borrow_mut().insert(path.to_owned()) {
            self.total_bytes.update(|total| total + bytes.len());
        }
        self.check().map_err(io::Error::other)?;
        Ok(bytes[..bytes.len().min(bytes_max + 1)].to_vec())
    }
}

impl FileBundle {
    /// Collects the files that planning the project reads.
    pub fn collect(disk: &dyn Files, project: &Project) -> Result<Self> {
        let recorder = RecordingFiles { disk, recorded: RefCell::default() };
        plan(&recorder, project)?;
        Ok(recorder.recorded.into_inner())
    }

    /// The files under a folder, with relative paths.
    pub fn files_in<'a>(&'a self, folder: &str) -> impl Iterator<Item = (&'a str, &'a BundledFile)> + use<'a> {
        let folder = format!("{}/", folder.trim_end_matches('/'));
        let following = self.files.range(folder.clone()..);
        following.map_while(move |(path, content)| Some((path.strip_prefix(&folder)?, content)))
    }

    /// Loads a project from `text`, an already resolved compose file whose paths are relative to `folder`. All services
    /// are included, regardless of profiles.
    pub fn load(&self, text: &str, (name, folder): (&str, &str), variables: &Variables) -> Result<Project> {
        let path = crate::files::join(folder, "compose.yaml");
        let disk = LimitedFiles {
            bundle: self,
            compose_path: &path,
            compose_text: text,
            counted: RefCell::default(),
            total_bytes: Cell::new(0),
        };
        let sources = Sources {
            files: vec![path.clone()],
            folder: folder.to_owned(),
            name: Some(name.to_owned()),
            profiles: vec!["*".to_owned()],
            services: vec![],
            variables: variables.clone(),
        };
        let project = load(&disk, sources);
        disk.check()?;
        let project = project?;
        check_size_limit("the resolved project is at least", project.root.size().text_bytes, TEXT_BYTES_MAX)?;
        Ok(project)
    }
}

impl Project {
    /// Returns the file paths and the variable names that supply the contents of `kind`, which is `secrets` or
    /// `configs`.
    pub fn sources_of(&self, kind: &str) -> (BTreeSet<String>, BTreeSet<String>) {
        let named = |key: &str| {
            self.root.entries(kind).filter_map(|(_, declared)| declared.text_of(key)).map(str::to_owned).collect()
        };
        (named("file"), named("environment"))
    }

    /// The variables that planning reads.
    pub fn planned_variables(&self) -> Variables {
        let names = ["secrets", "configs"].into_iter().flat_map(|kind| self.sources_of(kind).1);
        names.filter_map(|name| Some((name.clone(), self.variables.get(&name)?.clone()))).collect()
    }
}
