//! The limits of git sources and commits. Does no I/O.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use fabric::model::{Domain, is_wildcard, parse_host};
use serde::Serialize;

use super::{Commit, GitBranchStatus, GitDomain, GitHook, GitPreviews, GitSettings, GitStatus};
use crate::failure::Failure;
use crate::types::{CatalogRepository, parse_name};

/// Maximum length of a source's name, which is that of an app's.
pub const GIT_NAME_BYTES_MAX: usize = 40;
pub const GIT_BRANCH_BYTES_MAX: usize = 200;
pub const GIT_SUBJECT_BYTES_MAX: usize = 200;
/// Maximum length of an error in a status.
pub const GIT_MESSAGE_BYTES_MAX: usize = 1 << 10;
pub const GIT_HOST_KEYS_BYTES_MAX: usize = 4 << 10;
const CA_BYTES_MAX: usize = 16 << 10;
/// Maximum branches in a status.
pub const GIT_BRANCHES_MAX: usize = 64;
const SETTINGS_BYTES_MAX: usize = 32 << 10;
const STATUS_BYTES_MAX: usize = 96 << 10;
const PATH_BYTES_MAX: usize = 512;
pub const GIT_URL_BYTES_MAX: usize = 512;
const DIGEST_BYTES_MAX: usize = 64;
const FILES_MAX: usize = 8;
/// Leaves room for the label of a preview.
const PREVIEW_DOMAIN_BYTES_MAX: usize = 189;
const INTERVAL_RANGE_MS: RangeInclusive<u64> = 1_000..=86_400_000;
const TTL_RANGE_MS: RangeInclusive<u64> = 1_000..=365 * 86_400_000;
const PREVIEWS_RANGE: RangeInclusive<u32> = 1..=20;

type Checked = Result<(), Failure>;

/// Makes text from a repository fit for one line of a terminal, in at most `bytes_max` bytes.
pub fn git_text(text: &str, bytes_max: usize) -> String {
    let mut line: String = text.chars().take(bytes_max).map(|it| if it.is_control() { ' ' } else { it }).collect();
    while line.len() > bytes_max {
        line.pop();
    }
    line.trim().to_owned()
}

/// Whether git accepts `name` as a branch, and it is at most [`GIT_BRANCH_BYTES_MAX`] long.
pub fn is_git_branch(name: &str) -> bool {
    let is_component = |part: &str| !part.is_empty() && !part.starts_with('.') && !part.ends_with(".lock");
    name.len() <= GIT_BRANCH_BYTES_MAX
        && !matches!(name, "@" | "HEAD")
        && !name.starts_with('-')
        && !name.ends_with('.')
        && !name.contains("..")
        && !name.contains("@{")
        && !name.contains(|it: char| it.is_control() || " ~^:?*[\\".contains(it))
        && name.split('/').all(is_component)
}

fn require(is_valid: bool, field: &str, value: impl ToString, rule: &str) -> Checked {
    if is_valid { Ok(()) } else { Err(Failure::invalid(field, value, rule)) }
}

fn check_size(field: &str, text: Option<&str>, bytes_max: usize) -> Checked {
    let bytes = text.map_or(0, str::len);
    require(bytes <= bytes_max, field, format!("{bytes} bytes"), &format!("at most {bytes_max} bytes"))
}

fn check_json_size(field: &str, value: &impl Serialize, bytes_max: usize) -> Checked {
    check_size(field, serde_json::to_string(value).ok().as_deref(), bytes_max)
}

fn check_line(field: &str, text: &str, bytes_max: usize) -> Checked {
    check_size(field, Some(text), bytes_max)?;
    require(!text.contains(char::is_control), field, text, "no control characters")
}

/// Everyone who can see the tenant can read the settings, so they must not contain a key.
fn check_ca(pem: &str) -> Checked {
    check_size("ca_pem", Some(pem), CA_BYTES_MAX)?;
    require(!pem.contains("PRIVATE KEY"), "ca_pem", "a private key", "only certificates")?;
    require(pem.contains("-----BEGIN CERTIFICATE-----"), "ca_pem", "text without a certificate", "PEM certificates")
}

