//! Parses and checks one entry, and produces the files of a new project from it.

use std::cell::RefCell;
use std::io;

use fabric::{Entropy, random_bytes};
use smartnode_compose::bundle::{BundledFile, FileBundle};
use smartnode_compose::files::{FileKind, read_text};
use smartnode_compose::plan::plan;
use smartnode_compose::{Files, Level, LoadOptions, Node, Project, Value, find_sources, load, parse_unresolved};

use crate::error::EntryError;
use crate::paths::{check_name, check_path, excerpt};

pub(crate) const COMPOSE_FILE: &str = "compose.yaml";
/// The directory of a new project that holds the generated passwords.
pub const SECRETS_DIR: &str = "secrets";

const KEY: &str = "x-catalog";
const FILES_MAX: usize = 100;
const BYTES_MAX: usize = 1 << 20;
const PASSWORDS_MAX: usize = 16;
const DESCRIPTION_CHARS_MAX: usize = 100;
const NOTES_CHARS_MAX: usize = 1_000;
/// Where an entry's files appear to the compose loader.
const ROOT: &str = "/catalog/entry";
/// The only files of the user's host that an entry may mount.
const TIME_ZONE_FILES: [&str; 2] = ["/etc/localtime", "/etc/timezone"];
/// The keys of a compose file below which a path of the user's host can appear.
const PATH_KEYS: [&str; 9] =
    ["build", "develop", "devices", "env_file", "extends", "file", "include", "label_file", "volumes"];

/// A file of an entry, or of a project that is created from one.
#[derive(Clone, PartialEq, Eq)]
pub struct EntryFile {
    /// Relative, with `/` between its parts.
    pub path: String,
    pub bytes: Vec<u8>,
    pub is_executable: bool,
    /// Whether only the owner may read the file.
    pub is_private: bool,
}

impl EntryFile {
    pub fn new(path: &str, bytes: &[u8]) -> Self {
        EntryFile { path: path.to_owned(), bytes: bytes.to_vec(), is_executable: false, is_private: false }
    }
}

/// Omits the content, which may be a password.
impl std::fmt::Debug for EntryFile {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "EntryFile({:?})", self.path)
    }
}

/// An application that `up` can deploy without further input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub name: String,
    /// One line.
    pub description: String,
    /// How to use the application; may be empty.
    pub notes: String,
    pub images: Vec<String>,
    passwords: Vec<String>,
    files: Vec<EntryFile>,
}

/// An entry's files as the compose loader sees them. Records any attempt to reach other files.
#[derive(Default)]
struct ConfinedFiles {
    bundle: FileBundle,
    outside: RefCell<Option<String>>,
    read: RefCell<Vec<String>>,
}

impl ConfinedFiles {
    fn insert(&mut self, path: &str, bytes: &[u8]) {
        self.bundle.files.insert(format!("{ROOT}/{path}"), BundledFile { bytes: bytes.to_vec(), is_executable: false });
    }

    fn observe(&self, path: &str) {
        let is_inside = path.strip_prefix(ROOT).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
        if !is_inside && !TIME_ZONE_FILES.contains(&path) {
            self.outside.borrow_mut().get_or_insert_with(|| excerpt(path));
        }
    }

    /// Prefers the attempt to leave the entry to the error that it has caused.
    fn check<T>(&self, result: smartnode_compose::Result<T>) -> Result<T, EntryError> {
        self.outside.take().map_or_else(|| Ok(result?), |path| Err(EntryError::Outside(path)))
    }
}

impl Files for ConfinedFiles {
    fn kind_of(&self, path: &str) -> Option<FileKind> {
        self.observe(path);
        self.bundle.kind_of(path)
    }

    fn read(&self, path: &str, bytes_max: usize) -> io::Result<Vec<u8>> {
        self.observe(path);
        self.read.borrow_mut().push(path.to_owned());
        self.bundle.read(path, bytes_max)
    }
}

fn find_variable_path(node: &Node, is_path: bool) -> Option<&str> {
    let mut entries = node.map().into_iter().flatten();
    node.text()
        .filter(|text| is_path && text.contains('$'))
        .or_else(|| node.list().iter().find_map(|item| find_variable_path(item, is_path)))
        .or_else(|| entries.find_map(|(key, it)| find_variable_path(it, is_path || PATH_KEYS.contains(&key.as_str()))))
}

/// Fails unless the files that the loader has read refer to the same paths in every environment.
fn check_literal_paths(disk: &ConfinedFiles) -> Result<(), EntryError> {
    // Environment files are not YAML.
    let documents = disk.read.take().into_iter().flat_map(|path| parse_unresolved(disk, &path).unwrap_or_default());
    for document in documents {
        if let Some(text) = find_variable_path(&document, false) {
            return Err(EntryError::VariablePath(excerpt(text)));
        }
    }
    match read_text(disk, &format!("{ROOT}/.env")).is_ok_and(|text| text.contains("COMPOSE_")) {
        true => Err(EntryError::NotRunnable(".env must not set COMPOSE_ variables".to_owned())),
        false => Ok(()),
    }
}

