//! The settings that decide how a project's sources become modules.

use std::path::{Path, PathBuf};

use super::scope::Scope;
use crate::document::Field;
use crate::error::Result;
use crate::files;
use crate::rules::Rules;

/// `build` in the wrangler file.
#[derive(Debug, Clone)]
pub(crate) struct BuildCommand {
    pub(crate) command: String,
    pub(crate) directory: PathBuf,
    pub(crate) watched: Vec<PathBuf>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Script {
    pub(crate) main: Option<PathBuf>,
    /// `main` is from the command line, not from the wrangler file.
    pub(crate) is_main_replaced: bool,
    pub(crate) no_bundle: bool,
    /// Files that match a rule become modules even if no script imports them by a literal name.
    pub(crate) find_additional_modules: bool,
    pub(crate) base_dir: Option<PathBuf>,
    pub(crate) rules: Rules,
    /// The settings that wrangler would pass to esbuild.
    pub(crate) esbuild_flags: Vec<String>,
    /// Wrangler adds polyfills to the Node.js modules of workerd.
    pub(crate) has_node_compat: bool,
    pub(crate) build: Option<BuildCommand>,
}

fn esbuild_flags(scope: &Scope<'_>) -> Result<Vec<String>> {
    let mut flags = Vec::new();
    for (option, table) in [("define", scope.own("define")?), ("alias", scope.top.get("alias")?)] {
        for (name, value) in table.entries()? {
            flags.push(format!("--{option}:{name}={}", value.required_text()?));
        }
    }
    // Generated files repeat the defaults.
    let options = [("tsconfig", ""), ("jsx_factory", "React.createElement"), ("jsx_fragment", "React.Fragment")];
    for (key, default) in options {
        let value = scope.inherited(key)?.text()?.filter(|value| *value != default);
        flags.extend(value.map(|value| format!("--{}={value}", key.replace('_', "-"))));
    }
    if scope.inherited("minify")?.flag()? == Some(true) {
        flags.push("--minify".to_owned());
    }
    if scope.inherited("keep_names")?.flag()? == Some(false) {
        flags.push("--keep-names=false".to_owned());
    }
    Ok(flags)
}

fn build_command(scope: &Scope<'_>, directory: &Path) -> Result<Option<BuildCommand>> {
    let build = scope.inherited("build")?;
    let Some(command) = build.get("command")?.text()?.filter(|command| !command.trim().is_empty()) else {
        return Ok(None);
    };
    let watched = build.get("watch_dir")?;
    let watched = match watched.text() {
        Ok(path) => vec![path.unwrap_or("src").to_owned()],
        Err(_) => watched.texts()?,
    };
    Ok(Some(BuildCommand {
        command: command.to_owned(),
        directory: files::join(directory, build.get("cwd")?.text()?.unwrap_or(".")),
        watched: watched.iter().map(|path| files::join(directory, path)).collect(),
    }))
}

impl Script {
    pub(super) fn read(scope: &Scope<'_>, directory: &Path, compatibility_flags: &[String]) -> Result<Self> {
        let main = scope.inherited("main")?;
        if main.text()?.is_some_and(|main| main.ends_with(".py")) {
            return Err(main.error("is a Python module: only JavaScript, TypeScript and WebAssembly are supported"));
        }
        let no_bundle = scope.inherited("no_bundle")?.flag()?.unwrap_or(false);
        let is_node_flag = |flag: &String| matches!(flag.as_str(), "nodejs_compat" | "nodejs_compat_v2");
        // Wrangler 1 had these settings in `build.upload`.
        let upload = scope.inherited("build")?.get("upload")?;
        let upload_directory = files::join(directory, upload.get("dir")?.text()?.unwrap_or("dist"));
        let upload_main = upload.get("main")?.text()?.map(|main| files::join(&upload_directory, main));
        let rules = Some(scope.inherited("rules")?).filter(Field::is_present).unwrap_or(upload.get("rules")?);
        Ok(Script {
            main: main.text()?.map(|main| files::join(directory, main)).or(upload_main),
            is_main_replaced: false,
            no_bundle,
            find_additional_modules: scope.inherited("find_additional_modules")?.flag()?.unwrap_or(no_bundle),
            base_dir: scope.inherited("base_dir")?.text()?.map(|path| files::join(directory, path)),
            rules: Rules::read(&rules)?,
            esbuild_flags: esbuild_flags(scope)?,
            has_node_compat: compatibility_flags.iter().any(is_node_flag)
                || scope.inherited("node_compat")?.flag()? == Some(true),
            build: build_command(scope, directory)?,
        })
    }
}
