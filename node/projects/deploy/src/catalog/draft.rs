//! Turns a built-in entry into the source of a new project. Does no I/O.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use fabric::Entropy;
use serde_json::json;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{CatalogEntry, CatalogVariable, DeployCatalogEntry, ProjectFile, ProjectSource};
use smartnode_catalog::{Entry, EntryFile, SECRETS_DIR};

const COMPOSE_FILE: &str = "compose.yaml";
const VALUE_BYTES_MAX: usize = 1_024;
const DOMAIN_BYTES_MAX: usize = 253;

/// How a domain changes an entry. `{domain}` stands for the host name.
struct DomainEdit {
    entry: &'static str,
    /// The compose file's lines that contain one of these are removed.
    removed: &'static [&'static str],
    replaced: &'static [(&'static str, &'static str)],
    notes: &'static str,
}

/// The text is edited, and not the resolved project, so that the user gets a file with its comments and variables.
const DOMAIN_EDITS: [DomainEdit; 2] = [
    DomainEdit {
        entry: "gitea",
        removed: &["- 127.0.0.1:${GITEA_PORT:-3000}:3000", "# Port 3000 has no TLS"],
        replaced: &[
            ("http://${GITEA_HOST:-localhost}:${GITEA_PORT:-3000}/", "https://{domain}/"),
            ("${GITEA_HOST:-localhost}", "{domain}"),
            ("# x-domains: [git.example.org=", "x-domains: [{domain}="),
        ],
        notes: "Sign in as \"gitea-admin\" at {domain}.",
    },
    DomainEdit {
        entry: "static-site",
        removed: &["ports:", "- ${SITE_PORT:-8080}:80", "# For HTTPS"],
        replaced: &[("# x-domains: [www.example.org=", "x-domains: [{domain}=")],
        notes: "The site is served at {domain}. To replace it, deploy a directory site/ with the compose file.",
    },
];

impl DomainEdit {
    fn of(entry: &str) -> Option<&'static Self> {
        DOMAIN_EDITS.iter().find(|edit| edit.entry == entry)
    }

    fn apply(&self, text: &str, domain: &str) -> String {
        let lines = text.split_inclusive('\n').filter(|line| !self.removed.iter().any(|part| line.contains(part)));
        let replace = |text: String, (old, new): &(&str, &str)| text.replace(old, &new.replace("{domain}", domain));
        self.replaced.iter().fold(lines.collect(), replace)
    }
}

/// The domain becomes part of the compose file, so it must not contain YAML syntax, variables or route options.
fn check_domain(domain: &str) -> Result<()> {
    let is_label = |label: &str| {
        label.starts_with(char::is_alphanumeric) && label.chars().all(|it| it.is_alphanumeric() || it == '-')
    };
    if domain.len() <= DOMAIN_BYTES_MAX && domain.split('.').all(is_label) {
        return Ok(());
    }
    Err(Failure::invalid("domain", domain, "a host name such as shop.example.org"))
}

/// The variables of a built-in compose file, with their defaults. Each has the form `${NAME:-DEFAULT}`.
fn variables_of(text: &str) -> BTreeMap<&str, &str> {
    let references = text.split("$$").flat_map(|part| part.split("${").skip(1));
    references.filter_map(|rest| rest.split_once('}')?.0.split_once(":-")).collect()
}

fn compose_text(files: &[EntryFile]) -> String {
    let file = files.iter().find(|file| file.path == COMPOSE_FILE).expect("an entry has a compose file");
    String::from_utf8_lossy(&file.bytes).into_owned()
}

fn passwords_of(files: &[EntryFile]) -> BTreeMap<String, String> {
    let password = |file: &EntryFile| {
        let name = file.path.strip_prefix(SECRETS_DIR)?.strip_prefix('/')?;
        Some((name.to_owned(), String::from_utf8_lossy(&file.bytes).into_owned()))
    };
    files.iter().filter(|file| file.is_private).filter_map(password).collect()
}

