//! Removes secrets from diagnostic data before it is shared. Does no I/O.
//!
//! When in doubt, a value is redacted: for example, support staff do not need the value of any environment variable.

use std::collections::BTreeSet;

use fabric::model::hide_route_secrets;
use serde_json::Value;

pub(crate) const REDACTED: &str = "...";
/// A name with one of these suffixes denotes a secret.
const SECRET_SUFFIXES: [&str; 8] =
    ["token", "secret", "password", "passwd", "authorization", "credential", "apikey", "private_key"];
/// Authentication schemes, which are followed by a secret in HTTP (RFC 9110, section 11.4).
const SCHEMES: [&str; 2] = ["bearer", "basic"];
/// Fields that hold a command and its arguments.
const COMMAND_FIELDS: [&str; 5] = ["command", "argv", "args", "entrypoint", "test"];
/// Minimum length of a smartnode token. Tokens start with `sn<kind>-`, and the length distinguishes them from ordinary
/// names with such a prefix.
const TOKEN_BYTES_MIN: usize = 40;
/// Shorter fragments of a secret are ignored, since they may be ordinary words.
const FRAGMENT_BYTES_MIN: usize = 8;

/// Known secrets, split into fragments at spaces and punctuation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Secrets(BTreeSet<String>);

fn is_fragment_char(c: char) -> bool {
    c.is_alphanumeric() || "-_+".contains(c)
}

/// Whether a character is part of a word. Includes enough punctuation to treat a path, a JWT or base64 data as one
/// word.
fn is_word_char(c: char) -> bool {
    is_fragment_char(c) || "/.~%".contains(c)
}

fn fragments(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !is_fragment_char(c))
}

fn is_secret_name(word: &str) -> bool {
    let word = word.to_ascii_lowercase();
    SECRET_SUFFIXES.iter().any(|name| word.ends_with(name))
}

fn is_token(word: &str) -> bool {
    let kind = word.strip_prefix("sn").and_then(|rest| rest.split_once('-'));
    kind.is_some_and(|(kind, _)| kind.len() <= 4) && word.len() >= TOKEN_BYTES_MIN
}

impl Secrets {
    pub(crate) fn add(&mut self, secret: &str) {
        let long = fragments(secret).filter(|fragment| fragment.len() >= FRAGMENT_BYTES_MIN);
        self.0.extend(long.map(str::to_owned));
    }

    /// Adds the values of all environment variables in an API response.
    pub(crate) fn add_environments(&mut self, response: &Value) {
        match response {
            Value::Object(fields) => {
                for (name, value) in fields {
                    match value {
                        Value::Object(variables) if is_environment(name) => {
                            variables.values().filter_map(Value::as_str).for_each(|value| self.add(value));
                        }
                        value => self.add_environments(value),
                    }
                }
            }
            Value::Array(items) => items.iter().for_each(|item| self.add_environments(item)),
            _ => {}
        }
    }

    /// Redacts known secrets, smartnode tokens, and values that follow a key such as `password=`.
    pub(crate) fn redact(&self, text: &str) -> String {
        let (mut out, mut rest, mut expects_secret) = (String::with_capacity(text.len()), text, false);
        while !rest.is_empty() {
            let (word, after) = rest.split_at(rest.find(|c: char| !is_word_char(c)).unwrap_or(rest.len()));
            let (gap, next) = after.split_at(after.find(is_word_char).unwrap_or(after.len()));
            let is_known = || is_token(word) || fragments(word).any(|fragment| self.0.contains(fragment));
            out.push_str(if !word.is_empty() && (expects_secret || is_known()) { REDACTED } else { word });
            out.push_str(gap);
            let is_scheme = SCHEMES.iter().any(|scheme| word.eq_ignore_ascii_case(scheme));
            let is_joined = gap.contains(['=', ':']) || (gap == " " && (is_scheme || word.starts_with("--")));
            expects_secret = is_joined && !gap.contains('\n') && (is_scheme || is_secret_name(word));
            rest = next;
        }
        out
    }

