//! Parses the top-level key `x-protect`.

use serde::Serialize;

use super::volume_options::{COPIES_MAX, Keys, parse_interval, parse_switch};
use super::{is_default, names};
use crate::error::{Diagnostic, Level};
use crate::load::Project;
use crate::yaml::{Node, Value};

const KEY: &str = "x-protect";
const FIELDS: [&str; 9] = [
    "copies",
    "replication",
    "backup",
    "standby_site",
    "standby_every",
    "wait_for_peer",
    "drill_every",
    "drill_command",
    "drill_service",
];
const OFF: &str = "none";

/// The project's protection rules. Each is `None` if the compose file does not set it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Protection {
    #[serde(skip_serializing_if = "is_default")]
    pub copies: Option<u32>,
    /// `async`, `sync` or `strict`.
    #[serde(skip_serializing_if = "is_default")]
    pub replication: Option<String>,
    /// A named target, or `none`.
    #[serde(skip_serializing_if = "is_default")]
    pub backup: Option<String>,
    /// A linked site, or `none`.
    #[serde(skip_serializing_if = "is_default")]
    pub standby_site: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub standby_every_ms: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub wait_for_peer: Option<bool>,
    /// 0 for no drills.
    #[serde(skip_serializing_if = "is_default")]
    pub drill_every_ms: Option<u64>,
    /// Empty for no command.
    #[serde(skip_serializing_if = "is_default")]
    pub drill_command: Option<Vec<String>>,
    /// The service's name in the cluster; empty for the default.
    #[serde(skip_serializing_if = "is_default")]
    pub drill_service: Option<String>,
}

/// A string runs in a shell, and a list is the arguments.
fn parse_command(node: &Node) -> Option<Vec<String>> {
    match (&node.value, node.text()) {
        (Value::List(words), _) => words.iter().map(|word| word.text().map(str::to_owned)).collect(),
        (_, Some(OFF)) => Some(Vec::new()),
        (_, script) => Some(["/bin/sh", "-c", script?].map(str::to_owned).into()),
    }
}

/// Other `x-` keys are ignored silently, but a user relies on this one.
fn refuse_misplaced_rules(root: &Node, diagnostics: &mut Vec<Diagnostic>) {
    let mut check = |parent: &Node, prefix: &str| {
        for (key, value) in parent.map().into_iter().flatten() {
            let is_meant = [KEY, "x-protection"].contains(&key.to_ascii_lowercase().as_str());
            if is_meant && !(prefix.is_empty() && key.as_str() == KEY) {
                let message = "misplaced; declare the protection of the whole project with the top-level key x-protect";
                diagnostics.push(Diagnostic::at(Level::Refused, &value.location, format!("{prefix}{key}"), message));
            }
        }
    };
    check(root, "");
    for section in ["services", "volumes"] {
        for (name, entry) in root.get(section).and_then(Node::map).into_iter().flatten() {
            check(entry, &format!("{section}.{name}."));
        }
    }
}

impl Protection {
    pub(super) fn parse(project: &Project, diagnostics: &mut Vec<Diagnostic>) -> Self {
        refuse_misplaced_rules(&project.root, diagnostics);
        let Some(node) = project.root.get(KEY).filter(|node| node.value != Value::Null) else { return Self::default() };
        let mut keys = Keys { node, path: KEY, diagnostics };
        let Some(map) = node.map() else {
            keys.refuse(node, KEY.to_owned(), "a mapping such as {copies: 1, backup: nightly}");
            return Self::default();
        };
        for (key, value) in map.iter().filter(|(key, _)| !FIELDS.contains(&key.as_str())) {
            keys.refuse(value, format!("{KEY}.{key}"), &format!("one of {}", FIELDS.join(", ")));
        }
        let copies = |text: &str| match text {
            OFF => Some(0),
            _ => text.parse::<u32>().ok().filter(|copies| u64::from(*copies) <= COPIES_MAX),
        };
        let mode = |text: &str| ["async", "sync", "strict"].contains(&text).then(|| text.to_owned());
        let name = |text: &str| (!text.is_empty() && names::sanitize(text) == text).then(|| text.to_owned());
        let sync_interval = |text: &str| parse_interval(text).filter(|ms| (1_000..=86_400_000).contains(ms));
        let drill_interval = |text: &str| match text {
            OFF => Some(0),
            _ => parse_interval(text).filter(|ms| (60_000..=31_622_400_000).contains(ms)),
        };
        let service = |text: &str| match project.services().any(|(key, _)| key == text) {
            true => Some(names::service_name(project, text)),
            false => (text == OFF).then(String::new),
        };
        let drill_command = node.get("drill_command").and_then(|command| {
            let parsed = parse_command(command);
            if parsed.is_none() {
                keys.refuse(command, format!("{KEY}.drill_command"), "a shell command, a list of arguments, or `none`");
            }
            parsed
        });
        Protection {
            copies: keys.read("copies", "a number of copies from 0 to 4", copies),
            replication: keys.read("replication", "`async`, `sync` or `strict`", mode),
            backup: keys.read("backup", "the name of a backup target, or `none`", name),
            standby_site: keys.read("standby_site", "the name of a linked site, or `none`", name),
            standby_every_ms: keys.read("standby_every", "a duration from 1s to 1d", sync_interval),
            wait_for_peer: keys.read("wait_for_peer", "true or false", parse_switch),
            drill_every_ms: keys.read("drill_every", "a duration from 1m to 366d, or `none`", drill_interval),
            drill_command,
            drill_service: keys.read("drill_service", "a service of this project", service),
        }
    }
}
