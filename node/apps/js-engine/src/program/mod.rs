//! Loads an app's modules from its source folder or from a packed file.
//!
//! An app consists of the main module and everything that it imports, directly or indirectly. An app that uses npm
//! packages is bundled into one module with the developer's esbuild.
#![expect(clippy::disallowed_methods, reason = "reads app sources and bundles")]

pub mod bundler;
pub mod imports;
mod locations;
mod syntax_error;
#[cfg(feature = "typescript")]
mod types;
#[cfg(not(feature = "typescript"))]
mod types {
    use super::SyntaxError;

    pub(crate) fn strip_types(name: &str, _source: &str) -> Result<String, SyntaxError> {
        Err(SyntaxError::TypeScriptDisabled { module: name.to_owned() })
    }
}

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::limits::{MODULES_MAX, PROGRAM_BYTES_MAX};
pub use locations::LocationMap;
pub use syntax_error::SyntaxError;

/// Main module candidates if no package.json names one, in order of precedence.
fn default_mains() -> impl Iterator<Item = String> {
    let with = |extensions: &'static [&str]| {
        let stems = ["main", "index", "src/main", "src/index"].into_iter();
        stems.flat_map(move |stem| extensions.iter().map(move |extension| format!("{stem}.{extension}")))
    };
    // The less common extensions come last, so that a page's `main.tsx` does not hide `src/index.ts`.
    with(&["ts", "js"]).chain(with(&["tsx", "jsx", "mts", "mjs"]))
}

/// An app's modules.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// Name of the main module, whose default export handles requests.
    pub main: String,
    /// Source code by module name. The name is the path relative to the app's folder.
    pub modules: BTreeMap<String, String>,
    /// The source map of a bundle.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub map: Option<String>,
}

#[derive(Debug, Error)]
pub enum ProgramError {
    #[error("failed to read {}", .path.display())]
    Io { path: PathBuf, source: io::Error },
    /// The folder has no main module.
    #[error("no main module found in {}: expected main.ts, main.js, index.ts, index.js, or \"main\" in package.json", .0.display())]
    NoMain(PathBuf),
    #[error("the app exceeds the limit of {max} {what}")]
    TooLarge {
        /// The unit: bytes, or modules.
        what: &'static str,
        max: usize,
    },
    /// The app uses packages, and esbuild is not installed.
    #[error("esbuild is required to bundle the packages that {0} imports; run: npm install --save-dev esbuild")]
    NoBundler(String),
    /// esbuild reports errors.
    #[error("{0}")]
    Bundler(String),
    /// The file is not a valid packed app.
    #[error("invalid app bundle {}", .path.display())]
    NotPacked { path: PathBuf, source: serde_json::Error },
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> ProgramError + '_ {
    move |source| ProgramError::Io { path: path.to_owned(), source }
}

/// Reads a text file of at most `max` bytes.
fn read_limited(path: &Path, max: usize) -> Result<String, ProgramError> {
    let mut text = String::new();
    let file = File::open(path).map_err(io_error(path))?;
    let length = file.take(max as u64 + 1).read_to_string(&mut text).map_err(io_error(path))?;
    if length > max { Err(ProgramError::TooLarge { what: "bytes", max }) } else { Ok(text) }
}

/// The app's folder, and the name of its main module in it.
pub fn locate_main(path: &Path) -> Result<(PathBuf, String), ProgramError> {
    let path = fs::canonicalize(path).map_err(io_error(path))?;
    if path.is_file() {
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        return Ok((path.parent().map(Path::to_owned).unwrap_or_default(), name));
    }
    let package = read_limited(&path.join("package.json"), PROGRAM_BYTES_MAX).unwrap_or_default();
    let package: serde_json::Value = serde_json::from_str(&package).unwrap_or_default();
    let named = package["main"].as_str().map(|main| main.trim_start_matches("./").to_owned());
    let main = named.into_iter().chain(default_mains()).find(|name| path.join(name).is_file());
    main.map(|main| (path.clone(), main)).ok_or(ProgramError::NoMain(path))
}

pub fn is_installed(folder: &Path, package: &str) -> bool {
    folder.ancestors().any(|folder| folder.join("node_modules").join(package).is_dir())
}

impl Program {
    /// Loads an app from its folder or its main module. Errors in the sources are only reported when the engine starts.
    pub fn load(path: &Path) -> Result<Self, ProgramError> {
        let (folder, main) = locate_main(path)?;
        Program::load_main(&folder, &main)
    }

