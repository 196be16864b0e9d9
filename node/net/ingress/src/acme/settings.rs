//! Reads the file of `--acme-config`, and the secrets that it names.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use fabric::model::{is_exact_host, parse_host};
use serde::Deserialize;
use smartnode_http_proxy::acme::ExternalAccount;
use smartnode_settings::config::text;
use smartnode_settings::units::parse_duration;
use toml::Spanned;

use super::provider::{Method, Provider};
use super::rfc2136::{Algorithm, Server, domain_name};

const FILE_BYTES_MAX: u64 = 64 * 1024;
const DEFAULT_PROPAGATION_DELAY: Duration = Duration::from_secs(30);
/// The ledger holds an order for at most ten minutes.
const PROPAGATION_DELAY_MAX: Duration = Duration::from_secs(300);

#[derive(Debug, thiserror::Error)]
pub(super) enum SettingsError {
    #[error("failed to read {}", .0.display())]
    Read(PathBuf, #[source] io::Error),
    #[error("{} must be a regular file of at most 64 KiB that only root or the daemon's user can write", .0.display())]
    Unsafe(PathBuf),
    #[error("{} must contain only a secret in base64", .0.display())]
    Secret(PathBuf),
    #[error("line {0}")]
    SecretFile(usize, #[source] Box<SettingsError>),
    /// Omits the line's text, into which someone may have pasted a secret.
    #[error("line {line}: {message}")]
    Syntax { line: usize, message: String },
    #[error("line {line}: invalid {key}: expected {expected}")]
    Invalid { line: usize, key: &'static str, expected: &'static str },
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    external_account: Option<AccountTable>,
    #[serde(default)]
    dns: Vec<DnsTable>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AccountTable {
    key_id: Spanned<String>,
    secret_file: Spanned<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DnsTable {
    zones: Spanned<Vec<Spanned<String>>>,
    propagation_delay: Option<Spanned<String>>,
    rfc2136: Option<ServerTable>,
    hook: Option<Spanned<Vec<String>>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ServerTable {
    server: Spanned<String>,
    key_name: Spanned<String>,
    #[serde(default)]
    algorithm: Algorithm,
    secret_file: Spanned<String>,
}

#[derive(Default, PartialEq, Eq)]
pub(super) struct Settings {
    pub external_account: Option<ExternalAccount>,
    pub providers: Vec<Provider>,
}

/// A user who can write the settings can run commands as the daemon.
fn read_file(path: &Path) -> Result<String, SettingsError> {
    let failed = |error| SettingsError::Read(path.to_owned(), error);
    let metadata = fs::metadata(path).map_err(failed)?;
    let is_protected = metadata.mode() & 0o022 == 0 && [0, nix::unistd::geteuid().as_raw()].contains(&metadata.uid());
    if !is_protected || !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
        return Err(SettingsError::Unsafe(path.to_owned()));
    }
    text::read(path, FILE_BYTES_MAX).map_err(failed)
}

/// DNS servers use standard base64, and CAs the URL-safe alphabet.
fn read_secret(path: PathBuf) -> Result<Vec<u8>, SettingsError> {
    let text = text::clean_pasted(&read_file(&path)?);
    let secret = URL_SAFE_NO_PAD.decode(text.trim_end_matches('=').replace('+', "-").replace('/', "_"));
    secret.ok().filter(|secret| !secret.is_empty()).ok_or(SettingsError::Secret(path))
}

/// The configuration file, for line numbers and relative paths.
struct Source<'a> {
    path: &'a Path,
    content: String,
}

impl Source<'_> {
    fn line_at(&self, offset: usize) -> usize {
        self.content.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1
    }

    fn invalid<T>(&self, value: &Spanned<T>, key: &'static str, expected: &'static str) -> SettingsError {
        SettingsError::Invalid { line: self.line_at(value.span().start), key, expected }
    }

    /// Parses a value, without the spaces that were pasted with it.
    fn parse<T>(
        &self,
        value: &Spanned<String>,
        key: &'static str,
        expected: &'static str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<T, SettingsError> {
        Some(value.get_ref().trim())
            .filter(|it| !it.is_empty())
            .and_then(parse)
            .ok_or_else(|| self.invalid(value, key, expected))
    }

    fn secret(&self, file: &Spanned<String>) -> Result<Vec<u8>, SettingsError> {
        let path = self.parse(file, "secret_file", "a path", |it| Some(text::resolve_path(self.path, it.into())))?;
        read_secret(path).map_err(|error| SettingsError::SecretFile(self.line_at(file.span().start), Box::new(error)))
    }
}

fn parse_address(address: &str) -> Option<String> {
    let (host, port) = address.rsplit_once(':')?;
    let is_host = !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/');
    (is_host && port.parse::<u16>().is_ok_and(|port| port != 0)).then(|| address.to_owned())
}

fn parse_zone(zone: &str) -> Option<String> {
    parse_host(zone.trim_end_matches('.')).filter(|zone| is_exact_host(zone))
}

impl AccountTable {
    fn resolve(&self, source: &Source<'_>) -> Result<ExternalAccount, SettingsError> {
        let key_id = source.parse(&self.key_id, "key_id", "the key ID from the CA", |id| Some(id.to_owned()))?;
        Ok(ExternalAccount { key_id, hmac_key: source.secret(&self.secret_file)? })
    }
}

impl ServerTable {
    fn resolve(&self, source: &Source<'_>) -> Result<Server, SettingsError> {
        let address = source.parse(&self.server, "server", "HOST:PORT, such as ns1.example.org:53", parse_address)?;
        let parse_name = |name: &str| domain_name(name).is_ok().then(|| name.to_owned());
        let key_name = source.parse(&self.key_name, "key_name", "a DNS name", parse_name)?;
        Ok(Server { address, key_name, algorithm: self.algorithm, secret: source.secret(&self.secret_file)? })
    }
}

impl DnsTable {
    fn resolve(&self, source: &Source<'_>) -> Result<Provider, SettingsError> {
        let expected = "one or more names such as example.org";
        let zones = self.zones.get_ref().iter().map(|zone| source.parse(zone, "zones", expected, parse_zone));
        let zones = zones.collect::<Result<Vec<_>, _>>()?;
        if zones.is_empty() {
            return Err(source.invalid(&self.zones, "zones", expected));
        }
        let parse_delay = |delay: &str| parse_duration(delay).ok().filter(|delay| *delay <= PROPAGATION_DELAY_MAX);
        let propagation_delay = match &self.propagation_delay {
            Some(delay) => source.parse(delay, "propagation_delay", "a duration of at most 5m", parse_delay)?,
            None => DEFAULT_PROPAGATION_DELAY,
        };
        let method = match (&self.rfc2136, &self.hook) {
            (Some(server), None) => Method::Rfc2136(server.resolve(source)?),
            (None, Some(hook)) => match hook.get_ref().as_slice() {
                [program, arguments @ ..] if program.starts_with('/') => {
                    Method::Hook { program: program.clone(), arguments: arguments.to_vec() }
                }
                _ => return Err(source.invalid(hook, "hook", "an absolute path, followed by any arguments")),
            },
            _ => return Err(source.invalid(&self.zones, "[[dns]]", "either rfc2136 or hook")),
        };
        Ok(Provider { zones, propagation_delay, method })
    }
}

impl Settings {
    pub(super) fn load(path: &Path) -> Result<Self, SettingsError> {
        let source = Source { path, content: read_file(path)? };
        let document = toml::from_str::<Document>(&source.content).map_err(|error| {
            let line = source.line_at(error.span().map_or(0, |span| span.start));
            SettingsError::Syntax { line, message: error.message().to_owned() }
        })?;
        let external_account = document.external_account.map(|table| table.resolve(&source)).transpose()?;
        let providers = document.dns.iter().map(|table| table.resolve(&source)).collect::<Result<_, _>>()?;
        Ok(Settings { external_account, providers })
    }

    /// The first hook that is not an executable file. Loading accepts it, so that the other providers keep working.
    pub(super) fn unusable_hook(&self) -> Option<&str> {
        let is_executable = |path: &str| fs::metadata(path).is_ok_and(|it| it.is_file() && it.mode() & 0o111 != 0);
        self.providers.iter().find_map(|provider| match &provider.method {
            Method::Hook { program, .. } if !is_executable(program) => Some(program.as_str()),
            _ => None,
        })
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "writes fixture files")]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    const VALID: &str = "external_account = { key_id = 'id', secret_file = 'key' }
        [[dns]]
        zones = ['A.test.', 'b.a.test']
        propagation_delay = '1m'
        rfc2136 = { server = 'ns.test:53', key_name = 'acme', secret_file = 'key' }
        [[dns]]
        zones = ['c.test']
        hook = ['/hook']";

    fn load(text: &str, mode: u32) -> Result<Settings, SettingsError> {
        let directory = tempfile::tempdir().unwrap();
        for (name, text) in
            [("acme.toml", text), ("key", "+/8=\n"), ("saved", "\u{feff}\"+/8=\"\r\n"), ("wide", "+\0/\0")]
        {
            fs::write(directory.path().join(name), text).unwrap();
            fs::set_permissions(directory.path().join(name), fs::Permissions::from_mode(mode)).unwrap();
        }
        Settings::load(&directory.path().join("acme.toml"))
    }

    #[test]
    fn zones_match_whole_labels() {
        let settings = load(VALID, 0o600).unwrap();
        let zones = ["a.test", "*.b.a.test", "xa.test"].map(|domain| settings.providers[0].zone_of(domain));
        assert_eq!(zones, [Some("a.test"), Some("b.a.test"), None]);
        assert_eq!(settings.external_account.unwrap().hmac_key, [0xfb, 0xff]);
    }

    #[test]
    fn hook_must_be_an_executable_file() {
        for (hook, is_unusable) in [("/nonexistent/hook", true), ("/", true), ("/bin/sh", false)] {
            let settings = load(&VALID.replace("/hook", hook), 0o600).unwrap();
            assert_eq!(settings.unusable_hook(), is_unusable.then_some(hook));
        }
    }

    #[test]
    fn files_from_windows_editors_give_the_same_settings() {
        let saved =
            format!("\u{feff}{VALID}").replace('\n', "\r\n").replace("'key'", "'saved'").replace("'id'", "'id '");
        assert!(load(&saved, 0o600).unwrap() == load(VALID, 0o600).unwrap());
    }

    #[test]
    fn mistakes_are_named_without_secrets() {
        assert!(matches!(load(VALID, 0o666), Err(SettingsError::Unsafe(_))));
        for (from, to, expected) in [
            ("'1m'", "'6m'", "line 4: invalid propagation_delay"),
            ("'c.test'", "'c.test',\n'*.c.test'", "line 8: invalid zones"),
            ("'c.test'", "", "line 7: invalid zones"),
            ("'acme'", "''", "line 5: invalid key_name"),
            ("'id'", "' '", "line 1: invalid key_id"),
            ("ns.test", "tcp://ns.test", "line 5: invalid server"),
            ("'key'", "'wide'", "save the file as UTF-8"),
            (":53", "", "HOST:PORT"),
            ("/hook", "hook", "line 8: invalid hook: expected an absolute"),
            ("hook = ['/hook']", "", "line 7: invalid [[dns]]: expected either"),
            ("'key'", "'missing'", "line 1: failed to read"),
            ("'key'", "'acme.toml'", "base64"),
            ("key_name", "secret = 'hunter2', key_name", "line 5"),
        ] {
            let message = fabric::human::with_causes(&load(&VALID.replace(from, to), 0o600).err().unwrap());
            assert!(message.contains(expected) && !message.contains("hunter2"), "{message}");
        }
    }
}
