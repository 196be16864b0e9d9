//! `app engine`: installs workerd in the cluster, from npm or from a file.
#![expect(clippy::disallowed_methods, reason = "reads the user's files, which no seam covers")]

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use fabric::human;
use serde_json::json;
use smartnode_api_types::failure::Class;
use smartnode_api_types::limits::API_BULK_TIMEOUT;
use smartnode_api_types::ops;
use smartnode_api_types::types::{AppEngines, InstallAppEngine, InstalledAppEngine, SHARED_ENGINES_TENANT};
use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit, Result};

use super::workerd::{self, PINNED_VERSION, Release, failed};
use crate::arg_error::ArgError;
use crate::output::{self, Row};
use crate::session::Session;
use crate::upload::upload;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum EngineCommand {
    /// Install workerd in the cluster, or change its version
    ///
    /// Apps get the most recently installed engine with their next deployment. The first deployment of a Workers
    /// project installs the default version.
    Install(InstallArgs),
    /// List installed engines
    #[command(visible_alias = "ls")]
    List,
}

#[derive(Debug, Default, Args)]
pub struct InstallArgs {
    /// Install from this npm tarball or workerd binary, instead of downloading with npm
    #[arg(long, value_name = "FILE", value_parser = text::path_parser())]
    file: Option<PathBuf>,
    /// Version of the npm package [default: the version in the file, or the one that this release was tested with]
    #[arg(long, value_name = "VERSION", value_parser = parse_version)]
    version: Option<String>,
    /// Expected digest of the download or file; required to download another version
    #[arg(long, value_name = "sha512-BASE64", value_parser = parse_integrity)]
    integrity: Option<String>,
    /// Install for all current and future tenants (operators only)
    #[arg(long)]
    all_tenants: bool,
    /// Install for one CPU architecture, in addition to others of the same version [default: those of all nodes]
    #[arg(long, value_name = "ARCH", value_parser = ["amd64", "arm64"])]
    arch: Option<String>,
}

fn parse_version(text: &str) -> Result<String, ArgError> {
    let is_valid = text.split('.').all(|part| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit()));
    is_valid.then(|| text.to_owned()).ok_or(ArgError::Expected("numbers and dots, such as 1.20261211.1"))
}

fn parse_integrity(text: &str) -> Result<String, ArgError> {
    let is_valid = text.strip_prefix("sha512-").is_some_and(|digest| digest.len() == 88 && digest.ends_with("=="));
    is_valid.then(|| text.to_owned()).ok_or(ArgError::Expected("sha512- and a digest in base64, as npm shows it"))
}

impl Row for InstalledAppEngine {
    const COLUMNS: &'static [&'static str] = &["name", "version", "scope", "active", "size", "installed", "arch"];
    fn cells(&self, now_ms: u64) -> Vec<String> {
        vec![
            self.name.clone(),
            self.version.clone(),
            if self.shared { "all tenants" } else { "this tenant" }.to_owned(),
            if self.active { "yes" } else { "no" }.to_owned(),
            human::bytes(self.size_bytes),
            human::age(now_ms, self.created_ms),
            if self.architectures.is_empty() { "-".to_owned() } else { self.architectures.join(",") },
        ]
    }
}

/// A binary that is ready for upload.
pub(crate) struct Package {
    pub binary: PathBuf,
    version: String,
    integrity: Option<String>,
}

impl Package {
    pub(crate) async fn download(release: Release, project: &Path, quiet: bool) -> Result<Self> {
        Ok(Package {
            binary: release.binary(project, quiet).await?,
            version: release.version,
            integrity: Some(release.integrity),
        })
    }

    /// Installs the binary, and the pinned release for the cluster's other architectures if it has this version.
    pub(crate) async fn install(
        self,
        session: &Session,
        project: &Path,
        engines: &AppEngines,
    ) -> Result<InstalledAppEngine> {
        let mut installed = self.send(session, false).await?;
        for architecture in missing_architectures(&installed, engines) {
            if installed.version == PINNED_VERSION {
                match Package::download(Release::pinned(&architecture)?, project, session.global.quiet).await {
                    Ok(package) => installed = package.send(session, true).await?,
                    Err(error) => session.info(&format!("failed to get workerd for {architecture}: {}", error.cause)),
                }
            }
        }
        report_missing(session, &installed, engines);
        Ok(installed)
    }

    async fn send(self, session: &Session, variant: bool) -> Result<InstalledAppEngine> {
        let file = File::open(&self.binary).map_err(failed("read", &self.binary))?;
        let chunks = upload(session, "workerd", file).await?;
        let request = InstallAppEngine { version: self.version, integrity: self.integrity, chunks, variant };
        // A separate client has no idempotency key, which belongs to the command's main request.
        let mut client = session.client.duplicate();
        client.timeout = API_BULK_TIMEOUT;
        Ok(client.call(ops::InstallAppEngine::at(session.tenant()).body(&request)).await?)
    }
}