fn describe(entry: Entry, entropy: &dyn Entropy) -> CatalogEntry {
    let files = entry.instantiate(entropy);
    let (text, edit) = (compose_text(&files), DomainEdit::of(&entry.name));
    let routed = edit.map_or_else(|| text.clone(), |edit| edit.apply(&text, "example.org"));
    let remaining = variables_of(&routed);
    let variable = |(name, default): (&str, &str)| CatalogVariable {
        name: name.to_owned(),
        default: default.to_owned(),
        replaced_by_domain: !remaining.contains_key(name),
    };
    CatalogEntry {
        name: entry.name,
        description: entry.description,
        images: entry.images,
        variables: variables_of(&text).into_iter().map(variable).collect(),
        passwords: passwords_of(&files).into_keys().collect(),
        accepts_domain: edit.is_some(),
    }
}

/// The built-in entries, sorted by name.
pub(super) fn list(entropy: &dyn Entropy) -> Vec<CatalogEntry> {
    smartnode_catalog::builtin().into_iter().map(|entry| describe(entry, entropy)).collect()
}

fn find_entry(name: &str) -> Result<Entry> {
    let entries = smartnode_catalog::builtin();
    let names: Vec<&str> = entries.iter().map(|entry| entry.name.as_str()).collect();
    let found = entries.iter().find(|entry| entry.name == name).cloned();
    found.ok_or_else(|| Failure::invalid("entry", name, format!("one of {}", names.join(", "))))
}

fn check_variables(text: &str, variables: &BTreeMap<String, String>) -> Result<()> {
    let known = variables_of(text);
    for (name, value) in variables {
        if !known.contains_key(name.as_str()) {
            let names = Vec::from_iter(known.keys().copied()).join(", ");
            let rule = if names.is_empty() { "no variables".to_owned() } else { format!("one of {names}") };
            return Err(Failure::invalid("variables", name, rule));
        }
        if value.len() > VALUE_BYTES_MAX {
            return Err(Failure::invalid("variables", name, format!("a value of up to {VALUE_BYTES_MAX} bytes")));
        }
    }
    Ok(())
}

/// A project that has not been deployed yet.
pub(super) struct Draft {
    pub source: ProjectSource,
    pub passwords: BTreeMap<String, String>,
    pub notes: String,
}

impl Draft {
    pub(super) fn new(project: &str, request: DeployCatalogEntry, entropy: &dyn Entropy) -> Result<Self> {
        let entry = find_entry(&request.entry)?;
        let files = entry.instantiate(entropy);
        let (mut text, mut notes) = (compose_text(&files), entry.notes);
        if let Some(domain) = &request.domain {
            let rule = format!("no domain, since {} has no web service", entry.name);
            let edit = DomainEdit::of(&entry.name).ok_or_else(|| Failure::invalid("domain", domain, rule))?;
            check_domain(domain)?;
            (text, notes) = (edit.apply(&text, domain), edit.notes.replace("{domain}", domain));
        }
        check_variables(&text, &request.variables)?;
        let encode = |file: &EntryFile| {
            let content = STANDARD.encode(&file.bytes);
            (file.path.clone(), ProjectFile { content, base64: true, executable: file.is_executable })
        };
        let source = ProjectSource {
            // With the name in the file, `up` finds the project from any directory.
            compose: format!("name: {}\n\n{text}", json!(project)).into(),
            files: files.iter().filter(|file| file.path != COMPOSE_FILE).map(encode).collect(),
            variables: request.variables,
            ..ProjectSource::default()
        };
        Ok(Draft { source, passwords: passwords_of(&files), notes })
    }
}

#[cfg(test)]
mod tests {
    use fabric::KernelEntropy;
    use smartnode_compose::bundle::{BundledFile, FileBundle};
    use smartnode_compose::plan::{Plan, plan};

    use super::*;

    fn draft(request: serde_json::Value) -> Result<Draft> {
        Draft::new("shop", serde_json::from_value(request).unwrap(), &KernelEntropy)
    }

    fn plan_of(source: &ProjectSource) -> Plan {
        let mut bundle = FileBundle::default();
        for (path, file) in &source.files {
            let bytes = STANDARD.decode(&file.content).unwrap();
            bundle.files.insert(format!("/shop/{path}"), BundledFile { bytes, is_executable: false });
        }
        let text = source.compose.as_str().unwrap();
        let project = bundle.load(text, ("shop", "/shop"), &source.variables).unwrap();
        assert_eq!(project.variables_to_reproduce(text).as_ref(), Some(&source.variables), "the text is stored");
        plan(&bundle, &project).unwrap()
    }

