//! The flags for commits and previews, and the resources that a preview needs before it is deployed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::Args;
use data_encoding::HEXLOWER;
use fabric::model::SECRET_BYTES_MAX;
use fabric::{KernelEntropy, random_bytes};
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    APP_VARIABLE_PREFIX, Commit, CreateNetwork, CreateVolume, RULE_OFF, SetSecret, UpdateProtection,
};
use smartnode_compose::plan::Plan;
use smartnode_compose::preview::{PREVIEW_KEY, PREVIEW_LABEL, Preview, SOURCE_VARIABLE, VolumeClone};
use smartnode_project::PROJECT_LABEL;
use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit, Result};

use super::settings::parse_host;
use super::view;
use crate::lists::list_all;
use crate::session::Session;
use crate::{secret, stdin, volume};

#[derive(Debug, Default, Args)]
pub(crate) struct CommitArgs {
    /// Record this git commit with the version
    #[arg(long, value_name = "ID")]
    commit: Option<String>,
    /// Branch of the commit
    #[arg(long, value_name = "BRANCH", requires = "commit")]
    commit_branch: Option<String>,
    /// First line of the commit message
    #[arg(long, value_name = "TEXT", requires = "commit")]
    commit_subject: Option<String>,
}

impl CommitArgs {
    pub(crate) fn to_commit(&self) -> Option<Commit> {
        let [branch, subject] = [&self.commit_branch, &self.commit_subject].map(|it| it.as_deref().unwrap_or_default());
        Some(Commit::new(self.commit.as_deref()?, branch, subject))
    }
}

// Only followers pass these flags.
#[derive(Debug, Default, Args)]
pub(crate) struct PreviewArgs {
    /// Deploy the commit's branch as a preview of this project or app
    #[arg(long, hide = true, value_name = "NAME", requires_all = ["commit_branch", "preview_of_domain"])]
    preview_of: Option<String>,
    /// Domain below which the preview gets its host name
    #[arg(long, hide = true, value_name = "DOMAIN", requires = "preview_of", value_parser = parse_host)]
    preview_of_domain: Option<String>,
    /// Create the preview's volumes as clones
    #[arg(long, hide = true, requires = "preview_of")]
    preview_of_clones: bool,
    /// File with the preview's secret values; - reads standard input
    #[arg(long, hide = true, value_name = "FILE", requires = "preview_of")]
    preview_of_secrets: Option<PathBuf>,
}

/// A preview that is being deployed.
pub(crate) struct Isolation {
    pub preview: Preview,
    pub domain: String,
    pub clones_volumes: bool,
    pub secrets: BTreeMap<String, String>,
}

impl PreviewArgs {
    pub(crate) fn is_set(&self) -> bool {
        self.preview_of.is_some()
    }

    /// `None` unless the command deploys a preview.
    pub(crate) fn to_isolation(&self, commit: &CommitArgs) -> Result<Option<Isolation>> {
        let (Some(source), Some(branch), Some(domain)) =
            (&self.preview_of, &commit.commit_branch, &self.preview_of_domain)
        else {
            return Ok(None);
        };
        let secrets = self.preview_of_secrets.as_deref().map(|path| parse_secrets(&read_file(path)?)).transpose()?;
        Ok(Some(Isolation {
            preview: Preview::new(source, branch),
            domain: domain.clone(),
            clones_volumes: self.preview_of_clones,
            secrets: secrets.unwrap_or_default(),
        }))
    }
}

/// The variables of a source's release, or those of its previews.
pub(crate) async fn source_variables(
    session: &mut Session,
    name: Option<&str>,
    isolation: Option<&Isolation>,
) -> Result<Vec<(String, String)>> {
    let name = isolation.map(|it| it.preview.source.as_str()).or(name).unwrap_or_default();
    let settings = view::get(session, name).await?.settings;
    Ok(Vec::from_iter(match isolation {
        Some(_) => settings.previews.unwrap_or_default().variables,
        None => settings.variables,
    }))
}

/// Reads a file that fits in a secret. `-` is standard input.
pub(super) fn read_file(path: &Path) -> Result<String> {
    if path == Path::new("-") {
        return stdin::read_all(SECRET_BYTES_MAX as u64);
    }
    text::read(path, SECRET_BYTES_MAX as u64)
        .map_err(|error| CliError::new(Exit::Usage, format!("failed to read {}: {error}", path.display())))
}

pub(super) fn parse_secrets(content: &str) -> Result<BTreeMap<String, String>> {
    let invalid = |problem: String| CliError::new(Exit::Usage, problem);
    let values = smartnode_wrangler::parse_variables("preview secrets", content);
    let values = values.map_err(|error| invalid(error.to_string()))?;
    match values.iter().find(|(_, value)| value.is_empty()) {
        Some((name, _)) => Err(invalid(format!("preview secret {name} is empty"))),
        None => Ok(values),
    }
}

/// 192 random bits, as hexadecimal digits.
pub(super) fn random_value() -> String {
    HEXLOWER.encode(&random_bytes::<24>(&KernelEntropy))
}

/// The response, or `None` if the resource does not exist.
pub(super) fn found<T>(response: Result<T, Failure>) -> Result<Option<T>> {
    match response {
        Err(failure) if failure.class == Class::NotFound => Ok(None),
        response => Ok(Some(response?)),
    }
}

/// What exists under a preview's name.
#[derive(Debug, Clone, Copy)]
pub(super) struct Deployed {
    pub has_project: bool,
    pub has_app: bool,
}

