//! The flags of `up --git`, and how they change a source's settings. Does no I/O.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use fabric::model::{Domain, Name};
use smartnode_api_types::types::{GitDomain, GitHook, GitKind, GitPreviews, GitSettings, GitSource};
use smartnode_compose::plan::names::sanitize;
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_settings::units;

use crate::arg_error::ArgError;
use crate::flags::millis;
use crate::update_helpers::{OrNone, or_none};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Kind {
    Auto,
    Project,
    App,
}

#[derive(Debug, Default, Args)]
#[group(requires = "git")]
#[command(next_help_heading = "With --git (omitted flags keep their values)")]
pub(crate) struct SourceArgs {
    /// Branch to follow [default: main]
    #[arg(long, value_name = "BRANCH")]
    branch: Option<String>,
    /// Directory of the project or app in the repository [default: .]
    #[arg(long, value_name = "DIR")]
    path: Option<String>,
    /// Content of that directory: auto, project or app [default: auto]
    #[arg(long, value_name = "KIND", value_enum, hide_possible_values = true)]
    kind: Option<Kind>,
    /// Secret with an SSH private key, a token or USER:TOKEN, or "none"
    #[arg(long, value_name = "SECRET", value_parser = |text: &str| or_none(text, str::parse::<Name>))]
    credential: Option<OrNone<Name>>,
    /// Store this file as the credential; - reads standard input
    #[arg(long, value_name = "FILE", conflicts_with = "credential")]
    pub(super) credential_file: Option<PathBuf>,
    /// File with the SSH server's keys, or "none" [default: the key of the first connection]
    #[arg(long, value_name = "FILE", value_parser = |text: &str| or_none(text, str::parse::<PathBuf>))]
    pub(super) known_hosts: Option<OrNone<PathBuf>>,
    /// File with the PEM certificate of the HTTPS server's private CA, or "none"
    #[arg(long, value_name = "FILE", value_parser = |text: &str| or_none(text, str::parse::<PathBuf>))]
    pub(super) git_ca: Option<OrNone<PathBuf>>,
    /// Time between polls [default: 60s]
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
    interval: Option<Duration>,
    /// Receive push hooks at this address, or "none"; prints the hook's URL and secret
    #[arg(long, value_name = "HOST[/PATH]", value_parser = |text: &str| or_none(text, parse_hook))]
    hook: Option<OrNone<String>>,
    /// Replace the hook's secret
    #[arg(long)]
    pub(super) new_hook_secret: bool,
    /// For an app: path that must return a status below 400 for a release to be healthy, or "none"
    #[arg(long, value_name = "PATH")]
    health_path: Option<String>,
    /// For an app: add a database (env.DB)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    db: Option<bool>,
    /// Remove a variable (repeatable)
    #[arg(long, value_name = "KEY")]
    remove_env: Vec<String>,
    /// Deploy a preview of each branch that matches, such as 'feature/*', or "none"
    #[arg(long, value_name = "PATTERN", value_parser = |text: &str| or_none(text, str::parse::<String>))]
    previews: Option<OrNone<String>>,
    /// Domain below which previews get their host names
    #[arg(long, value_name = "DOMAIN", value_parser = parse_host)]
    preview_domain: Option<String>,
    /// Delete a preview this long after its last commit [default: 7d]
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
    preview_ttl: Option<Duration>,
    /// Maximum number of previews [default: 5]
    #[arg(long, value_name = "N")]
    preview_max: Option<u32>,
    /// Start previews with clones of the project's volumes, which any matching branch can then read
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    preview_clone_volumes: Option<bool>,
    /// Set a variable of previews, which get none from --env (repeatable)
    #[arg(long, value_name = "K=V", value_parser = units::parse_key_value)]
    preview_env: Vec<(String, String)>,
    /// Remove a variable of previews (repeatable)
    #[arg(long, value_name = "KEY")]
    remove_preview_env: Vec<String>,
    /// File with the secrets of previews as NAME=value lines, or "none"; - reads standard input
    #[arg(long, value_name = "FILE", value_parser = |text: &str| or_none(text, str::parse::<PathBuf>))]
    pub(super) preview_secrets: Option<OrNone<PathBuf>>,
}

fn parse_address(text: &str) -> Option<Domain> {
    Domain::parse(text).filter(|it| it.port.is_none() && it.options.is_empty() && !it.host.starts_with('*'))
}

