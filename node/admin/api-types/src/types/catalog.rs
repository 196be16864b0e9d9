//! The catalog's built-in entries, and the git repositories that extend it.

use std::collections::BTreeMap;

use fabric::Code;
use serde::{Deserialize, Serialize};

use super::{DeploymentPlan, Operation};
use crate::failure::Failure;

const URL_BYTES_MAX: usize = 512;
const BRANCH_BYTES_MAX: usize = 200;

/// A built-in entry of the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CatalogEntry {
    /// Entry name.
    pub name: String,
    /// One line about the application.
    pub description: String,
    /// The images that it runs.
    pub images: Vec<String>,
    /// The variables of its compose file.
    pub variables: Vec<CatalogVariable>,
    /// The names of the passwords that are generated for it.
    pub passwords: Vec<String>,
    /// Whether it has a web service, to which a domain can be routed.
    pub accepts_domain: bool,
}

/// A variable of a catalog entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CatalogVariable {
    /// Variable name.
    pub name: String,
    /// The value if the variable is not set.
    pub default: String,
    /// Whether the variable applies only without a domain.
    pub replaced_by_domain: bool,
}

/// A request to create a project from a built-in entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct DeployCatalogEntry {
    /// Entry name.
    pub entry: String,
    /// Values for the entry's variables, each up to 1,024 bytes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub variables: BTreeMap<String, String>,
    /// A host name for the entry's web service, which then does not publish its HTTP port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
}

/// The result of creating a project from a built-in entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CatalogDeployment {
    /// The planned changes. Only in a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<DeploymentPlan>,
    /// The deployment. Absent in a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<Operation>,
    /// The generated passwords by name. They are returned only once: not in a dry run, and not for a repeated
    /// `Idempotency-Key`. Machines have them in `/run/secrets`.
    pub passwords: BTreeMap<String, String>,
    /// How to use the application.
    pub notes: String,
}

/// A git repository with catalog entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CatalogRepository {
    /// An `https`, `http`, `ssh` or `file` URL, or `USER@HOST:PATH`, of up to 512 bytes. All tenants can read it, so it
    /// must not contain credentials.
    pub url: String,
    /// A branch or tag, up to 200 bytes. Defaults to the repository's default branch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub branch: Option<String>,
}

/// A repository that an operator has added to the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CatalogSource {
    /// The prefix of its entries, as in `NAME/ENTRY`.
    pub name: String,
    /// The repository's URL.
    pub url: String,
    /// A branch or tag. Absent for the repository's default branch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub branch: Option<String>,
}

/// Whether `text` has only letters, digits and `symbols`, and cannot be mistaken for an option.
fn is_word(text: &str, symbols: &str) -> bool {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || symbols.contains(letter);
    !text.is_empty() && !text.starts_with('-') && text.chars().all(is_allowed)
}

fn is_git_url(url: &str) -> bool {
    let is_path = |path: &str| is_word(path, "-._~/+%@");
    let is_host = |host: &str| is_word(host, "-._:[]") && !host.starts_with("[-");
    let is_login = |login: &str| match login.split_once('@') {
        Some((user, host)) => is_word(user, "-._") && is_host(host),
        None => is_host(login),
    };
    let Some((scheme, rest)) = url.split_once("://") else {
        return url
            .split_once(':')
            .is_some_and(|(login, path)| login.contains('@') && is_login(login) && is_path(path));
    };
    match (scheme, rest.split_once('/')) {
        ("https" | "http", Some((host, path))) => is_host(host) && is_path(path),
        ("ssh", Some((login, path))) => is_login(login) && is_path(path),
        ("file", Some(("", path))) => is_path(path),
        _ => false,
    }
}

impl CatalogRepository {
    /// Rejects credentials, remote helpers such as `ext::`, and values that git or ssh could read as options.
    pub fn check(&self) -> Result<(), Failure> {
        if self.url.len() > URL_BYTES_MAX || !is_git_url(&self.url) {
            // The message omits the URL, which may contain a password.
            let message = format!(
                "invalid repository URL: expected https://HOST/PATH, http://HOST/PATH, ssh://HOST/PATH, USER@HOST:PATH \
                 or file:///PATH, in at most {URL_BYTES_MAX} bytes and without credentials"
            );
            return Err(Failure::new(Code::Invalid, message)
                .hint("for a private repository, use an SSH key or a git credential helper"));
        }
        let is_branch = |name: &str| name.len() <= BRANCH_BYTES_MAX && is_word(name, "-._/+") && !name.contains("..");
        match self.branch.as_deref().filter(|name| !is_branch(name)) {
            Some(name) => {
                let rule = format!("a branch or tag of at most {BRANCH_BYTES_MAX} letters, digits and -._/+");
                Err(Failure::invalid("branch", name, rule))
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(url: &str, branch: Option<&str>) -> Result<(), Failure> {
        CatalogRepository { url: url.into(), branch: branch.map(str::to_owned) }.check()
    }

    #[test]
    fn usual_git_urls_are_accepted() {
        for url in [
            "https://git.example/acme/catalog.git",
            "http://[::1]:3000/a/b%20c",
            "ssh://git@git.example:2222/~anna/catalog",
            "git@git.example:acme/catalog.git",
            "file:///srv/catalog",
        ] {
            assert!(check(url, Some("release/1.2")).is_ok(), "{url}");
        }
    }

    #[test]
    fn options_helpers_and_credentials_are_rejected() {
        for url in [
            "",
            "catalog",
            "--upload-pack=x",
            "-u@git.example:a",
            "git@-oX:a",
            "git@git.example:-a",
            "ssh://-oX/a",
            "ssh://[-oX]/a",
            "ssh://%2doX/a",
            "ssh://git:secret@git.example/a",
            "ext::x",
            "git://git.example/a",
            "https://secret@git.example/a",
            "https://git.example/a?token=secret",
            "https://git.example/a\nb",
            "file://git.example/a",
            &format!("https://git.example/{}", "a".repeat(URL_BYTES_MAX)),
        ] {
            assert!(!check(url, None).expect_err(url).refusal.message.contains("secret"), "{url}");
        }
        for branch in ["", "--help", "a b", "a..b", "$(x)", &"a".repeat(BRANCH_BYTES_MAX + 1)] {
            assert!(check("file:///a", Some(branch)).is_err(), "{branch}");
        }
    }
}
