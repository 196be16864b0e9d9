//! Collects the modules of an app from a directory of sources, or from a bundler's output.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::Value;
use smartnode_js_engine::limits::{MODULES_MAX, PROGRAM_BYTES_MAX};
use smartnode_js_engine::program::{Program, imports, to_javascript};
use smartnode_js_engine::worker::ModuleKind;

use crate::error::{Error, Result};
use crate::files;
use crate::rules::{FileType, Rules};

/// The limit on all modules that are not ES modules.
pub(crate) const DATA_BYTES_MAX: u64 = 24 << 20;
/// A larger source map is left out.
const SOURCE_MAP_BYTES_MAX: u64 = 32 << 20;
/// An import suffix that some frameworks require for WebAssembly.
const WASM_SUFFIX: &str = "?module";

#[derive(Debug, Default)]
pub(crate) struct Modules {
    root: PathBuf,
    pub(crate) program: Program,
    pub(crate) data: BTreeMap<String, (ModuleKind, Vec<u8>)>,
    pub(crate) source_maps: BTreeMap<String, String>,
    /// Imported packages and built-in modules.
    pub(crate) external: BTreeSet<String>,
    /// Some relative import has no file below the root, or a file without a module type.
    pub(crate) has_unresolved_import: bool,
    /// Imported files that have no module type.
    pub(crate) untyped: BTreeSet<String>,
    script_bytes: u64,
    data_bytes: u64,
}

/// Whether the import at an offset is in a comment or imports only types, judging by the start of its line.
fn is_inert(source: &str, offset: usize) -> bool {
    // A minified file is one long line.
    let before = &source.as_bytes()[offset.saturating_sub(200)..offset];
    let line = before.rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
    let is_whole_line = line.len() < 200;
    let starts = |start: &&str| line.trim_ascii_start().starts_with(start.as_bytes());
    is_whole_line && ["//", "/*", "*", "import type ", "export type "].iter().any(starts)
}

/// Whether a script has an `export` statement. This only searches the text.
fn has_exports(source: &str) -> bool {
    source.match_indices("export").any(|(at, word)| {
        let before = source[..at].trim_end_matches([' ', '\t']);
        let starts_statement = before.is_empty() || before.ends_with(['\n', ';', '}']) || before.ends_with("*/");
        starts_statement && source[at + word.len()..].starts_with([' ', '\t', '\r', '\n', '{', '*'])
    })
}

/// Drops the source text from a map, and makes its paths relative to the project.
fn trim_source_map(map: &Path, project: &Path) -> Option<String> {
    let mut json: Value = serde_json::from_slice(&files::read(map, SOURCE_MAP_BYTES_MAX).ok()?).ok()?;
    let fields = json.as_object_mut()?;
    fields.remove("sourcesContent");
    // Wrangler sets the root to its output directory, to which the sources are already relative.
    fields.remove("sourceRoot");
    for source in fields.get_mut("sources")?.as_array_mut()? {
        if let Some(path) = source.as_str().filter(|path| !path.contains(':')) {
            *source = files::relative(project, &files::join(map.parent()?, path)).into();
        }
    }
    Some(json.to_string())
}

impl Modules {
    /// Reads a main module below `root`, and everything that it imports by a relative path.
    pub(crate) fn read(root: &Path, main: &str, rules: &Rules) -> Result<Self> {
        let program = Program { main: main.to_owned(), ..Program::default() };
        let mut modules = Modules { root: root.to_owned(), program, ..Modules::default() };
        modules.add(main.to_owned(), FileType::EsModule, rules)?;
        Ok(modules)
    }

    /// Adds the files below `root` that match a rule, since a script can import them by a computed name.
    pub(crate) fn add_matching(
        &mut self,
        root: &Path,
        rules: &Rules,
        is_skipped: &dyn Fn(&Path) -> bool,
    ) -> Result<()> {
        let previous_root = std::mem::replace(&mut self.root, root.to_owned());
        for path in files::list(root, is_skipped)? {
            let name = files::relative(root, &path);
            if let Some(file_type) = rules.matching(&name) {
                self.add(name, file_type, rules)?;
            }
        }
        self.root = previous_root;
        Ok(())
    }