fn parse_hook(text: &str) -> Result<String, ArgError> {
    let expected = ArgError::Expected("a domain with an optional path, such as shop.example.org/.hook");
    parse_address(text).map(|domain| domain.host_path()).ok_or(expected)
}

pub(super) fn parse_host(text: &str) -> Result<String, ArgError> {
    let domain = parse_address(text).filter(|domain| domain.path.is_empty());
    domain.map(|domain| domain.host).ok_or(ArgError::Expected("a host name, such as example.org"))
}

/// Parses `[SERVICE=]HOST[=PORT]`.
pub(crate) fn parse_domain(text: &str) -> Result<GitDomain, ArgError> {
    let expected =
        || ArgError::Expected("[SERVICE=]HOST[=PORT], such as shop.example.org or web=shop.example.org=8080");
    let mut parts: Vec<&str> = text.split('=').collect();
    let has_port = parts.len() > 1;
    let port = parts.pop_if(|last| has_port && last.bytes().all(|byte| byte.is_ascii_digit()));
    let port = port.map(|port| port.parse::<u16>().ok().filter(|port| *port > 0).ok_or_else(expected)).transpose()?;
    let (service, host) = match parts[..] {
        [host] => (None, host),
        [service, host] if !service.is_empty() => (Some(service.to_owned()), host),
        _ => return Err(expected()),
    };
    Ok(GitDomain { host: parse_host(host).map_err(|_| expected())?, service, port })
}

/// The name of a secret that `up --git` creates.
pub(super) fn secret_name(source: &str, purpose: &str) -> String {
    sanitize(&format!("git-{source}-{purpose}"))
}

/// The scheme, user, host and port of a repository's URL.
fn server_of(url: &str) -> &str {
    let end = match url.find("://") {
        Some(at) => url[at + 3..].find('/').map(|slash| at + 3 + slash),
        None => url.find(':'),
    };
    &url[..end.unwrap_or(url.len())]
}

fn usage(message: impl Into<String>) -> CliError {
    CliError::new(Exit::Usage, message.into())
}

fn update_variables(all: &mut BTreeMap<String, String>, set: &[(String, String)], removed: &[String]) {
    all.retain(|name, _| !removed.contains(name));
    all.extend(set.iter().cloned());
}

/// The flags that `up` also has without `--git`.
#[derive(Debug, Default)]
pub(crate) struct SharedFlags<'a> {
    pub files: &'a [String],
    pub variables: &'a [(String, String)],
    pub domain: Option<OrNone<GitDomain>>,
    pub stable_for: Option<Duration>,
}

impl SourceArgs {
    /// `path` without empty and `.` components. The inner `None` is the repository's root.
    fn directory(&self) -> Option<Option<String>> {
        let parts = self.path.as_ref()?.split('/').filter(|part| !["", "."].contains(part));
        Some(Some(Vec::from_iter(parts).join("/")).filter(|path| !path.is_empty()))
    }

    /// The last component of the directory, or else of the URL.
    fn default_name(&self, url: &str) -> String {
        let directory = self.directory().flatten();
        let path = directory.as_deref().unwrap_or_else(|| url.trim_end_matches('/').trim_end_matches(".git"));
        sanitize(path.rsplit(['/', ':']).next().unwrap_or_default())
    }

    /// The source that a command without `-p` means: the existing one of this repository and directory, or a new one.
    pub(super) fn choose_name(&self, url: &str, sources: &[GitSource]) -> Result<String> {
        let repository = |url: &str| url.trim_end_matches('/').trim_end_matches(".git").to_owned();
        let is_meant = |it: &&GitSource| {
            repository(&it.settings.url) == repository(url)
                && self.directory().is_none_or(|path| path == it.settings.path)
        };
        let name = self.default_name(url);
        match Vec::from_iter(sources.iter().filter(is_meant).map(|it| it.name.as_str()))[..] {
            [only] => Ok(only.to_owned()),
            [] if sources.iter().all(|it| it.name != name) => Ok(name),
            [] => Err(CliError::new(Exit::Conflict, format!("{name} follows another repository or directory"))
                .hint(format!("choose a new name with -p NAME, or replace that source with -p {name}"))),
            ref several => Err(usage(format!("several sources follow this repository: {}", several.join(", ")))
                .hint("select one with -p NAME")),
        }
    }

