//! `up --git`: stores a source with its secrets, and waits for its first release.

use std::path::Path;

use fabric::human::count;
use fabric::model::Domain;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::Serialize;
use smartnode_api_types::ops;
use smartnode_api_types::types::{GitHook, GitSettings, GitSource, SetSecret};
use smartnode_settings::error::{CliError, Exit, Result};

use super::preview::{found, parse_secrets, random_value, read_file};
use super::settings::{SharedFlags, SourceArgs};
use super::{removal, view, wait};
use crate::flags::Output;
use crate::lists::list_all;
use crate::session::{Session, normalize_pem};
use crate::{output, secret};

pub(crate) struct FollowRequest<'a> {
    pub url: &'a str,
    /// If `None`, it is derived from the directory or the URL.
    pub name: Option<&'a str>,
    pub flags: &'a SourceArgs,
    pub shared: SharedFlags<'a>,
    pub waits: bool,
}

#[derive(Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    source: &'a GitSource,
    #[serde(skip_serializing_if = "Option::is_none")]
    hook_url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    hook_secret: Option<String>,
}

fn parse_ca(path: &Path, text: &str) -> Result<String> {
    let pem = normalize_pem(text);
    let invalid = |error| CliError::new(Exit::Usage, format!("{} is not a CA certificate: {error}", path.display()));
    CertificateDer::pem_slice_iter(pem.as_bytes()).try_for_each(|it| it.map(drop)).map_err(invalid)?;
    Ok(pem + "\n")
}

/// Reads the files that the flags name. Returns the secrets to store, by name.
fn read_files(flags: &SourceArgs, settings: &mut GitSettings) -> Result<Vec<(String, String)>> {
    let [known_hosts, ca] = [&flags.known_hosts, &flags.git_ca].map(|flag| flag.as_ref().map(|it| it.0.as_deref()));
    let previews = flags.preview_secrets.as_ref().and_then(|flag| flag.0.as_deref());
    let files = [flags.credential_file.as_deref(), known_hosts.flatten(), ca.flatten(), previews];
    if files.iter().filter(|file| **file == Some(Path::new("-"))).count() > 1 {
        return Err(CliError::new(Exit::Usage, "only one file can be read from standard input"));
    }
    if let Some(file) = known_hosts {
        settings.known_hosts = file.map(read_file).transpose()?;
    }
    if let Some(file) = ca {
        settings.ca_pem = file.map(|path| parse_ca(path, &read_file(path)?)).transpose()?;
    }
    let mut secrets = Vec::new();
    if let Some((file, name)) = flags.credential_file.as_deref().zip(settings.credential.clone()) {
        secrets.push((name, read_file(file)?));
    }
    if let Some((file, name)) = previews.zip(settings.previews.as_ref().and_then(|it| it.secrets.clone())) {
        let content = read_file(file)?;
        parse_secrets(&content)?;
        secrets.push((name, content));
    }
    Ok(secrets)
}

async fn hook_url(session: &mut Session, hook: &GitHook) -> String {
    let routes = list_all(session, ops::ListDomains::at(session.tenant()).full_page()).await;
    let served = Domain::parse(&hook.domain).and_then(|hook| {
        let route = routes.ok()?.items.into_iter().find(|it| it.domain == hook.host && !it.url.is_empty())?;
        Some(format!("{}{}", route.url.trim_end_matches('/'), hook.path))
    });
    served.unwrap_or_else(|| format!("https://{}", hook.domain))
}

/// Stores the secrets and the source. Returns the hook's secret too, if it is new.
async fn store(
    session: &mut Session,
    (name, flags): (&str, &SourceArgs),
    mut settings: GitSettings,
) -> Result<(Option<GitSource>, Option<String>)> {
    let (mut secrets, mut hook_secret, mut created) = (read_files(flags, &mut settings)?, None, None);
    settings.check(name).map_err(|failure| CliError { exit: Exit::Usage, ..failure.into() })?;
    if let Some(GitHook { secret, .. }) = &settings.hook {
        let existing = found(session.client.call(ops::GetSecret::at(session.tenant(), secret).linearizable()).await)?;
        if existing.is_none() || flags.new_hook_secret {
            secrets.push((secret.clone(), hook_secret.insert(random_value()).clone()));
            created = existing.is_none().then_some(secret);
        }
    }
    let put = ops::PutGitSource::at(session.tenant(), name).body(&settings);
    let stored = async {
        for (name, value) in &secrets {
            let call = ops::SetSecret::at(session.tenant(), name).body(&SetSecret::from_bytes(value.clone().into()));
            session.client.call(call.dry_run(session.global.dry_run)).await?;
        }
        // The cluster would reject the settings for lack of the secrets.
        if session.global.dry_run && !secrets.is_empty() {
            session.report_dry_run();
            return Ok(None);
        }
        session.write(put).await.map(Some)
    };
    let stored: Result<Option<GitSource>> = stored.await;
    // The next attempt would keep a secret that was never printed.
    if let Some(name) = created.filter(|_| stored.is_err()) {
        let _ = secret::delete(session, name).await;
    }
    Ok((stored?.filter(|_| !session.global.dry_run), hook_secret))
}