    fn add(&mut self, name: String, file_type: FileType, rules: &Rules) -> Result<()> {
        let mut pending = vec![(name, file_type)];
        while let Some((name, file_type)) = pending.pop() {
            if self.program.modules.contains_key(&name) || self.data.contains_key(&name) {
                continue;
            }
            if self.program.modules.len() + self.data.len() == MODULES_MAX {
                return Err(Error::TooMany { what: "modules", max: MODULES_MAX });
            }
            let path = self.root.join(name.strip_suffix(WASM_SUFFIX).unwrap_or(&name));
            if let FileType::Other(kind) = file_type {
                self.add_data(name, kind, &path)?;
                continue;
            }
            self.script_bytes += path.metadata().map_or(0, |metadata| metadata.len());
            if self.script_bytes > PROGRAM_BYTES_MAX as u64 {
                return Err(Error::ScriptsTooLarge);
            }
            let source = files::read_text(&path, PROGRAM_BYTES_MAX as u64)?;
            pending.extend(self.find_imports(&name, &source, rules));
            self.program.modules.insert(name, source);
        }
        Ok(())
    }

    pub(crate) fn add_data(&mut self, name: String, kind: ModuleKind, path: &Path) -> Result<()> {
        self.data_bytes += path.metadata().map_or(0, |metadata| metadata.len());
        if self.data_bytes > DATA_BYTES_MAX {
            let what = format!("with {name}, the size of the WebAssembly, text and data modules");
            return Err(Error::TooLarge { what, bytes_max: DATA_BYTES_MAX });
        }
        let content = match kind {
            ModuleKind::Wasm | ModuleKind::Data => files::read(path, DATA_BYTES_MAX)?,
            _ => files::read_text(path, DATA_BYTES_MAX)?.into_bytes(),
        };
        self.data.insert(name, (kind, content));
        Ok(())
    }

    fn resolve(&self, base: &str, specifier: &str) -> Option<String> {
        imports::resolve(base, specifier, |name| {
            self.root.join(name.strip_suffix(WASM_SUFFIX).unwrap_or(name)).is_file()
        })
    }

    /// Returns the files that a script imports, and records its other imports.
    fn find_imports(&mut self, name: &str, source: &str, rules: &Rules) -> Vec<(String, FileType)> {
        let mut found = Vec::new();
        for specifier in imports::find_specifiers(source) {
            let is_inert = is_inert(source, specifier.as_ptr() as usize - source.as_ptr() as usize);
            if !imports::is_relative(specifier) {
                self.external.extend((!is_inert).then(|| specifier.to_owned()));
                continue;
            }
            let target = self.resolve(name, specifier);
            let file_type = target.as_ref().and_then(|name| rules.file_type(name.trim_end_matches(WASM_SUFFIX)));
            match (target, file_type) {
                (Some(target), Some(file_type)) => found.push((target, file_type)),
                _ if is_inert => {}
                (target, _) => {
                    self.has_unresolved_import = true;
                    self.untyped.extend(target);
                }
            }
        }
        found
    }

    /// Strips types and makes each import name its module exactly, as workerd requires.
    pub(crate) fn link(&mut self) -> Result<()> {
        if let Some(name) = self.untyped.pop_first() {
            return Err(Error::NoModuleRule(name));
        }
        for (name, source) in std::mem::take(&mut self.program.modules) {
            let target = |specifier: &str| self.resolve(&name, specifier);
            let linked = imports::rewrite(&name, &to_javascript(&name, &source)?, &target);
            self.program.modules.insert(name, linked);
        }
        Ok(())
    }

    /// Reads the `NAME.map` beside each script.
    pub(crate) fn read_source_maps(&mut self, project: &Path) {
        for name in self.program.modules.keys() {
            let map = trim_source_map(&self.root.join(format!("{name}.map")), project);
            self.source_maps.extend(map.map(|map| (name.clone(), map)));
        }
    }

    /// Whether the main module registers event listeners in place of exporting handlers.
    pub(crate) fn is_service_worker(&self) -> bool {
        let mut sources = self.program.modules.values();
        self.program.modules.get(&self.program.main).is_some_and(|main| !has_exports(main))
            && sources.any(|source| source.contains("addEventListener"))
    }
}