fn check_path(field: &str, path: &str) -> Checked {
    check_line(field, path, PATH_BYTES_MAX)?;
    let is_inside = !path.is_empty() && !path.starts_with(['/', '-']) && path.split('/').all(|part| part != "..");
    require(is_inside, field, path, "a relative path within the repository")
}

fn check_host(field: &str, host: &str) -> Checked {
    require(parse_host(host).is_some_and(|it| !is_wildcard(&it)), field, host, "a host name such as shop.example.org")
}

fn check_secret(field: &str, name: Option<&str>) -> Checked {
    // The message omits the value, which may be the secret itself.
    let is_name = name.is_none_or(|name| parse_name(field, name).is_ok());
    require(is_name, field, fabric::HIDDEN, "the name of a secret, not its value")
}

fn check_variables(field: &str, variables: &BTreeMap<String, String>) -> Checked {
    variables.iter().try_for_each(|(name, value)| {
        let is_name = name.starts_with(|it: char| !it.is_ascii_digit())
            && name.chars().all(|it| it.is_ascii_alphanumeric() || it == '_');
        require(is_name, field, name, "names of letters, digits and _ that start with no digit")?;
        require(!value.contains('\0'), field, name, "a value without NUL characters")
    })
}

fn check_url(url: &str) -> Checked {
    if !url.starts_with("file:") && (CatalogRepository { url: url.to_owned(), branch: None }).check().is_ok() {
        return Ok(());
    }
    // The message omits the URL, which may contain a password.
    let rule = "https://HOST/PATH, http://HOST/PATH, ssh://HOST/PATH or USER@HOST:PATH, in at most 512 bytes and \
                without credentials";
    Err(Failure::invalid("url", fabric::HIDDEN, rule).hint("store a token or deploy key as a secret"))
}

impl Commit {
    /// Shortens and cleans the branch and the subject.
    pub fn new(id: &str, branch: &str, subject: &str) -> Self {
        let (branch, subject) = (git_text(branch, GIT_BRANCH_BYTES_MAX), git_text(subject, GIT_SUBJECT_BYTES_MAX));
        Commit { id: id.to_owned(), branch, subject }
    }

    pub fn check(&self) -> Checked {
        let is_hex = self.id.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        let is_id = is_hex && (7..=DIGEST_BYTES_MAX).contains(&self.id.len());
        require(is_id, "commit.id", &self.id, "7 to 64 lowercase hexadecimal digits")?;
        check_line("commit.branch", &self.branch, GIT_BRANCH_BYTES_MAX)?;
        check_line("commit.subject", &self.subject, GIT_SUBJECT_BYTES_MAX)
    }
}

impl GitHook {
    fn check(&self) -> Checked {
        let is_plain = |it: Domain| it.port.is_none() && it.options.is_empty() && !is_wildcard(&it.host);
        let rule = "a host name with an optional path, such as shop.example.org/.hook";
        require(Domain::parse(&self.domain).is_some_and(is_plain), "hook.domain", &self.domain, rule)?;
        check_secret("hook.secret", Some(&self.secret))
    }
}

impl GitDomain {
    fn check(&self) -> Checked {
        check_host("domain.host", &self.host)?;
        require(self.port != Some(0), "domain.port", 0, "1-65535")?;
        self.service.iter().try_for_each(|name| {
            let is_key = name.starts_with(|it: char| it.is_ascii_alphanumeric())
                && name.chars().all(|it| it.is_ascii_alphanumeric() || "-._".contains(it));
            require(is_key, "domain.service", name, "a service of the compose file")
        })
    }
}

impl GitPreviews {
    fn check(&self) -> Checked {
        let rule = "a branch name of at most 200 bytes, in which * matches any text";
        require(is_git_branch(&self.pattern.replace('*', "x")), "previews.pattern", &self.pattern, rule)?;
        check_size("previews.domain", Some(&self.domain), PREVIEW_DOMAIN_BYTES_MAX)?;
        check_host("previews.domain", &self.domain)?;
        require(TTL_RANGE_MS.contains(&self.ttl_ms), "previews.ttl_ms", self.ttl_ms, "1 s to 365 days")?;
        require(PREVIEWS_RANGE.contains(&self.max), "previews.max", self.max, "1 to 20")?;
        check_variables("previews.variables", &self.variables)?;
        check_secret("previews.secrets", self.secrets.as_deref())
    }
}

