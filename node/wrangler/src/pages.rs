//! Deploys the output of a Cloudflare Pages project as a Worker with assets.

use std::path::Path;

use smartnode_platform::worker::{Assets, Binding, NotFoundHandling, WorkerFirst};

use crate::config::{Config, Unsupported};
use crate::document::Document;
use crate::error::Result;
use crate::files;

const ROUTES_BYTES_MAX: u64 = 1 << 20;

/// Converts `_routes.json`, which lists the paths that invoke the script.
fn routes(output: &Path) -> Result<WorkerFirst> {
    let path = output.join("_routes.json");
    if !path.is_file() {
        return Ok(WorkerFirst::All(true));
    }
    let document = Document::parse("_routes.json", files::read_text(&path, ROUTES_BYTES_MAX)?)?;
    let mut patterns = document.root().get("include")?.texts()?;
    patterns.extend(document.root().get("exclude")?.texts()?.iter().map(|pattern| format!("!{pattern}")));
    Ok(WorkerFirst::Patterns(patterns))
}

/// Derives the settings that Pages takes from the files in its output directory.
pub(crate) fn configure(config: &mut Config, output: &Path) -> Result<()> {
    let mut assets = Assets::default();
    let has_404_page = output.join("404.html").is_file();
    assets.not_found_handling =
        if has_404_page { NotFoundHandling::NotFoundPage } else { NotFoundHandling::SinglePageApplication };
    if !config.script.is_main_replaced {
        config.script.main =
            ["_worker.js", "_worker.js/index.js"].iter().map(|name| output.join(name)).find(|main| main.is_file());
    }
    if config.script.main.is_some() {
        assets.run_worker_first = routes(output)?;
        config.manifest.bindings.entry("ASSETS".to_owned()).or_insert(Binding::Assets);
    } else if config.directory.join("functions").is_dir() {
        config.unsupported.push(Unsupported::new("functions/", Unsupported::PAGES_FUNCTIONS));
    }
    config.manifest.assets = Some(assets);
    Ok(())
}