fn missing_architectures(installed: &InstalledAppEngine, engines: &AppEngines) -> Vec<String> {
    let is_missing = |name: &&String| !installed.architectures.is_empty() && !installed.architectures.contains(name);
    engines.cluster_architectures.iter().filter(is_missing).cloned().collect()
}

pub(crate) fn report_missing(session: &Session, installed: &InstalledAppEngine, engines: &AppEngines) {
    for name in missing_architectures(installed, engines) {
        let scope = if installed.shared { " --all-tenants" } else { "" };
        let command = format!("smartnode app engine install --version {} --arch {name}{scope}", installed.version);
        session.info(&format!("workerd is not installed for {name} nodes; to use them, run: {command}"));
    }
}

/// The responding node's architecture, unless only nodes of another one run machines.
pub(crate) fn default_architecture(engines: &AppEngines) -> &str {
    match &engines.cluster_architectures[..] {
        [only] => only,
        _ => &engines.architecture,
    }
}

/// The release to download.
fn select_release(args: &InstallArgs, pinned: Release) -> Result<Release> {
    let version = args.version.clone().unwrap_or_else(|| pinned.version.clone());
    let integrity = args.integrity.clone().or_else(|| (version == pinned.version).then(|| pinned.integrity.clone()));
    let integrity = integrity.ok_or_else(|| {
        CliError::new(Exit::Usage, format!("--integrity is required for versions other than {PINNED_VERSION}"))
            .hint(format!("npm view {}@{version} dist.integrity", pinned.package))
    })?;
    Ok(Release { version, integrity, ..pinned })
}

/// Converts the output of `workerd --version`, which is a date, to the form of the npm package's versions.
fn version_from_output(output: &str) -> Option<String> {
    parse_version(&format!("1.{}.0", output.lines().next()?.strip_prefix("workerd ")?.replace('-', ""))).ok()
}

/// Runs a binary to read its version. `None` if it is not workerd, or does not run on this host.
fn reported_version(path: &Path) -> Option<String> {
    let output = std::process::Command::new(path.canonicalize().ok()?).arg("--version").output().ok()?;
    version_from_output(&String::from_utf8_lossy(&output.stdout))
}

fn open_binary(path: &Path, args: &InstallArgs, pinned: Release, dry_run: bool) -> Result<Package> {
    let reported = reported_version(path);
    let version = args.version.clone().or_else(|| reported.clone()).ok_or_else(|| {
        CliError::new(Exit::Usage, format!("{} did not report a workerd version", path.display()))
            .hint("if it is workerd, make the file executable or pass --version VERSION")
    })?;
    if reported.is_some() && !dry_run {
        // The copy is for test starts. Without it, a deployment skips them and says so.
        let _ = pinned.of_binary(&version).store_binary(path);
    }
    Ok(Package { binary: path.to_owned(), version, integrity: None })
}

fn open_tarball(path: &Path, args: &InstallArgs, pinned: Release, dry_run: bool) -> Result<Package> {
    let mut text = Vec::new();
    workerd::copy_entry(path, "package/package.json", &mut text)?;
    let package: serde_json::Value = serde_json::from_slice(&text).unwrap_or_default();
    let [name, version] = ["name", "version"].map(|field| package[field].as_str().unwrap_or_default());
    if name != pinned.package || args.version.as_ref().is_some_and(|wanted| wanted != version) {
        let expected = format!("{}@{}", pinned.package, args.version.as_deref().unwrap_or(version));
        let message = format!("{} contains {name}@{version}: expected {expected}", path.display());
        return Err(CliError::new(Exit::Failed, message).hint(format!("npm pack {expected}")));
    }
    if version == pinned.version && args.integrity.is_none() {
        workerd::verify(path, &pinned.integrity, &path.display().to_string())?;
    }
    let release = Release { version: version.to_owned(), integrity: workerd::integrity_of(path)?, ..pinned };
    let binary = if dry_run { path.to_owned() } else { release.store(path)? };
    Ok(Package { binary, version: release.version, integrity: Some(release.integrity) })
}

fn open_file(path: &Path, args: &InstallArgs, pinned: Release, dry_run: bool) -> Result<Package> {
    let mut magic = Vec::new();
    File::open(path).and_then(|file| file.take(4).read_to_end(&mut magic)).map_err(failed("read", path))?;
    if let Some(expected) = &args.integrity {
        workerd::verify(path, expected, &path.display().to_string())?;
    }
    match magic[..] {
        [0x7f, b'E', b'L', b'F'] => open_binary(path, args, pinned, dry_run),
        [0x1f, 0x8b, ..] => open_tarball(path, args, pinned, dry_run),
        _ => Err(CliError::new(Exit::Failed, format!("{} is not an npm tarball or a Linux binary", path.display()))
            .hint(format!("npm pack {}@{}", pinned.package, pinned.version))),
    }
}