/// Fails if the preview's name belongs to anything that was not deployed as a preview of its source.
pub(super) async fn find_deployed(session: &mut Session, preview: &Preview) -> Result<Deployed> {
    let (name, source, tenant) = (&preview.name, Some(&preview.source), &session.tenant().to_owned());
    let project = found(session.client.call(ops::GetProject::at(tenant, name).linearizable()).await)?;
    let file = project.and_then(|project| project.item.compose);
    let call = ops::ListServices::at(tenant).full_page().linearizable().labels(&[format!("{PROJECT_LABEL}={name}")]);
    let services = list_all(session, call).await?.items;
    let app = found(session.client.call(ops::GetService::at(tenant, name).linearizable()).await)?;
    let app = app.map(|app| app.item).filter(|_| services.iter().all(|service| service.name != *name));
    let variable = format!("{APP_VARIABLE_PREFIX}{SOURCE_VARIABLE}");
    let is_own = file.iter().all(|file| file[PREVIEW_KEY] == preview.source.as_str())
        && services.iter().all(|service| service.spec.machine.labels.get(PREVIEW_LABEL) == source)
        && app.iter().all(|app| app.spec.machine.env.get(&variable) == source);
    if !is_own {
        let message = format!("{name} exists and is not a preview of {}; nothing was changed", preview.source);
        return Err(CliError::new(Exit::Conflict, message).hint("rename the branch"));
    }
    Ok(Deployed { has_project: file.is_some() || !services.is_empty(), has_app: app.is_some() })
}

impl Isolation {
    pub(crate) async fn check_name(&self, session: &mut Session) -> Result<()> {
        find_deployed(session, &self.preview).await.map(drop)
    }

    /// Exempts the preview from the tenant's default protection. `kind` is `project` or `app`.
    async fn decline_protection(&self, session: &mut Session, kind: &str) -> Result<()> {
        let off = || Some(RULE_OFF.to_owned());
        let rules = UpdateProtection {
            copies: Some(0),
            backup: off(),
            standby_site: off(),
            allow_missing: true,
            ..UpdateProtection::default()
        };
        let unit = format!("{kind}/{}", self.preview.name);
        session.write(ops::SetProtection::at(session.tenant(), &unit).body(&rules)).await.map(drop)
    }

    fn warn_of_no_clones(&self, session: &Session) {
        let source = &self.preview.source;
        session
            .info(&format!("warning: no volume is cloned, because {source} is not deployed or mounts no matching one"));
    }

    /// Creates the secrets that have no value, and the clones.
    pub(crate) async fn prepare_project(&self, session: &mut Session, plan: &Plan) -> Result<()> {
        self.decline_protection(session, "project").await?;
        for name in plan.secrets.iter().filter(|secret| secret.missing.is_some()).map(|secret| &secret.name) {
            if found(session.client.call(ops::GetSecret::at(session.tenant(), name).linearizable()).await)?.is_none() {
                secret::set(session, name, &SetSecret::from_bytes(random_value().into_bytes())).await?;
                session.info(&format!("secret {name} has a random value; set another with --preview-secrets"));
            }
        }
        if !self.clones_volumes {
            return Ok(());
        }
        let label = format!("{PROJECT_LABEL}={}", self.preview.source);
        let services = list_all(session, ops::ListServices::at(session.tenant()).full_page().labels(&[label])).await?;
        let mounts = services.items.into_iter().map(|service| (service.name, service.spec.machine.volumes)).collect();
        let clones = self.preview.clones(plan, &mounts);
        if clones.is_empty() {
            self.warn_of_no_clones(session);
        }
        for clone in &clones {
            clone_volume(session, clone).await?;
        }
        Ok(())
    }

    /// Creates the app's own network, and returns its name. `volume` is that of the source's app.
    pub(crate) async fn prepare_app(&self, session: &mut Session, volume: Option<&str>) -> Result<String> {
        self.decline_protection(session, "app").await?;
        if let Some(from) = volume.filter(|_| self.clones_volumes) {
            clone_volume(session, &VolumeClone { from: from.to_owned(), to: self.preview.resource("db") }).await?;
        }
        if self.clones_volumes && volume.is_none() {
            self.warn_of_no_clones(session);
        }
        let name = self.preview.resource("default");
        if found(session.client.call(ops::GetNetwork::at(session.tenant(), &name).linearizable()).await)?.is_none() {
            let (subnets, firewall) = Default::default();
            let new = CreateNetwork { name: name.clone(), subnets, ipv6: false, mtu: None, firewall, attach: None };
            session.write(ops::CreateNetwork::at(session.tenant()).body(&new)).await?;
        }
        Ok(name)
    }
}

/// Clones a volume unless the preview has it already, and waits until it is complete.
async fn clone_volume(session: &mut Session, VolumeClone { from, to }: &VolumeClone) -> Result<()> {
    let tenant = &session.tenant().to_owned();
    let clone = match found(session.client.call(ops::GetVolume::at(tenant, to).linearizable()).await)? {
        Some(existing) => existing.item,
        None => {
            let source = found(session.client.call(ops::GetVolume::at(tenant, from)).await)?;
            let Some(source) = source.map(|source| source.item) else {
                session.info(&format!("warning: volume {to} starts empty, because {from} does not exist"));
                return Ok(());
            };
            if source.host_path.is_some() || source.nfs.is_some() {
                session.info(&format!("warning: volume {to} starts empty, because {from} is outside the cluster"));
                return Ok(());
            }
            session.info(&format!("cloning volume {from} to {to}"));
            let request = CreateVolume { of: Some(from.clone()), ..CreateVolume::named(to) };
            session.write(ops::CreateVolume::at(tenant).body(&request)).await?
        }
    };
    let waits = std::mem::replace(&mut session.global.wait, true);
    let waited = volume::wait_ready(session, clone).await;
    session.global.wait = waits;
    waited.map(drop)
}
