//! `rules` in the wrangler file: the module type of each file. Pure.

use std::collections::{BTreeMap, BTreeSet};

use smartnode_js_engine::program::is_script;
use smartnode_js_engine::worker::ModuleKind;

use crate::document::Field;
use crate::error::Result;
use crate::glob::Glob;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileType {
    EsModule,
    Other(ModuleKind),
}

impl FileType {
    /// Whether a bundler must keep such a file as a separate module.
    fn is_data(self) -> bool {
        matches!(self, FileType::Other(ModuleKind::Wasm | ModuleKind::Text | ModuleKind::Data))
    }
}

const TYPES: [(&str, FileType); 5] = [
    ("ESModule", FileType::EsModule),
    ("CommonJS", FileType::Other(ModuleKind::CommonJs)),
    ("CompiledWasm", FileType::Other(ModuleKind::Wasm)),
    ("Text", FileType::Other(ModuleKind::Text)),
    ("Data", FileType::Other(ModuleKind::Data)),
];
/// Wrangler's default rules, which follow the project's.
const DEFAULTS: [(&str, ModuleKind); 5] = [
    ("**/*.txt", ModuleKind::Text),
    ("**/*.html", ModuleKind::Text),
    ("**/*.sql", ModuleKind::Text),
    ("**/*.bin", ModuleKind::Data),
    ("**/*.wasm", ModuleKind::Wasm),
];

#[derive(Debug, Clone)]
struct Rule {
    glob: Glob,
    /// The extension in the glob, with its dot.
    extension: Option<String>,
    file_type: FileType,
}

impl Rule {
    fn new(pattern: &str, file_type: FileType) -> Self {
        let extension = pattern.rfind('.').map(|at| &pattern[at..]).filter(|end| !end.contains(['*', '?', '[', '/']));
        // In wrangler, a final star also matches subdirectories.
        let glob =
            if pattern.ends_with("/*") && file_type.is_data() { format!("{pattern}*") } else { pattern.to_owned() };
        Rule { glob: Glob::new(&glob), extension: extension.map(str::to_owned), file_type }
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Rules {
    list: Vec<Rule>,
    /// Set for a bundler's output: the types of the data files in the sources, by file name.
    bundled: Option<BTreeMap<String, FileType>>,
}

fn extension(name: &str) -> Option<&str> {
    name.rfind('.').map(|at| &name[at..])
}

impl Rules {
    pub(crate) fn read(field: &Field<'_>) -> Result<Self> {
        let mut rules = Vec::new();
        for item in field.items()? {
            let name = item.get("type")?;
            let position = name.choice(&TYPES.map(|(name, _)| name))?.ok_or_else(|| name.error("is required"))?;
            rules.extend(item.get("globs")?.texts()?.iter().map(|pattern| Rule::new(pattern, TYPES[position].1)));
        }
        rules.extend(DEFAULTS.map(|(pattern, kind)| Rule::new(pattern, FileType::Other(kind))));
        Ok(Rules { list: rules, bundled: None })
    }

    /// The rules for a bundler's output, in which the file `DIRECTORY/NAME` of the sources is `HASH-NAME`.
    pub(crate) fn for_bundle<'a>(&self, sources: impl Iterator<Item = (&'a str, ModuleKind)>) -> Rules {
        let by_name = sources.map(|(path, kind)| (path.rsplit('/').next().unwrap_or(path), FileType::Other(kind)));
        let data = by_name.filter(|(name, file_type)| file_type.is_data() && !name.contains('?'));
        let bundled = data.map(|(name, file_type)| (name.to_owned(), file_type)).collect();
        Rules { list: self.list.clone(), bundled: Some(bundled) }
    }

    /// The type of the first rule that matches a path.
    pub(crate) fn matching(&self, path: &str) -> Option<FileType> {
        let of_source = || self.bundled.as_ref()?.get(path.split_once('-')?.1).copied();
        of_source().or_else(|| self.list.iter().find(|rule| rule.glob.matches(path)).map(|rule| rule.file_type))
    }

    /// The first rule for data files of any extension, such as `**/views/*`.
    fn directory_rule(&self) -> Option<&Rule> {
        self.list.iter().find(|rule| rule.extension.is_none() && rule.file_type.is_data())
    }

    /// The type of an imported file. Bundlers rename files, so a rule also applies by its extension alone.
    pub(crate) fn file_type(&self, name: &str) -> Option<FileType> {
        let has_extension = |rule: &&Rule| rule.extension.as_ref().is_some_and(|end| name.ends_with(end));
        match self.matching(name) {
            Some(file_type) => Some(file_type),
            None if is_script(name) => Some(FileType::EsModule),
            None if name.ends_with(".cjs") => Some(FileType::Other(ModuleKind::CommonJs)),
            None if name.ends_with(".json") => Some(FileType::Other(ModuleKind::Json)),
            None => {
                // A bundler also finds files that the sources do not show, through packages and path aliases.
                let by_directory = self.directory_rule().filter(|_| self.bundled.is_some());
                self.list.iter().find(has_extension).or(by_directory).map(|rule| rule.file_type)
            }
        }
    }

    /// The extensions of the files that a bundler must keep as separate modules.
    pub(crate) fn data_extensions(&self) -> BTreeSet<&str> {
        let of_rules = self.list.iter().filter(|rule| rule.file_type.is_data());
        let of_sources = self.bundled.iter().flatten().filter_map(|(name, _)| extension(name));
        let extensions = of_rules.filter_map(|rule| rule.extension.as_deref());
        let extensions = extensions.chain(of_sources.filter(|end| ![".json", ".cjs"].contains(end)));
        // esbuild would silently replace a style sheet with an empty object.
        extensions.chain(self.directory_rule().map(|_| ".css")).filter(|end| !is_script(end)).collect()
    }

    /// A data file of the sources that esbuild would take for code, since it selects loaders by extension.
    pub(crate) fn file_for_wrangler(&self) -> Option<&str> {
        let extensions = self.data_extensions();
        let mut names = self.bundled.iter().flatten().map(|(name, _)| name.as_str());
        names.find(|name| extension(name).is_none_or(|end| !extensions.contains(end)))
    }
}
