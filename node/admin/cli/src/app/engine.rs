//! Finds workerd, Deno or Bun in the project's npm packages or in `PATH`, and runs `app dev` on Deno or Bun.
#![expect(clippy::disallowed_methods, reason = "reads files of the user, which no seam covers")]

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use smartnode_js_engine::server::SourceWatcher;
use smartnode_settings::error::{CliError, Exit, Result};

use super::args::{DevArgs, Engine};
use super::process::{entry_path, find_project, spawn_app_server};
use super::store::LocalStore;

const ELF_MAGIC: [u8; 4] = *b"\x7fELF";
const MACH_O_MAGIC: [u8; 4] = 0xfeed_facf_u32.to_le_bytes();
/// The start of a binary that this host can run.
const LOCAL_MAGIC: [u8; 4] = if cfg!(target_os = "macos") { MACH_O_MAGIC } else { ELF_MAGIC };

/// Distinguishes a binary from a wrapper script, and from a binary for another operating system.
fn has_magic(path: &Path, expected: [u8; 4]) -> bool {
    let mut magic = [0; 4];
    File::open(path).is_ok_and(|mut file| file.read_exact(&mut magic).is_ok()) && magic == expected
}

/// Paths under `node_modules` where npm installs the binary. If install scripts are disabled, `.bin` may hold a
/// wrapper script instead.
fn npm_paths(engine: Engine) -> &'static [&'static str] {
    match engine {
        Engine::Quickjs => &[],
        Engine::Workerd => {
            &[".bin/workerd", "@cloudflare/workerd-linux-64/bin/workerd", "@cloudflare/workerd-linux-arm64/bin/workerd"]
        }
        Engine::Deno => &[".bin/deno", "@deno/linux-x64-glibc/deno", "@deno/linux-arm64-glibc/deno"],
        Engine::Bun => &[".bin/bun", "@oven/bun-linux-x64/bin/bun", "@oven/bun-linux-aarch64/bin/bun"],
    }
}

/// Finds the Linux binary to upload with the app in this folder.
pub(crate) fn find_binary(engine: Engine, app: &Path) -> Result<PathBuf> {
    find_with_magic(engine, app, ELF_MAGIC).map_err(|error| match LOCAL_MAGIC {
        ELF_MAGIC => error,
        _ => CliError::new(error.exit, format!("no Linux binary of {} in node_modules or PATH", engine.name()))
            .hint("download the Linux release for the nodes' architecture, and append its directory to PATH"),
    })
}

fn find_with_magic(engine: Engine, app: &Path, magic: [u8; 4]) -> Result<PathBuf> {
    let app = std::path::absolute(app)?;
    let name = engine.name();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let packages = app.ancestors().map(|folder| folder.join("node_modules"));
    let local = packages.flat_map(|packages| npm_paths(engine).iter().map(move |candidate| packages.join(candidate)));
    let global = std::env::split_paths(&path).map(|folder| folder.join(name));
    let mut candidates = local.chain(global).filter_map(|candidate| candidate.canonicalize().ok());
    candidates.find(|path| has_magic(path, magic)).ok_or_else(|| {
        let message = format!("{name} not found in node_modules or PATH");
        CliError::new(Exit::NotFound, message).hint(format!("npm install --save-dev {name}"))
    })
}

/// Runs `app dev --engine`, and restarts the engine whenever the sources change. Exits are not reported here, since the
/// engine prints its own errors.
pub(crate) async fn run_dev(engine: Engine, args: &DevArgs, store: &LocalStore) -> Result<()> {
    engine.tcp_address(&args.listen.listen)?;
    let flags = engine.flags(&find_with_magic(engine, &args.source.folder, LOCAL_MAGIC)?);
    let app = entry_path(&args.source, find_project(&args.source)?.as_ref());
    let mut sources = SourceWatcher::new(&args.source.folder);
    loop {
        let mut child = spawn_app_server(args, &app, store, &flags)?;
        sources.changed().await;
        let _ = child.kill().await;
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn project_local_engine_takes_precedence() {
        let folder = tempfile::tempdir().unwrap();
        let (app, bin) = (folder.path().join("src"), folder.path().join("node_modules/.bin"));
        fs::create_dir_all(&app).unwrap();
        fs::create_dir_all(&bin).unwrap();
        fs::write(bin.join("workerd"), b"#!/usr/bin/env node").unwrap();
        assert_ne!(find_binary(Engine::Workerd, &app).ok(), Some(bin.join("workerd")));
        let package = folder.path().join("node_modules/@cloudflare/workerd-linux-64/bin");
        fs::create_dir_all(&package).unwrap();
        fs::write(package.join("workerd"), b"\x7fELF...").unwrap();
        assert_eq!(find_binary(Engine::Workerd, &app).unwrap(), package.join("workerd").canonicalize().unwrap());
        fs::write(bin.join("workerd"), b"\x7fELF...").unwrap();
        assert_eq!(find_binary(Engine::Workerd, &app).unwrap(), bin.join("workerd").canonicalize().unwrap());
    }
}