/// Creates the tenant that holds the engine of all tenants, unless it exists.
async fn ensure_shared_tenant(session: &mut Session) -> Result<()> {
    let operators_only = || CliError::new(Exit::Denied, "only operators can install an engine for all tenants");
    let mut client = session.client.duplicate();
    match client.call_as::<serde_json::Value>(ops::GetStatus::at()).await {
        Err(failure) if failure.class == Class::Denied => return Err(operators_only().hint("omit --all-tenants")),
        status => status?,
    };
    match client.call(ops::GetTenant::at(SHARED_ENGINES_TENANT)).await {
        Ok(found) if found.item.parent.is_none() => Ok(()),
        Ok(_) => Err(CliError::new(Exit::Conflict, format!("a subtenant uses the name {SHARED_ENGINES_TENANT}"))
            .hint(format!("smartnode tenant inspect {SHARED_ENGINES_TENANT}"))),
        Err(failure) if failure.class == Class::NotFound => {
            let request = json!({ "name": SHARED_ENGINES_TENANT });
            Ok(client.call_only(ops::CreateTenant::at().dry_run(session.global.dry_run).partial_body(&request)).await?)
        }
        Err(failure) => Err(failure.into()),
    }
}

async fn install(session: &mut Session, args: &InstallArgs) -> Result<()> {
    let engines = session.client.call(ops::ListAppEngines::at(session.tenant())).await?;
    let architecture = args.arch.as_deref().unwrap_or_else(|| default_architecture(&engines));
    let (pinned, dry_run) = (Release::pinned(architecture)?, session.global.dry_run);
    let package = match &args.file {
        Some(path) => Some(open_file(path, args, pinned, dry_run)?),
        None if dry_run => select_release(args, pinned).map(|_| None)?,
        None => Some(Package::download(select_release(args, pinned)?, Path::new("."), session.global.quiet).await?),
    };
    if args.all_tenants {
        ensure_shared_tenant(session).await?;
        session.global.tenant = Some(SHARED_ENGINES_TENANT.to_owned());
    }
    let Some(package) = package.filter(|_| !dry_run) else {
        session.report_dry_run();
        return session.report_done("workerd can be installed");
    };
    let version = package.version.clone();
    if args.arch.is_none() && args.file.is_none() {
        package.install(session, Path::new("."), &engines).await?;
    } else {
        let existing = engines.items.iter().find(|it| it.version == version && it.shared == args.all_tenants);
        let is_variant = existing
            .zip(args.arch.as_ref())
            .is_some_and(|(it, name)| missing_architectures(it, &engines).contains(name));
        let installed = package.send(session, is_variant).await?;
        report_missing(session, &installed, &engines);
    }
    let scope = if args.all_tenants { "all tenants".to_owned() } else { format!("tenant {}", session.global.tenant()) };
    session.report_done(&format!("installed workerd {version} for {scope}; apps get it with their next deployment"))
}

pub(crate) async fn run(session: &mut Session, command: EngineCommand) -> Result<()> {
    match command {
        EngineCommand::Install(args) => install(session, &args).await,
        EngineCommand::List => {
            let items = session.client.call(ops::ListAppEngines::at(session.tenant())).await?.items;
            output::print_items(session.global.output, items)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_versions_need_a_digest() {
        let pinned = Release::pinned("x86_64").unwrap();
        let select = |version: Option<&str>, integrity: Option<&str>| {
            let (version, integrity) = (version.map(str::to_owned), integrity.map(str::to_owned));
            select_release(&InstallArgs { version, integrity, ..InstallArgs::default() }, pinned.clone())
        };
        assert_eq!((select(None, None), select(Some(PINNED_VERSION), None)), (Ok(pinned.clone()), Ok(pinned.clone())));
        assert_eq!(select(Some("1.2.3"), None).unwrap_err().exit, Exit::Usage);
        assert_eq!(select(Some("1.2.3"), Some("sha512-x")).unwrap().integrity, "sha512-x");
        assert!(parse_integrity(&pinned.integrity).is_ok() && parse_integrity("sha1-x").is_err());
    }

    #[test]
    fn version_of_a_binary_follows_its_date() {
        assert_eq!(version_from_output("workerd 2026-12-11\n").as_deref(), Some("1.20261211.0"));
        assert_eq!((version_from_output("GNU bash 5"), version_from_output("workerd dev")), (None, None));
    }
}