/// The source that the command changes. A new one has default settings.
async fn find_source(
    session: &mut Session,
    (name, url): (Option<&str>, &str),
    flags: &SourceArgs,
) -> Result<GitSource> {
    let call = ops::ListGitSources::at(session.tenant()).full_page().linearizable();
    let page = session.client.call(call.clone()).await?;
    let sources = if page.next_cursor.is_some() { list_all(session, call).await?.items } else { page.items };
    let chosen = name.map_or_else(|| flags.choose_name(url, &sources), |name| Ok(name.to_owned()))?;
    if let Some(existing) = sources.into_iter().find(|source| source.name == chosen) {
        return Ok(existing);
    }
    if let Some(kind) = running_kind(session, &chosen).await? {
        let effect = "each commit replaces its version, and deletes the services that the repository lacks";
        if name.is_none() {
            let hint =
                format!("choose a new name with -p NAME, or deploy that {kind} from git with -p {chosen}; {effect}");
            return Err(CliError::new(Exit::Conflict, format!("{kind} {chosen} already exists")).hint(hint));
        }
        session.info(&format!("{kind} {chosen} already exists; {effect}"));
    }
    Ok(GitSource { name: chosen, ..GitSource::default() })
}

/// Whether a project or an app has the name.
async fn running_kind(session: &mut Session, name: &str) -> Result<Option<&'static str>> {
    let project = found(session.client.call(ops::GetProject::at(session.tenant(), name).linearizable()).await)?;
    let app = found(session.client.call(ops::GetApp::at(session.tenant(), name).linearizable()).await)?;
    Ok(project.map(|_| "project").or(app.map(|_| "app")))
}

/// Describes what new settings do to a source's follower and previews.
fn side_effects(before: &GitSource, settings: &GitSettings, now_ms: u64) -> Vec<String> {
    let service = &before.service;
    let resumed = before.problem.as_ref().map(|_| format!("this resumes the source, and resets its service {service}"));
    let ttl_ms = settings.previews.as_ref().map_or(0, |it| it.ttl_ms);
    let (kept, ended): (Vec<_>, Vec<_>) = removal::previews(before)
        .partition(|it| settings.is_preview(&it.branch) && now_ms.saturating_sub(it.updated_ms) < ttl_ms);
    let surplus = kept.len().saturating_sub(settings.previews.as_ref().map_or(0, |it| it.max as usize));
    let mut effects = Vec::from_iter(resumed);
    effects.extend(ended.iter().map(|it| format!("this deletes preview {} with its data", it.name)));
    if surplus > 0 {
        effects.push(format!("this deletes the least recently deployed {} with all data", count(surplus, "preview")));
    }
    effects
}

pub(crate) async fn follow(session: &mut Session, request: FollowRequest<'_>) -> Result<()> {
    let FollowRequest { url, name, flags, shared, waits } = request;
    let before = find_source(session, (name, url), flags).await?;
    let (name, current) = (&before.name, &before.settings);
    let (settings, since_ms) = (flags.apply((name, url), shared, current.clone())?, output::now_ms());
    side_effects(&before, &settings, since_ms).iter().for_each(|effect| session.info(effect));
    let (Some(mut source), hook_secret) = store(session, (name, flags), settings).await? else { return Ok(()) };
    session.info(&format!("{name} in tenant {} follows branch {} of {url}", session.tenant(), source.settings.branch));
    let is_new = hook_secret.is_some() || current.hook != source.settings.hook;
    let hook_url = match source.settings.hook.as_ref().filter(|_| is_new) {
        Some(hook) => Some(hook_url(session, hook).await),
        None => None,
    };
    let format = session.global.output;
    for (label, value) in [("hook URL", &hook_url), ("hook secret", &hook_secret)] {
        match (value, format) {
            (Some(value), Output::Table) => output::print(&format!("{label}: {value}\n"))?,
            (Some(value), Output::Name) => output::print_diagnostic(&format!("{label}: {value}")),
            _ => {}
        }
    }
    let mut result = Ok(());
    if waits {
        result = wait::until_released(session, &source, since_ms).await.map(|released| source = released);
    }
    // A new secret is printed only once, so it is also printed after a failure.
    if result.is_ok() || (hook_secret.is_some() && output::is_structured(format)) {
        let report = Report { source: &source, hook_url, hook_secret };
        output::print_object(format, &report, name, || if waits { view::url_line(&source) } else { String::new() })?;
    }
    result
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ca_is_normalized_and_must_be_complete() {
        let pem = rcgen::generate_simple_self_signed(["git.test".to_owned()]).unwrap().cert.pem();
        assert_eq!(parse_ca(Path::new("ca.pem"), &pem.replace('\n', "\r\n  ")).unwrap(), pem);
        assert!(parse_ca(Path::new("ca.pem"), &pem[..pem.len() / 2]).is_err());
    }

    #[test]
    fn resumption_and_ending_previews_are_announced() {
        let branches = ["main", "f/a", "f/b", "g/c"].map(|it| json!({ "branch": it, "name": it.replace('/', "-") }));
        let status = serde_json::from_value(json!({ "branches": branches })).unwrap();
        let mut source = GitSource { name: "main".to_owned(), status, ..GitSource::default() };
        let settings = |pattern: &str, max: u32| -> GitSettings {
            serde_json::from_value(json!({ "previews": { "pattern": pattern, "max": max } })).unwrap()
        };
        assert!(side_effects(&source, &settings("*", 3), 0).is_empty());
        assert_eq!(side_effects(&source, &settings("*", 3), u64::MAX).len(), 3);
        source.problem = Some("paused".to_owned());
        let effects = side_effects(&source, &settings("f/*", 1), 0);
        assert_eq!(effects.len(), 3, "{effects:?}");
        assert!(effects[0].contains("resumes") && effects[1].contains("g-c") && effects[2].contains("1 preview"));
    }
}