impl GitSettings {
    /// Checks the settings of the source `name`. No accepted value can be mistaken for an option of git or ssh.
    pub fn check(&self, name: &str) -> Checked {
        let is_name = name.len() <= GIT_NAME_BYTES_MAX && parse_name("name", name).is_ok();
        require(is_name, "name", name, "1-40 characters (a-z, 0-9 and -), starting and ending with a letter or digit")?;
        check_json_size("settings", self, SETTINGS_BYTES_MAX)?;
        check_url(&self.url)?;
        require(is_git_branch(&self.branch), "branch", &self.branch, "a git branch name of at most 200 bytes")?;
        self.path.iter().try_for_each(|path| check_path("path", path))?;
        require(self.files.len() <= FILES_MAX, "files", self.files.len(), "at most 8 files")?;
        self.files.iter().try_for_each(|path| check_path("files", path))?;
        check_secret("credential", self.credential.as_deref())?;
        check_size("known_hosts", self.known_hosts.as_deref(), GIT_HOST_KEYS_BYTES_MAX)?;
        self.ca_pem.as_deref().map_or(Ok(()), check_ca)?;
        require(INTERVAL_RANGE_MS.contains(&self.interval_ms), "interval_ms", self.interval_ms, "1 s to 24 h")?;
        check_variables("variables", &self.variables)?;
        self.health_path.iter().try_for_each(|path| {
            check_line("health_path", path, PATH_BYTES_MAX)?;
            let is_path = path.starts_with('/') && path.bytes().all(|byte| byte.is_ascii_graphic());
            require(is_path || path == "none", "health_path", path, "a path such as /healthz, without spaces")
        })?;
        self.hook.iter().try_for_each(GitHook::check)?;
        self.domain.iter().try_for_each(GitDomain::check)?;
        self.previews.iter().try_for_each(GitPreviews::check)
    }
}

impl GitBranchStatus {
    fn check(&self) -> Checked {
        check_line("branch", &self.branch, GIT_BRANCH_BYTES_MAX)?;
        check_line("commit", &self.commit, DIGEST_BYTES_MAX)?;
        check_line("subject", &self.subject, GIT_SUBJECT_BYTES_MAX)?;
        check_line("tree", &self.tree, DIGEST_BYTES_MAX)?;
        check_line("name", &self.name, GIT_NAME_BYTES_MAX)?;
        check_size("message", self.message.as_deref(), GIT_MESSAGE_BYTES_MAX)?;
        self.url.iter().try_for_each(|url| {
            check_line("url", url, GIT_URL_BYTES_MAX)?;
            require(url.starts_with("http://") || url.starts_with("https://"), "url", url, "an HTTP or HTTPS URL")
        })
    }
}