    /// Loads the app with this main module in a folder.
    pub fn load_main(folder: &Path, main: &str) -> Result<Self, ProgramError> {
        let mut program = Program { main: main.to_owned(), ..Program::default() };
        let (mut pending, mut bytes, mut packages) = (vec![main.to_owned()], 0, BTreeSet::new());
        while let Some(name) = pending.pop() {
            if program.modules.contains_key(&name) {
                continue;
            }
            let source = read_limited(&folder.join(&name), PROGRAM_BYTES_MAX)?;
            bytes += source.len();
            if bytes > PROGRAM_BYTES_MAX {
                return Err(ProgramError::TooLarge { what: "bytes", max: PROGRAM_BYTES_MAX });
            }
            if program.modules.len() == MODULES_MAX {
                return Err(ProgramError::TooLarge { what: "modules", max: MODULES_MAX });
            }
            for specifier in imports::find_specifiers(&source).into_iter().filter(|_| is_script(&name)) {
                if imports::is_relative(specifier) {
                    pending.extend(imports::resolve(&name, specifier, |name| folder.join(name).is_file()));
                } else {
                    packages.insert(imports::package_name(specifier).to_owned());
                }
            }
            program.modules.insert(name, source);
        }
        let has_jsx = program.modules.keys().any(|name| name.ends_with(".tsx") || name.ends_with(".jsx"));
        let uses_async_hooks =
            packages.iter().any(|package| imports::library_module(package) == Some(imports::ASYNC_HOOKS));
        if has_jsx || uses_async_hooks || packages.iter().any(|package| is_installed(folder, package)) {
            return bundler::bundle(folder, main);
        }
        if program.needs_bundler() {
            // If esbuild is not installed, continue unbundled. The engine then reports the unsupported feature at
            // startup.
            return match bundler::bundle(folder, main) {
                Err(ProgramError::NoBundler(_)) => Ok(program),
                result => result,
            };
        }
        Ok(program)
    }

    /// Whether a module uses something that only esbuild can translate: `require`, or TypeScript features beyond type
    /// annotations.
    fn needs_bundler(&self) -> bool {
        let mut scripts = self.modules.iter().filter(|(name, _)| is_script(name));
        scripts.any(|(name, source)| source.contains("require(") || to_javascript(name, source).is_err())
    }

    /// Converts the app to JavaScript modules that import each other by exact name, as other engines require. Data
    /// modules become scripts, since each engine imports data differently.
    pub fn link(&self) -> Result<Self, SyntaxError> {
        let script_name = |name: &str| if is_script(name) { name.to_owned() } else { format!("{name}.js") };
        let mut modules = BTreeMap::new();
        for (name, source) in &self.modules {
            let target = |specifier: &str| {
                imports::resolve(name, specifier, |name| self.modules.contains_key(name)).map(|name| script_name(&name))
            };
            let source = match is_script(name) {
                true => imports::rewrite(name, &to_javascript(name, source)?, &target),
                false => data_module(name, source),
            };
            modules.insert(script_name(name), source);
        }
        Ok(Program { main: script_name(&self.main), modules, map: self.map.clone() })
    }

    /// Reads a file created by [`Program::pack`].
    pub fn unpack(path: &Path) -> Result<Self, ProgramError> {
        // Allow more than the app size limit, since JSON escaping enlarges the sources.
        let text = read_limited(path, 8 * PROGRAM_BYTES_MAX)?;
        serde_json::from_str(&text).map_err(|source| ProgramError::NotPacked { path: path.to_owned(), source })
    }

    /// Serializes the app. Types are stripped in advance so that it starts faster.
    pub fn pack(&self) -> String {
        let strip = |(name, source): (&String, &String)| {
            // A module with errors is left unchanged. The engine reports them if the app uses the module.
            let source = to_javascript(name, source).unwrap_or_else(|_| source.clone());
            (name.clone(), source)
        };
        let program = Program { modules: self.modules.iter().map(strip).collect(), ..self.clone() };
        serde_json::to_string(&program).unwrap_or_default()
    }
}

/// Whether a module is TypeScript without JSX.
pub fn is_typescript(name: &str) -> bool {
    name.ends_with(".ts") || name.ends_with(".mts")
}