/// Checks the number and the total size of an entry's files.
pub(crate) fn check_size(sizes: impl ExactSizeIterator<Item = usize>) -> Result<(), EntryError> {
    if sizes.len() > FILES_MAX {
        return Err(EntryError::TooManyFiles(FILES_MAX));
    }
    if sizes.fold(0, usize::saturating_add) > BYTES_MAX { Err(EntryError::TooLarge(BYTES_MAX)) } else { Ok(()) }
}

fn invalid_key(project: &Project, key: &str, expected: &str) -> EntryError {
    project.error_at(&[KEY, key], "", format!("expected {key} to be {expected}")).into()
}

/// A text of `x-catalog`, with each run of white space reduced to one space. Empty if the key is missing.
fn parse_text(project: &Project, key: &str, chars_max: usize) -> Result<String, EntryError> {
    let Some(node) = project.root.get(KEY).and_then(|about| about.get(key)) else { return Ok(String::new()) };
    let text = node.text().map(|text| text.split_whitespace().collect::<Vec<_>>().join(" "));
    text.filter(|text| text.chars().count() <= chars_max && !text.contains(char::is_control))
        .ok_or_else(|| invalid_key(project, key, &format!("text of at most {chars_max} characters")))
}

fn parse_passwords(project: &Project) -> Result<Vec<String>, EntryError> {
    let Some(node) = project.root.get(KEY).and_then(|about| about.get("passwords")) else { return Ok(Vec::new()) };
    let name = |item: &Node| item.text().filter(|name| check_name(name).is_ok()).map(str::to_owned);
    let names: Option<Vec<String>> = match &node.value {
        Value::List(items) if items.len() <= PASSWORDS_MAX => items.iter().map(name).collect(),
        _ => None,
    };
    let expected = format!("a list of at most {PASSWORDS_MAX} names of lowercase letters, digits and hyphens");
    let mut names = names.ok_or_else(|| invalid_key(project, "passwords", &expected))?;
    names.sort();
    names.dedup();
    Ok(names)
}

/// Fails if `up` would reject the project, or would need a builder or a secret that the entry does not provide.
fn check_runnable(disk: &ConfinedFiles, project: &Project) -> Result<(), EntryError> {
    let plan = disk.check(plan(disk, project))?;
    let refused = plan.remarks.iter().find(|remark| remark.level == Level::Refused).map(ToString::to_string);
    let build = plan.builds.first().map(|build| format!("service {} has a build: expected an image", build.service));
    let missing = plan.secrets.iter().filter(|secret| !secret.external).find_map(|secret| secret.missing.as_ref());
    let missing = missing.map(|cause| format!("{cause}: expected {SECRETS_DIR}/NAME, with NAME in {KEY}.passwords"));
    let empty = plan.services.is_empty().then(|| "the compose file has no services".to_owned());
    refused.or(build).or(missing).or(empty).map_or(Ok(()), |cause| Err(EntryError::NotRunnable(cause)))
}

impl Entry {
    /// Checks an entry's files. The compose file is resolved as by `up`, with the defaults of its variables.
    pub fn parse(name: &str, files: Vec<EntryFile>) -> Result<Self, EntryError> {
        check_name(name)?;
        check_size(files.iter().map(|file| file.bytes.len()))?;
        let mut disk = ConfinedFiles::default();
        for file in &files {
            check_path(&file.path)?;
            disk.insert(&file.path, &file.bytes);
        }
        let options = LoadOptions {
            cwd: ROOT.to_owned(),
            name: Some(name.to_owned()),
            profiles: vec!["*".to_owned()],
            environment: [("HOME".to_owned(), "/home/user".to_owned())].into(),
            ..LoadOptions::default()
        };
        let project = disk.check(find_sources(&disk, options).and_then(|sources| load(&disk, sources)))?;
        check_literal_paths(&disk)?;
        let description = parse_text(&project, "description", DESCRIPTION_CHARS_MAX)?;
        if description.is_empty() {
            return Err(EntryError::NotRunnable(format!("{COMPOSE_FILE} lacks {KEY}.description")));
        }
        let (notes, passwords) = (parse_text(&project, "notes", NOTES_CHARS_MAX)?, parse_passwords(&project)?);
        if !passwords.is_empty() && disk.kind_of(&format!("{ROOT}/{SECRETS_DIR}")).is_some() {
            return Err(EntryError::NotRunnable(format!("{SECRETS_DIR}/ is reserved for the generated passwords")));
        }
        for password in &passwords {
            disk.insert(&format!("{SECRETS_DIR}/{password}"), b"placeholder");
        }
        check_runnable(&disk, &project)?;
        Ok(Entry { name: name.to_owned(), description, notes, images: project.images(), passwords, files })
    }

    /// The files of a new project: the entry's own, unchanged, and a new password for each of `x-catalog.passwords`.
    pub fn instantiate(&self, entropy: &dyn Entropy) -> Vec<EntryFile> {
        let mut files = self.files.clone();
        if !self.passwords.is_empty() {
            files.push(EntryFile::new(&format!("{SECRETS_DIR}/.gitignore"), b"*\n"));
        }
        for name in &self.passwords {
            // Hexadecimal digits need no quoting in URLs, SQL or shells.
            let password = format!("{:032x}", u128::from_le_bytes(random_bytes(entropy)));
            let file = EntryFile::new(&format!("{SECRETS_DIR}/{name}"), password.as_bytes());
            files.push(EntryFile { is_private: true, ..file });
        }
        files
    }
}
