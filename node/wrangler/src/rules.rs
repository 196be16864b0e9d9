//! `rules` in the wrangler file: the module type of each file. Pure.

use std::collections::BTreeSet;

use smartnode_platform::worker::ModuleKind;

use crate::document::Field;
use crate::error::Result;
use crate::glob::Glob;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileType {
    EsModule,
    Other(ModuleKind),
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
        Rule { glob: Glob::new(pattern), extension: extension.map(str::to_owned), file_type }
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Rules(Vec<Rule>);

impl Rules {
    pub(crate) fn read(field: &Field<'_>) -> Result<Self> {
        let mut rules = Vec::new();
        for item in field.items()? {
            let name = item.get("type")?;
            let position = name.choice(&TYPES.map(|(name, _)| name))?.ok_or_else(|| name.error("is required"))?;
            rules.extend(item.get("globs")?.texts()?.iter().map(|pattern| Rule::new(pattern, TYPES[position].1)));
        }
        rules.extend(DEFAULTS.map(|(pattern, kind)| Rule::new(pattern, FileType::Other(kind))));
        Ok(Rules(rules))
    }

    /// The type of the first rule that matches a path.
    pub(crate) fn matching(&self, path: &str) -> Option<FileType> {
        self.0.iter().find(|rule| rule.glob.matches(path)).map(|rule| rule.file_type)
    }

    /// The type of an imported file. Bundlers rename files, so a rule also applies by its extension alone.
    pub(crate) fn file_type(&self, name: &str) -> Option<FileType> {
        let has_extension = |rule: &&Rule| rule.extension.as_ref().is_some_and(|end| name.ends_with(end));
        match self.matching(name) {
            Some(file_type) => Some(file_type),
            None if smartnode_platform::program::is_script(name) => Some(FileType::EsModule),
            None if name.ends_with(".cjs") => Some(FileType::Other(ModuleKind::CommonJs)),
            None if name.ends_with(".json") => Some(FileType::Other(ModuleKind::Json)),
            None => self.0.iter().find(has_extension).map(|rule| rule.file_type),
        }
    }

    /// The extensions of the files that a bundler must keep as separate modules.
    pub(crate) fn data_extensions(&self) -> BTreeSet<&str> {
        let is_data =
            |rule: &&Rule| !matches!(rule.file_type, FileType::EsModule | FileType::Other(ModuleKind::CommonJs));
        let extensions = self.0.iter().filter(is_data).filter_map(|rule| rule.extension.as_deref());
        extensions.filter(|extension| !smartnode_platform::program::is_script(extension)).collect()
    }
}