    /// Redacts environment variables, files, command arguments and secrets within strings in an API response.
    pub(crate) fn redact_json(&self, response: &mut Value) {
        match response {
            Value::Object(fields) => {
                for (name, value) in fields {
                    match value {
                        // Files mounted into machines contain keys and passwords as often as variables do.
                        Value::Object(entries) if is_environment(name) || name == "files" => {
                            entries.values_mut().for_each(|value| *value = REDACTED.into());
                        }
                        Value::Array(args) if COMMAND_FIELDS.contains(&name.as_str()) => {
                            args.iter_mut().skip(1).for_each(|arg| *arg = REDACTED.into());
                        }
                        value if is_environment(name) || is_secret_name(name) => *value = REDACTED.into(),
                        value => self.redact_json(value),
                    }
                }
            }
            Value::Array(items) => items.iter_mut().for_each(|item| self.redact_json(item)),
            Value::String(text) => *text = self.redact(&hide_route_secrets(text).unwrap_or_else(|| text.clone())),
            _ => {}
        }
    }
}

fn is_environment(name: &str) -> bool {
    ["env", "environment"].contains(&name)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_secrets_are_redacted_from_logs() {
        let token = fabric::JoinToken { id: Default::default(), secret: [2; 16], ca: Default::default() }.to_string();
        let mut secrets = Secrets::default();
        secrets.add("postgres://app:hunter2hunter2@db/main\n");
        for (line, hidden) in [
            (format!("join n1:7420 --token {token} --zone a"), "join n1:7420 --token ... --zone a"),
            (format!("bad token {token:?}\nnext"), "bad token \"...\"\nnext"),
            ("connects to app:hunter2hunter2@db".into(), "connects to app:...@db"),
            ("password=a b, Authorization: Basic c".into(), "password=... b, Authorization: ... ..."),
            ("authorization: Bearer abc.def".into(), "authorization: ... ..."),
            ("sent with Bearer abc.def".into(), "sent with Bearer ..."),
            ("the token is valid; password:\nnext".into(), "the token is valid; password:\nnext"),
            (
                "node=9f86d081884c7d659a2feaa0c55ad015a3bf4f1b up, sn-aabbcc000001".into(),
                "node=9f86d081884c7d659a2feaa0c55ad015a3bf4f1b up, sn-aabbcc000001",
            ),
        ] {
            assert_eq!(secrets.redact(&line), hidden);
        }
    }

    #[test]
    fn variable_values_are_redacted_but_names_remain() {
        let mut response = json!({ "items": [{ "name": "web", "spec": { "env": { "KEY": "a-long-secret", "MODE": "x" },
            "command": ["/bin/app", "--key", "k"], "files": { "/run/secrets/key": "k" }, "health": { "test": ["CMD", "k"] },
            "labels": { "tier": "front" } }, "api_token": "t",
            "waiting": "cannot run with a-long-secret" }] });
        let mut secrets = Secrets::default();
        secrets.add_environments(&response);
        secrets.redact_json(&mut response);
        assert_eq!(
            response,
            json!({ "items": [{ "name": "web", "spec": { "env": { "KEY": "...", "MODE": "..." },
                "command": ["/bin/app", "...", "..."], "files": { "/run/secrets/key": "..." },
                "health": { "test": ["CMD", "..."] }, "labels": { "tier": "front" } }, "api_token": "...",
                "waiting": "cannot run with ..." }] })
        );
    }

    proptest! {
        #[test]
        fn known_secret_is_redacted_in_any_text(before in "\\PC{0,40}", secret in "[a-z0-9]{12,20}", after in "\\PC{0,40}") {
            let mut secrets = Secrets::default();
            secrets.add(&secret);
            let hidden = secrets.redact(&format!("{before} {secret}\n{after}"));
            prop_assert!(!hidden.contains(&format!(" {secret}\n")), "{hidden}");
        }
    }
}