    /// Applies the flags to the `current` settings, except for the content of `--known-hosts` and `--git-ca`.
    pub(super) fn apply(
        &self,
        (name, url): (&str, &str),
        shared: SharedFlags<'_>,
        current: GitSettings,
    ) -> Result<GitSettings> {
        let credential = match (&self.credential_file, &self.credential, current.credential) {
            (Some(_), ..) => Some(secret_name(name, "credential")),
            (_, Some(flag), _) => flag.0.as_ref().map(Name::to_string),
            (.., Some(secret)) if server_of(url) != server_of(&current.url) => {
                return Err(usage(format!("the credential of {name} is for {}", server_of(&current.url)))
                    .hint(format!("pass --credential {secret} to send it to the new server, or --credential none")));
            }
            (.., kept) => kept,
        };
        let secret = current.hook.as_ref().map_or_else(|| secret_name(name, "hook"), |hook| hook.secret.clone());
        let hook = self.hook.clone().map_or(current.hook, |flag| flag.0.map(|domain| GitHook { domain, secret }));
        if self.new_hook_secret && hook.is_none() {
            return Err(usage("--new-hook-secret requires --hook"));
        }
        let mut variables = current.variables;
        update_variables(&mut variables, shared.variables, &self.remove_env);
        let kind = self.kind.map(|kind| match kind {
            Kind::Auto => GitKind::Auto,
            Kind::Project => GitKind::Project,
            Kind::App => GitKind::App,
        });
        Ok(GitSettings {
            url: url.to_owned(),
            branch: self.branch.clone().unwrap_or(current.branch),
            path: self.directory().unwrap_or(current.path),
            files: match shared.files {
                [] => current.files,
                [only] if only == "none" => Vec::new(),
                files => files.iter().map(|file| file.trim_start_matches("./").to_owned()).collect(),
            },
            kind: kind.unwrap_or(current.kind),
            credential,
            hook,
            interval_ms: self.interval.map_or(current.interval_ms, millis),
            stable_ms: shared.stable_for.map(millis).or(current.stable_ms),
            variables,
            domain: shared.domain.map_or(current.domain, |flag| flag.0),
            health_path: self.health_path.clone().or(current.health_path),
            db: self.db.unwrap_or(current.db),
            previews: self.apply_previews(name, current.previews)?,
            ..current
        })
    }