impl GitStatus {
    pub fn check(&self) -> Checked {
        require(self.branches.len() <= GIT_BRANCHES_MAX, "branches", self.branches.len(), "at most 64 branches")?;
        check_json_size("status", self, STATUS_BYTES_MAX)?;
        check_size("error", self.error.as_deref(), GIT_MESSAGE_BYTES_MAX)?;
        check_size("host_key", self.host_key.as_deref(), GIT_HOST_KEYS_BYTES_MAX)?;
        self.branches.iter().try_for_each(GitBranchStatus::check)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn check(mut settings: Value) -> Checked {
        settings["url"] = settings.get("url").cloned().unwrap_or(json!("https://git.example/acme/shop.git"));
        serde_json::from_value::<GitSettings>(settings).unwrap().check("shop")
    }

    fn field(checked: Checked) -> String {
        checked.unwrap_err().refusal.field.unwrap()
    }

    #[test]
    fn usual_settings_are_accepted() {
        for settings in [
            json!({ "url": "http://10.0.0.1:3000/shop.git", "credential": "token", "path": "apps/shop/" }),
            json!({ "url": "ssh://git@git.example:2222/acme/shop.git", "branch": "release/1.2" }),
            json!({ "url": "git@git.example:acme/shop.git", "branch": "fix/$(id);<b>'é" }),
            json!({ "hook": { "domain": "shop.example/.hook", "secret": "hook" }, "variables": { "_A1": "a b" } }),
            json!({ "domain": { "host": "shop.example", "service": "web_1", "port": 80 }, "files": ["./a.yaml"] }),
            json!({ "previews": { "pattern": "*", "domain": "preview.example" } }),
        ] {
            assert!(check(settings.clone()).is_ok(), "{settings}");
        }
    }

    #[test]
    fn invalid_settings_name_their_field() {
        let previews = |key: &str, value: Value| {
            let mut previews = json!({ "pattern": "feature/*", "domain": "preview.example" });
            previews[key] = value;
            json!({ "previews": previews })
        };
        for (expected, settings) in [
            ("url", json!({ "url": "" })),
            ("url", json!({ "url": "file:///srv/shop" })),
            ("url", json!({ "url": "--upload-pack=x" })),
            ("branch", json!({ "branch": "--force" })),
            ("branch", json!({ "branch": "a..b" })),
            ("branch", json!({ "branch": "a\nb" })),
            ("branch", json!({ "branch": "" })),
            ("branch", json!({ "branch": "b".repeat(201) })),
            ("path", json!({ "path": "a/../../b" })),
            ("path", json!({ "path": "/srv" })),
            ("files", json!({ "files": ["-f"] })),
            ("files", json!({ "files": vec!["a"; 9] })),
            ("known_hosts", json!({ "known_hosts": "k".repeat(5_000) })),
            ("ca_pem", json!({ "ca_pem": "text" })),
            ("ca_pem", json!({ "ca_pem": "-----BEGIN CERTIFICATE-----\n-----BEGIN PRIVATE KEY-----" })),
            ("ca_pem", json!({ "ca_pem": "-----BEGIN CERTIFICATE-----".repeat(700) })),
            ("interval_ms", json!({ "interval_ms": 999 })),
            ("variables", json!({ "variables": { "A=B": "" } })),
            ("variables", json!({ "variables": { "": "" } })),
            ("settings", json!({ "variables": { "A": "a".repeat(40_000) } })),
            ("hook.domain", json!({ "hook": { "domain": "shop.example=22", "secret": "hook" } })),
            ("domain.host", json!({ "domain": { "host": "*.example.org" } })),
            ("previews.pattern", previews("pattern", json!(""))),
            ("previews.domain", previews("domain", json!("a b"))),
            ("previews.ttl_ms", previews("ttl_ms", json!(u64::MAX))),
            ("previews.max", previews("max", json!(21))),
        ] {
            assert_eq!(field(check(settings)), expected);
        }
        assert_eq!(field(GitSettings::default().check(&"a".repeat(41))), "name");
    }

    #[test]
    fn errors_do_not_repeat_credentials() {
        for settings in [json!({ "url": "https://anna:Hunter2@git.example/a" }), json!({ "credential": "Hunter2" })] {
            assert!(!format!("{:?}", check(settings).unwrap_err()).contains("Hunter2"));
        }
    }

    #[test]
    fn any_subject_becomes_a_valid_commit() {
        let commit = Commit::new("0123abc", "main", &format!("\u{1b}[2J\n{}", "é".repeat(300)));
        assert!(commit.check().is_ok() && commit.subject.starts_with("[2J é"), "{commit:?}");
        assert_eq!(field(Commit::new("HEAD", "", "").check()), "commit.id");
        assert_eq!(field(Commit { subject: "a\nb".into(), ..commit }.check()), "commit.subject");
    }

    #[test]
    fn status_is_bounded() {
        let status = |count, branch| GitStatus { branches: vec![branch; count], ..GitStatus::default() };
        let failed = |bytes| GitBranchStatus { message: Some("m".repeat(bytes)), ..GitBranchStatus::default() };
        assert!(status(GIT_BRANCHES_MAX, failed(GIT_MESSAGE_BYTES_MAX)).check().is_ok());
        assert_eq!(field(status(GIT_BRANCHES_MAX + 1, failed(0)).check()), "branches");
        assert_eq!(field(status(1, failed(GIT_MESSAGE_BYTES_MAX + 1)).check()), "message");
        assert_eq!(field(status(1, GitBranchStatus { url: Some("data:,".into()), ..failed(0) }).check()), "url");
    }
}