/// Whether a module is a script. All others are data.
pub fn is_script(name: &str) -> bool {
    is_typescript(name) || [".js", ".mjs", ".tsx", ".jsx"].iter().any(|ending| name.ends_with(ending))
}

/// Wraps data in a module whose default export is the text, or the value of a JSON file.
pub fn data_module(name: &str, source: &str) -> String {
    let text = serde_json::Value::from(source);
    if name.ends_with(".json") {
        format!("export default JSON.parse({text});")
    } else {
        format!("export default {text};")
    }
}

/// Converts a script to JavaScript by stripping types, preserving lines and columns. Errors include file, line and
/// column.
pub fn to_javascript(name: &str, source: &str) -> Result<String, SyntaxError> {
    if is_typescript(name) { types::strip_types(name, source) } else { Ok(source.to_owned()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder(files: &[(&str, &str)]) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = folder.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        folder
    }

    #[test]
    fn app_contains_only_imported_modules() {
        let folder = folder(&[
            ("main.ts", "import { a } from './lib/a.js';\nimport page from './page.html';\nimport fs from 'fs';"),
            ("lib/a.ts", "export const a: number = 1; import '../main.ts';"),
            ("page.html", "<script>import './secret.txt'</script>"),
            ("secret.txt", "not imported"),
        ]);
        let program = Program::load(folder.path()).unwrap();
        assert_eq!(program.main, "main.ts");
        assert_eq!(program.modules.keys().collect::<Vec<_>>(), ["lib/a.ts", "main.ts", "page.html"]);
        assert_eq!(Program::load(&folder.path().join("main.ts")).unwrap(), program);

        let file = folder.path().join("app.json");
        fs::write(&file, program.pack()).unwrap();
        let unpacked = Program::unpack(&file).unwrap();
        assert_eq!(unpacked.modules["lib/a.ts"], program.modules["lib/a.ts"].replace(": number", &" ".repeat(8)));
        assert_eq!(unpacked.modules["page.html"], program.modules["page.html"]);
    }

    #[test]
    fn invalid_apps_return_specific_errors() {
        let empty = folder(&[("readme.md", "")]);
        assert!(matches!(Program::load(empty.path()), Err(ProgramError::NoMain(_))));
        assert!(matches!(Program::load(&empty.path().join("none")), Err(ProgramError::Io { .. })));
        assert!(matches!(Program::unpack(&empty.path().join("readme.md")), Err(ProgramError::NotPacked { .. })));
        let long = "/".repeat(PROGRAM_BYTES_MAX + 1);
        let large = folder(&[("main.js", long.as_str())]);
        assert!(matches!(Program::load(large.path()), Err(ProgramError::TooLarge { what: "bytes", .. })));
    }

    #[test]
    fn data_becomes_a_module() {
        assert_eq!(data_module("a.json", "{\"b\": 1}"), r#"export default JSON.parse("{\"b\": 1}");"#);
        assert_eq!(data_module("a.html", "<p>\n"), r#"export default "<p>\n";"#);
    }

    #[test]
    fn main_module_can_have_any_script_extension() {
        for name in ["src/index.tsx", "index.jsx", "main.mjs"] {
            assert_eq!(locate_main(folder(&[(name, "")]).path()).unwrap().1, name);
        }
        assert_eq!(locate_main(folder(&[("main.tsx", ""), ("src/index.ts", "")]).path()).unwrap().1, "src/index.ts");
    }

    #[test]
    fn linked_app_imports_scripts_by_exact_name() {
        let main = "import './a.js'; import './b'; import page from '../page.html';";
        let folder = folder(&[("src/main.js", main), ("src/a.js", ""), ("src/b/index.js", ""), ("page.html", "<p>")]);
        let linked = Program::load(folder.path()).unwrap().link().unwrap();
        let exact = "import './a.js'; import './../src/b/index.js'; import page from './../page.html.js';";
        assert_eq!(linked.modules["src/main.js"], exact);
        assert_eq!(linked.modules["page.html.js"], "export default \"<p>\";");
    }

    #[test]
    fn package_json_names_the_main_module() {
        let folder =
            folder(&[("package.json", r#"{"main": "./src/worker.js"}"#), ("src/worker.js", ""), ("main.js", "")]);
        assert_eq!(Program::load(folder.path()).unwrap().main, "src/worker.js");
    }
}