    fn apply_previews(&self, name: &str, current: Option<GitPreviews>) -> Result<Option<GitPreviews>> {
        let mut previews = current.clone().unwrap_or_default();
        previews.domain = self.preview_domain.clone().unwrap_or(previews.domain);
        previews.ttl_ms = self.preview_ttl.map_or(previews.ttl_ms, millis);
        previews.max = self.preview_max.unwrap_or(previews.max);
        previews.clone_volumes = self.preview_clone_volumes.unwrap_or(previews.clone_volumes);
        update_variables(&mut previews.variables, &self.preview_env, &self.remove_preview_env);
        if let Some(OrNone(file)) = &self.preview_secrets {
            previews.secrets = file.as_ref().map(|_| secret_name(name, "previews"));
        }
        match (&self.previews, current) {
            (Some(OrNone(None)), _) => Ok(None),
            (Some(_), _) if previews.domain.is_empty() => Err(usage("--previews requires --preview-domain")),
            (Some(OrNone(Some(pattern))), _) => Ok(Some(GitPreviews { pattern: pattern.clone(), ..previews })),
            (None, Some(_)) => Ok(Some(previews)),
            (None, None) if previews == GitPreviews::default() => Ok(None),
            (None, None) => Err(usage(format!("{name} has no previews")).hint("add --previews PATTERN")),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{Arg, Command, FromArgMatches};
    use serde_json::json;

    use super::*;

    const URL: &str = "https://git.test/acme/shop.git";

    fn flags(line: &str) -> SourceArgs {
        let parser = SourceArgs::augment_args(Command::new("up").arg(Arg::new("git").long("git")));
        let matches = parser.try_get_matches_from(format!("up --git x {line}").split_whitespace()).unwrap();
        SourceArgs::from_arg_matches(&matches).unwrap()
    }

    fn apply(line: &str, current: &GitSettings) -> Result<GitSettings> {
        flags(line).apply(("shop", URL), SharedFlags::default(), current.clone())
    }

    fn complete() -> GitSettings {
        let line = "--branch live --path ./web/ --kind project --credential-file key --interval 5s --hook Shop.test/.hook \
                    --previews f/* --preview-domain p.test --preview-ttl 1h --preview-max 2 --preview-clone-volumes \
                    --preview-env A=2 --preview-secrets file --health-path /up --db";
        let shared = SharedFlags {
            files: &["./a.yaml".to_owned()],
            variables: &[("A".to_owned(), "1".to_owned())],
            domain: Some(OrNone(parse_domain("shop.test").ok())),
            stable_for: Some(Duration::from_secs(1)),
        };
        let current = GitSettings { known_hosts: Some("key".to_owned()), ..GitSettings::default() };
        flags(line).apply(("shop", URL), shared, current).unwrap()
    }

    #[test]
    fn omitted_flags_keep_every_setting() {
        let expected = json!({
            "url": URL, "branch": "live", "path": "web", "files": ["a.yaml"], "kind": "project", "known_hosts": "key",
            "credential": "git-shop-credential", "hook": { "domain": "shop.test/.hook", "secret": "git-shop-hook" },
            "interval_ms": 5_000, "stable_ms": 1_000, "variables": { "A": "1" }, "domain": { "host": "shop.test" },
            "health_path": "/up", "db": true,
            "previews": {
                "pattern": "f/*", "domain": "p.test", "ttl_ms": 3_600_000, "max": 2, "clone_volumes": true,
                "variables": { "A": "2" }, "secrets": "git-shop-previews",
            },
        });
        assert_eq!(json!(complete()), expected);
        assert_eq!(apply("", &complete()).unwrap(), complete());
        let previews = complete().previews.map(|it| GitPreviews { pattern: "*".to_owned(), ..it });
        assert_eq!(apply("--previews *", &complete()).unwrap(), GitSettings { previews, ..complete() });
    }

    #[test]
    fn settings_are_removed_only_by_name() {
        let cleared = apply("--path . --credential none --hook none --remove-env A --previews none", &complete());
        let (path, credential, hook, variables, previews) = Default::default();
        assert_eq!(cleared.unwrap(), GitSettings { path, credential, hook, variables, previews, ..complete() });
        for incomplete in ["--previews *", "--preview-max 2", "--new-hook-secret"] {
            assert_eq!(apply(incomplete, &GitSettings::default()).unwrap_err().exit, Exit::Usage, "{incomplete}");
        }
    }

    #[test]
    fn credential_reaches_another_server_only_on_request() {
        let at = |url: &str| GitSettings { url: url.to_owned(), ..complete() };
        assert!(apply("", &at("https://git.test/acme/old.git")).is_ok());
        for other in ["https://git.test.old/acme/shop.git", "http://git.test/acme/shop.git", "git@git.test:shop"] {
            assert!(apply("", &at(other)).is_err() && apply("--credential key", &at(other)).is_ok(), "{other}");
        }
    }

    #[test]
    fn name_comes_from_the_directory_or_repository() {
        assert_eq!(flags("").default_name("git@git.test:My_Shop.git/"), "my-shop");
        assert_eq!(flags("--path apps/web/").default_name(URL), "web");
        assert_eq!(flags("--path .").default_name(URL), "shop");
    }

    #[test]
    fn existing_source_is_updated_only_for_its_own_repository_and_directory() {
        let source = |name: &str, path: &str| {
            let settings = GitSettings { url: URL.to_owned(), path: Some(path.to_owned()), ..GitSettings::default() };
            GitSource { name: name.to_owned(), settings, ..GitSource::default() }
        };
        let all = [source("deploy", "deploy"), source("backend", "api")];
        let choose = |line, url, count: usize| flags(line).choose_name(url, &all[..count]).map_err(|error| error.exit);
        assert_eq!(choose("", URL.trim_end_matches(".git"), 1), Ok("deploy".to_owned()));
        assert_eq!(choose("--path api/", URL, 2), Ok("backend".to_owned()));
        assert_eq!(choose("--path web", URL, 2), Ok("web".to_owned()));
        assert_eq!(choose("", URL, 2), Err(Exit::Usage));
        assert_eq!(choose("--path deploy", "https://git.test/acme/crm.git", 2), Err(Exit::Conflict));
        assert_eq!(choose("--path other/deploy", URL, 2), Err(Exit::Conflict));
    }

    #[test]
    fn domain_has_an_optional_service_and_port() {
        let parse = |text| parse_domain(text).map(|it| json!(it).to_string());
        assert_eq!(parse("A.test=80"), Ok(json!({ "host": "a.test", "port": 80 }).to_string()));
        assert_eq!(parse("web=a.test"), Ok(json!({ "host": "a.test", "service": "web" }).to_string()));
        for invalid in ["", "=a.test", "a.test=", "a.test=0", "a.test=70000", "a.test/x", "a=b=c", "a.test sticky"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }
}
