//! Deploys the output of a Cloudflare Pages project as a Worker with assets.

use std::ffi::OsString;
use std::fs;
use std::path::Path;

use smartnode_js_engine::worker::{Assets, Binding, NotFoundHandling, WorkerFirst};

use crate::config::{Config, DEFAULT_COMPATIBILITY_DATE, Unsupported, app_name};
use crate::document::Document;
use crate::error::{Result, write_error};
use crate::files;
use crate::modules::Modules;
use crate::project::config_files;
use crate::tools::Tools;

const ROUTES_FILE: &str = "_routes.json";
const ROUTES_BYTES_MAX: u64 = 1 << 20;
/// The usual output directories of a site. The project's own is never proposed, since it also has private files.
const OUTPUT_DIRECTORIES: [&str; 4] = ["dist", "build", "out", "public"];
pub const FUNCTIONS_HINT: &str = "to compile the Pages Functions, run `npm install --save-dev wrangler`";

/// The steps that make a directory without a main module a Pages project. `None` if it does not resemble one.
pub fn pages_hint(folder: &Path) -> Option<String> {
    let contains = |directory: &str, name: &str| folder.join(directory).join(name).exists();
    let has_site = |directory: &str| contains(directory, "index.html") || contains(directory, "_worker.js");
    let output = OUTPUT_DIRECTORIES.into_iter().find(|directory| has_site(directory));
    let must_move = output.is_none() && has_site(".");
    let output = output.or(must_move.then_some("public"));
    let has_functions = folder.join("functions").is_dir();
    let output = output.or(has_functions.then_some("OUTPUT_DIRECTORY"))?;
    let mut hint = match config_files(folder).first() {
        Some(file) => format!(
            "for a Pages project, set pages_build_output_dir in {} to the directory to publish, such as {output:?}",
            files::relative(folder, file)
        ),
        None => format!(
            "for a Pages project, create wrangler.json with {{\"name\": {:?}, \"compatibility_date\": \
             {DEFAULT_COMPATIBILITY_DATE:?}, \"pages_build_output_dir\": {output:?}}}, and add the bindings and \
             variables from Cloudflare's dashboard",
            app_name(&folder.file_name().unwrap_or_default().to_string_lossy())
        ),
    };
    if must_move {
        hint += &format!("; move the site's files to {output}");
    }
    let tools = Tools { folder, environment: None, allows_commands: true };
    if has_functions && !contains(if must_move { "." } else { output }, "_worker.js") && tools.find_wrangler().is_none()
    {
        hint += &format!("; {FUNCTIONS_HINT}");
    }
    Some(hint)
}

/// The patterns for a rule of `_routes.json`, in which a final slash is optional, also before a star.
fn patterns(rule: &str) -> Vec<String> {
    let other = match rule.strip_suffix("/*").or(rule.strip_suffix('/')) {
        Some(stem) => Some(stem.to_owned()).filter(|stem| !stem.is_empty()),
        None => (!rule.ends_with('*')).then(|| format!("{rule}/")),
    };
    std::iter::once(rule.to_owned()).chain(other).collect()
}

/// Converts the `_routes.json` in a directory, which lists the paths that invoke the script.
fn routes(directory: &Path) -> Result<Option<WorkerFirst>> {
    let path = directory.join(ROUTES_FILE);
    if !path.is_file() {
        return Ok(None);
    }
    let document = Document::parse(ROUTES_FILE, files::read_text(&path, ROUTES_BYTES_MAX)?)?;
    let (included, excluded) = (document.root().get("include")?.texts()?, document.root().get("exclude")?.texts()?);
    let excluded = excluded.iter().flat_map(|rule| patterns(rule)).map(|pattern| format!("!{pattern}"));
    Ok(Some(WorkerFirst::Patterns(included.iter().flat_map(|rule| patterns(rule)).chain(excluded).collect())))
}

/// Compiles [`Config::functions`] with the project's wrangler, which writes to `scratch`.
pub(crate) fn compile(config: &mut Config, tools: &Tools<'_>, functions: &Path, scratch: &Path) -> Result<Modules> {
    let _ = fs::remove_dir_all(scratch);
    fs::create_dir_all(scratch).map_err(write_error(scratch))?;
    let output = config.assets_directory.clone().unwrap_or_default();
    let mut arguments: Vec<OsString> = vec![
        functions.into(),
        "--build-output-directory".into(),
        output.clone().into(),
        "--outdir".into(),
        scratch.into(),
        "--sourcemap".into(),
        "--output-routes-path".into(),
        scratch.join(ROUTES_FILE).into(),
    ];
    arguments.push(format!("--compatibility-date={}", config.manifest.compatibility_date).into());
    for flag in &config.manifest.compatibility_flags {
        arguments.push(format!("--compatibility-flags={flag}").into());
    }
    tools.build_functions(&arguments)?;
    let mut modules = Modules::read(scratch, "index.js", &config.script.rules)?;
    modules.read_source_maps(tools.folder);
    if let (Some(assets), Some(routes)) = (&mut config.manifest.assets, routes(&output)?.or(routes(scratch)?)) {
        assets.run_worker_first = routes;
    }
    let _ = fs::remove_dir_all(scratch);
    Ok(modules)
}

/// Derives the settings that Pages takes from the files in its output directory.
pub(crate) fn configure(config: &mut Config, tools: &Tools<'_>, output: &Path) -> Result<()> {
    let mut assets = Assets { is_pages: true, ..Assets::default() };
    let has_404_page = output.join("404.html").is_file();
    assets.not_found_handling =
        if has_404_page { NotFoundHandling::NotFoundPage } else { NotFoundHandling::SinglePageApplication };
    if !config.script.is_main_replaced {
        config.script.main =
            ["_worker.js", "_worker.js/index.js"].iter().map(|name| output.join(name)).find(|main| main.is_file());
    }
    // As on Cloudflare, `_worker.js` takes precedence.
    let functions = Some(config.directory.join("functions")).filter(|it| config.script.main.is_none() && it.is_dir());
    config.functions = functions.clone().filter(|_| tools.find_wrangler().is_some());
    if config.script.main.is_some() || config.functions.is_some() {
        assets.run_worker_first = routes(output)?.unwrap_or(WorkerFirst::All(true));
        config.manifest.bindings.entry("ASSETS".to_owned()).or_insert(Binding::Assets);
    } else if functions.is_some() {
        config.unsupported.push(Unsupported::new("functions/", Unsupported::PAGES_FUNCTIONS));
    }
    config.manifest.assets = Some(assets);
    Ok(())
}