    #[test]
    fn the_returned_passwords_are_the_planned_secrets() {
        for entry in list(&KernelEntropy) {
            let Draft { source, passwords, .. } = draft(json!({ "entry": entry.name })).unwrap();
            let planned = plan_of(&source);
            assert_eq!(planned.errors().count(), 0, "{}", entry.name);
            let mut secrets: Vec<&[u8]> = planned.secrets.iter().map(|secret| &secret.content[..]).collect();
            let mut returned: Vec<&[u8]> = passwords.values().map(String::as_bytes).collect();
            secrets.sort();
            returned.sort();
            assert_eq!(secrets, returned, "{}", entry.name);
            assert_eq!(Vec::from_iter(passwords.into_keys()), entry.passwords);
        }
    }

    #[test]
    fn a_domain_replaces_the_http_port() {
        for (entry, route, ports) in [("gitea", "shop.test=3000", 1), ("static-site", "shop.test=80", 0)] {
            let routed = draft(json!({ "entry": entry, "domain": "shop.test" })).unwrap();
            let planned = plan_of(&routed.source);
            let machine = &planned.services[0].machine;
            assert_eq!((&machine.domains[..], machine.publish.len()), (&[route.to_owned()][..], ports));
            assert!(routed.notes.contains("shop.test"));
        }
    }

    #[test]
    fn gitea_takes_passwords_over_plain_http_only_from_loopback() {
        let planned = plan_of(&draft(json!({ "entry": "gitea" })).unwrap().source);
        let http = planned.services[0].machine.publish.iter().find(|port| port.machine_port == 3000).unwrap();
        assert_eq!(http.ip.as_deref(), Some("127.0.0.1"));
    }

    #[test]
    fn each_edit_matches_its_entry() {
        for edit in &DOMAIN_EDITS {
            let text = compose_text(&find_entry(edit.entry).unwrap().instantiate(&KernelEntropy));
            for part in edit.removed.iter().chain(edit.replaced.iter().map(|(old, _)| old)) {
                assert!(text.contains(part), "{} lacks {part:?}", edit.entry);
            }
        }
    }

    #[test]
    fn variables_are_listed_with_their_defaults() {
        let describe = |it: &CatalogVariable| format!("{}={} {}", it.name, it.default, it.replaced_by_domain);
        let variables: Vec<String> = list(&KernelEntropy).iter().flat_map(|it| &it.variables).map(describe).collect();
        let gitea = ["GITEA_HOST=localhost true", "GITEA_PORT=3000 true", "GITEA_SSH_PORT=2222 false"];
        assert_eq!(variables, [&gitea[..], &["SITE_PORT=8080 true"]].concat());
        let moved = draft(json!({ "entry": "static-site", "variables": { "SITE_PORT": "8123" } })).unwrap();
        assert!(format!("{:?}", plan_of(&moved.source).services[0].machine.publish).contains("8123"));
    }

    #[test]
    fn invalid_requests_name_the_field() {
        let site = |domain: &str| json!({ "entry": "static-site", "domain": domain });
        let domains = ["", "a.test=80]\n    privileged: true #", "a.test sticky", "${HOME}", "-a", &"a.".repeat(200)];
        let mut cases: Vec<_> = domains.into_iter().map(|domain| (site(domain), "domain")).collect();
        cases.extend([
            (json!({ "entry": "acme/wiki" }), "entry"),
            (json!({ "entry": "postgres", "domain": "db.test" }), "domain"),
            (json!({ "entry": "postgres", "variables": { "A": "1" } }), "variables"),
            (json!({ "entry": "gitea", "domain": "a.test", "variables": { "GITEA_PORT": "1" } }), "variables"),
            (json!({ "entry": "gitea", "variables": { "GITEA_HOST": "a".repeat(VALUE_BYTES_MAX + 1) } }), "variables"),
        ]);
        for (request, field) in cases {
            let failure = draft(request.clone()).err().expect("a failure");
            assert_eq!(failure.refusal.field.as_deref(), Some(field), "{request}");
        }
    }
}
