//! Response redaction. Tenants must not see nodes or the resources of parent tenants. Auditors must not see user data
//! such as environment values, files and process output. Handlers build the full response for every caller.
//!
//! - A field that identifies nodes is a `NodeName` or a `NodeList`, which hides itself when serialized for a tenant.
//! - A reason hides the parameters that its template declares private; see [`Reason::render_for_tenant`]. A
//!   failure keeps its reasons until here. In other messages, the templates recover them from the text.
//! - Every message loses the names, ids and addresses of known nodes, whatever its wording and its field. This covers
//!   older nodes, stored text and messages outside the catalogue.
//!
//! A tenant's own text is exempt only where its position is certain. A marker is not enough: a constraint can
//! contain one, and node names can follow it.

mod legacy_text;

use std::collections::BTreeSet;

pub use fabric::HIDDEN;
use fabric::model::{AccessRole, Name, hide_route_secrets};
use fabric::{OUTPUT_MARKER, Reason, Refusal, push_hidden_node};
use serde_json::{Map, Value};

use self::legacy_text::is_word_char;
use super::backend::{Caller, HiddenNames, Rights};
use super::failure::Failure;
use super::types::{Event, Problem};

/// Replaces an error about a parent tenant, which would reveal other tenants' usage.
const PARENT_QUOTA_MESSAGE: &str = "a parent tenant's quota or limit would be exceeded";
/// The actor of events that the cluster itself causes.
const SYSTEM_ACTOR: &str = "fabric";
/// Replaces any actor outside the tenant.
const OPERATOR: &str = "an operator";

/// Released text: must not change. Marks the start of quoted process output in an operation's notes and errors.
pub const LAST_LINES_MARKER: &str = "The last lines of ";
/// Precedes the output of a health check.
const HEALTH_CHECK_MARKER: &str = "health check failed ";

/// Fields that always hold a message, even a single word.
const TEXT_FIELDS: [&str; 14] = [
    "at", "detail", "failure", "hint", "message", "notes", "phase", "problem", "reason", "title", "trouble", "value",
    "waiting", "what",
];

/// Fields whose keys and values come from users, and are returned as they are.
const USER_MAPS: [&str; 11] = [
    "compose",
    "copied",
    "env",
    "files",
    "kv_links",
    "labels",
    "metadata",
    "mounts",
    "secrets",
    "sysctls",
    "variables",
];

/// Fields with strings that must stay exact, most of them from users or their programs. For tenants, any other string
/// with a space is a message.
#[rustfmt::skip]
const VERBATIM_FIELDS: &[&str] = &[
    "after", "before", "changes", "cloud_init", "cmd", "command", "constraints", "devices", "domains", "entrypoint",
    "firewall", "group", "health_check", "host_path", "hosts", "key", "last_lines", "login", "made_by", "name",
    "next_cursor", "nfs", "options", "path", "pem", "preferences", "project", "rules", "schedule", "schedules",
    "ssh_keys", "subject", "test", "text", "tmpfs", "to", "unset_env", "used_by", "user", "user_id", "volumes", "why",
    "workdir", "folders", "host_key", "known_hosts", "ca_pem", "branch", "pattern",
];

/// Kinds of tenant resources, as they appear in messages.
const RESOURCE_KINDS: [&str; 12] = [
    "app", "image", "machine", "member", "network", "project", "secret", "service", "sink", "snapshot", "tenant",
    "volume",
];
/// Besides resource kinds, the request fields whose value a problem may repeat.
const USER_FIELDS: [&str; 7] = ["command", "entrypoint", "env", "hostname", "key", "labels", "name"];
/// The operations whose notes and errors can end with log lines.
const DEPLOYMENT_KINDS: [&str; 4] = ["deploy", "monitor", "rollback", "up"];

/// The origin of the messages of a JSON object, and the tenant's own text that they quote.
#[derive(Clone, Copy, Default)]
struct Sources<'a> {
    /// Set if the object is the problem document of this refusal.
    refusal: Option<&'a Refusal>,
    /// The value that a problem repeats, with its quotation marks.
    value: Option<&'a str>,
    has_log_lines: bool,
}

/// The reason of a message. It has a code only if `text` is the unchanged message or hint of `refusal`.
fn reason_of(key: &str, text: &str, refusal: Option<&Refusal>) -> Reason {
    let typed = match (key, refusal) {
        ("detail", Some(refusal)) if refusal.message == text => Some(refusal.reason()),
        ("hint", Some(refusal)) if refusal.hint.as_deref() == Some(text) => refusal.hint_reason(),
        _ => None,
    };
    typed.unwrap_or_else(|| text.into())
}

/// The start of the indented log lines that end a deployment's message.
fn log_lines_start(text: &str) -> Option<usize> {
    let marker = text.find(LAST_LINES_MARKER)?;
    let start = marker + text[marker..].find('\n')?;
    text[start..].split('\n').skip(1).all(|line| line.starts_with("  ")).then_some(start)
}

/// The words of a quoted value and of process output. A marker can be forged, so known nodes are hidden among them too.
fn own_words<'a>(text: &'a str, quoted: Option<&'a str>) -> Vec<&'a str> {
    let output_start = [OUTPUT_MARKER, HEALTH_CHECK_MARKER].into_iter().filter_map(|mark| text.find(mark)).min();
    let parts = quoted.into_iter().chain(output_start.map(|at| &text[at..]));
    parts.flat_map(|part| part.split(|c: char| !c.is_alphanumeric() && c != '-')).collect()
}

/// Whether the word after `before` is the name of a tenant resource, as in `machine "web1"`, `service acme/web1` or
/// `smartnode machine logs web1`. Such a name is not redacted even if a node has the same name.
fn precedes_resource_name(before: &str) -> bool {
    let mut words = before.trim_end_matches([' ', '"']).rsplit(' ');
    let last = [words.next(), words.next(), words.next()].map(Option::unwrap_or_default);
    let is_qualified = last[0].strip_suffix('/').is_some_and(|tenant| tenant.parse::<Name>().is_ok());
    RESOURCE_KINDS.contains(&last[0].trim_end_matches('/'))
        || ((is_qualified || last[2] == "smartnode") && RESOURCE_KINDS.contains(&last[1]))
}

/// Extracts the tenant from an audit log subject: `member acme/anna`, `token acme/ID` or `service acme/web`. Returns
/// `None` for operators and the cluster itself.
fn tenant_of(credential: &str) -> Option<Name> {
    credential.split_once(' ').and_then(|(_, rest)| rest.split_once('/')?.0.parse().ok())
}

/// The redacted problem document that terminates a stream.
pub fn redacted_problem(redaction: Option<&Redaction>, failure: &Failure) -> Value {
    let mut problem = serde_json::to_value(Problem::from(failure)).unwrap_or_default();
    if let Some(redaction) = redaction {
        redaction.redact_problem(&mut problem, &failure.refusal);
    }
    problem
}

/// Describes the data to hide from one caller.
#[derive(Debug, Default)]
pub struct Redaction {
    nodes: BTreeSet<String>,
    ancestors: Vec<Name>,
    hides_user_data: bool,
}

impl Redaction {
    /// Returns `None` if the caller may read everything. `hidden_from` looks up the names that a tenant may not see.
    pub fn for_caller(caller: &Caller, hidden_from: impl FnOnce(&Name) -> HiddenNames) -> Option<Self> {
        match &caller.rights {
            Rights::Tenant(tenant) => {
                let HiddenNames { nodes, ancestors: above } = hidden_from(tenant);
                Some(Redaction { nodes: nodes.into_iter().collect(), ancestors: above, hides_user_data: false })
            }
            _ if caller.role == AccessRole::Auditor => Some(Redaction { hides_user_data: true, ..Self::default() }),
            _ => None,
        }
    }

    /// Redacts the messages and user data of a JSON response in place.
    pub fn redact_value(&self, value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| self.redact_value(item)),
            Value::Object(fields) => self.redact_object(fields, false, None),
            _ => {}
        }
    }

    /// Like [`Redaction::redact_value`], for the problem document of `refusal`.
    pub fn redact_problem(&self, problem: &mut Value, refusal: &Refusal) {
        match problem {
            Value::Object(fields) => self.redact_object(fields, false, Some(refusal)),
            other => self.redact_value(other),
        }
    }

    fn redact_object(&self, fields: &mut Map<String, Value>, is_in_deployment: bool, refusal: Option<&Refusal>) {
        let [kind, field, value] = ["kind", "field", "value"].map(|key| fields.get(key).and_then(Value::as_str));
        let is_deployment = fields.contains_key("phase") && kind.is_some_and(|kind| DEPLOYMENT_KINDS.contains(&kind));
        let is_own = field.is_some_and(|field| RESOURCE_KINDS.contains(&field) || USER_FIELDS.contains(&field));
        let quoted = value.filter(|_| is_own && !self.hides_user_data).map(|value| format!("{value:?}"));
        let sources = Sources { refusal, value: quoted.as_deref(), has_log_lines: is_in_deployment || is_deployment };
        for (key, value) in fields.iter_mut().filter(|(key, _)| quoted.is_none() || key.as_str() != "value") {
            self.redact_field(key, value, sources);
        }
        if fields.get("detail").is_some_and(|detail| detail == PARENT_QUOTA_MESSAGE) {
            fields.remove("value");
        }
    }

    fn redact_field(&self, key: &str, value: &mut Value, sources: Sources<'_>) {
        if self.hides_user_data
            && let Some(hidden) = value.as_str().and_then(hide_route_secrets)
        {
            *value = hidden.into();
        }
        match (key, value) {
            ("env" | "files" | "variables", Value::Object(contents)) if self.hides_user_data => {
                contents.values_mut().for_each(|content| *content = HIDDEN.into());
            }
            ("last_lines", Value::Array(lines)) if self.hides_user_data => lines.clear(),
            ("cloud_init" | "compose", value) if self.hides_user_data => *value = HIDDEN.into(),
            (key, _) if USER_MAPS.contains(&key) => {}
            (key, Value::Array(items)) => items.iter_mut().for_each(|item| self.redact_field(key, item, sources)),
            ("made_by", Value::String(name)) if !self.hides_user_data && self.is_foreign(name.as_str()) => {
                OPERATOR.clone_into(name);
            }
            (key, Value::String(text)) if self.is_message(key, text.as_str()) => {
                let log_start = log_lines_start(text).filter(|_| sources.has_log_lines && !self.hides_user_data);
                let log_lines = text.split_off(log_start.unwrap_or(text.len()));
                let reason = reason_of(key, text, sources.refusal);
                *text = self.redact_reason(&reason, sources.value) + &log_lines;
            }
            (_, Value::Object(fields)) => self.redact_object(fields, sources.has_log_lines, None),
            _ => {}
        }
    }

    fn is_message(&self, key: &str, text: &str) -> bool {
        TEXT_FIELDS.contains(&key) || (!self.hides_user_data && text.contains(' ') && !VERBATIM_FIELDS.contains(&key))
    }

    /// Whether a credential belongs to an operator or a parent tenant.
    fn is_foreign(&self, credential: &str) -> bool {
        tenant_of(credential).is_none_or(|tenant| self.ancestors.contains(&tenant))
    }

    /// Redacts an event, hiding an actor who is an operator or belongs to another tenant.
    pub fn redact_event(&self, mut event: Event, is_own: impl Fn(&Name) -> bool) -> Event {
        if let Some(actor) = event.actor.take() {
            // A request through a link has the actor `site NAME`, or `site NAME: USER`.
            let is_remote = actor.starts_with(crate::backend::SITE_SUBJECT_PREFIX);
            let (stand_in, user) = match actor.split_once(": ") {
                Some((site, user)) if is_remote => (site, user),
                _ => (if is_remote { actor.as_str() } else { OPERATOR }, actor.as_str()),
            };
            if actor == SYSTEM_ACTOR || tenant_of(user).is_some_and(|tenant| is_own(&tenant)) {
                event.actor = Some(actor);
            } else {
                event.message = event.message.replacen(&actor, stand_in, 1);
                event.actor = Some(stand_in.to_owned());
            }
        }
        let (message, is_for_tenant) = (&event.message, event.tenant.is_some() && !self.hides_user_data);
        // Messages start with their subject, and a crash ends with the last log line.
        let subject = format!("{} ", event.subject);
        let is_ambiguous = is_for_tenant && self.nodes.contains(&event.subject) && message.starts_with(&subject);
        let (subject, text) = message.split_at(if is_ambiguous { subject.len() } else { 0 });
        let output_start = text.rfind(OUTPUT_MARKER).filter(|_| is_for_tenant && event.kind == "machine-crashed");
        let (text, output) = text.split_at(output_start.unwrap_or(text.len()));
        event.message = format!("{subject}{}{output}", self.redact_text(text));
        event
    }

    /// Replaces node names in a message or, for auditors, removes quoted process output.
    pub fn redact_text(&self, text: &str) -> String {
        self.redact_reason(&Reason::from(text), None)
    }

    /// Like [`Redaction::redact_text`], but does not look for node names within `quoted`.
    fn redact_reason(&self, reason: &Reason, quoted: Option<&str>) -> String {
        let text = reason.to_string();
        if self.hides_user_data {
            let cut = [OUTPUT_MARKER, LAST_LINES_MARKER].into_iter().filter_map(|mark| text.find(mark)).min();
            return text[..cut.unwrap_or(text.len())].trim_end().to_owned();
        }
        let is_ancestor = |word: &str| self.ancestors.iter().any(|name| name.as_str() == word);
        let rendered = reason.render_for_tenant(&own_words(&text, quoted), &is_ancestor);
        match rendered.map(|text| legacy_text::strip_capacity(&text)) {
            Some(text) if !legacy_text::named_tenants(&text).any(is_ancestor) => match quoted {
                Some(own) => text.split(own).map(|part| self.hide_known_nodes(part)).collect::<Vec<_>>().join(own),
                None => self.hide_known_nodes(&text),
            },
            _ => PARENT_QUOTA_MESSAGE.to_owned(),
        }
    }

    /// Replaces the names, ids and addresses of the cluster's nodes, in any wording.
    fn hide_known_nodes(&self, text: &str) -> String {
        let mut out = String::with_capacity(text.len());
        for segment in text.split_inclusive(|c| !is_word_char(c)) {
            let word = segment.trim_end_matches(|c| !is_word_char(c) || matches!(c, '.' | ':'));
            if self.nodes.contains(word) && !precedes_resource_name(&out) {
                push_hidden_node(&mut out);
                out.push_str(&segment[word.len()..]);
            } else {
                out.push_str(segment);
            }
        }
        merge_hidden_nodes(out)
    }
}

/// Shortens a list of hidden nodes, which would otherwise read `a node, a node or a node`.
fn merge_hidden_nodes(mut text: String) -> String {
    while text.contains("a node, a node") {
        text = text.replace("a node, a node", "a node");
    }
    text.replace("a node or a node", "a node").replace("a node and a node", "several nodes")
}

#[cfg(test)]
mod tests {
    use fabric::{
        CallError, Code, NodeCapacity, NodeId, REASON_CODES_LEVEL, ReasonCode, reason, render_reason_for_tenant,
    };
    use serde_json::json;

    use super::*;
    use crate::types::{NodeList, NodeName, with_nodes_hidden};

    fn for_tenant() -> Redaction {
        let nodes = ["n1", "n2", "10.0.0.2:7420"].map(str::to_owned).into();
        Redaction { nodes, ancestors: vec!["corp".parse().unwrap()], ..Redaction::default() }
    }

    #[test]
    fn messages_stay_readable_without_node_names() {
        for (input, expected) in [
            ("machine web is on n1, which does not answer", "machine web is on a node, which does not answer"),
            ("bring n1, n2, n1 or n2 back online", "bring a node back online"),
            ("n1, n2 and n1 did not respond", "several nodes did not respond"),
            ("its node n2 is down", "its node is down"),
            ("node n2: 128 MiB are left", "node: 128 MiB are left"),
            ("no way to 10.0.0.2:7420.", "no way to a node."),
            ("n10 and n1-a are machines", "n10 and n1-a are machines"),
            ("there is no machine \"n1\"", "there is no machine \"n1\""),
            ("smartnode machine logs n1", "smartnode machine logs n1"),
            ("WARNING service acme/n1: app n2 is on n1", "WARNING service acme/n1: app n2 is on a node"),
            ("service/n1 and node/n1 use volume /mnt/n1", "service/n1 and node/a node use volume /mnt/a node"),
            ("the quota of tenant corp is exceeded: 12 of 10 machines", PARENT_QUOTA_MESSAGE),
            ("the quota of tenant corp-a is exceeded", "the quota of tenant corp-a is exceeded"),
            (
                "needs 9 GiB guaranteed, the freest node n1 has 7 GiB",
                "needs 9 GiB guaranteed, but no node has enough capacity",
            ),
            (
                "pinned to n1: it has 1 CPU and 2 GiB free of the 2 CPU",
                "pinned to a node: it has insufficient capacity",
            ),
            ("no node takes new machines: 3 alive, 3 of them cordoned", "no node is available for new machines"),
            ("", ""),
        ] {
            assert_eq!(for_tenant().redact_text(input), expected, "{input}");
        }
    }

    #[test]
    fn catalogue_reasons_hide_capacity_and_parent_tenants_in_both_wordings() {
        let private = "777";
        for reason in [
            reason!(NoCapacity, "9 GiB", "n1", private),
            reason!(NoGroupCapacity, "9 GiB", "2 machines", "n1", private),
            reason!(NoCapacityToGrow, "web", "1 GiB", "n1", private),
            reason!(PinnedNodeUnfit, "n1", reason!(ThatNodeFull, private, private, "1 CPU", "1 GiB")),
            reason!(DestinationFull, "n1", private, "1 GiB"),
            reason!(NoSchedulableNode, private),
            reason!(NoRuntime, private),
            reason!(DiskFullStopped, private),
            reason!(DiskFullNotStarted, private),
            reason!(LargestDiskUser, "n1", private, private),
            reason!(QuotaExceeded, "corp", private),
            reason!(TenantLimit, "corp", private, private, "sinks"),
            reason!(TenantShare, "corp", "sinks", private, private),
            reason!(TenantAccessLimit, "members", "corp", private, private),
            reason!(AcmeShare, "corp", private, private),
        ] {
            for text in [reason.text_at(REASON_CODES_LEVEL - 1), reason.to_string()] {
                let redacted = for_tenant().redact_text(&format!("cannot start: {text}"));
                assert!([private, "n1", "corp"].iter().all(|hidden| !redacted.contains(hidden)), "{redacted}");
            }
        }
    }

    #[test]
    fn typed_parameters_hide_nodes_and_addresses_that_the_ledger_lacks() {
        let cause = "connection to 198.51.100.7:40112 timed out after 5s".to_owned();
        let unreachable = CallError::Unreachable { node: NodeId([9; 32]), cause };
        for (text, expected) in [
            (unreachable.to_string(), "node is unreachable: connection to a node timed out after 5s"),
            (reason!(Moved, "n8", "n9", 40).to_string(), "moved from a node to a node with 40 ms of downtime"),
            (reason!(VolumeElsewhere, "n1", "n9").to_string(), "volume n1 is on a node"),
        ] {
            assert_eq!(for_tenant().redact_text(&text), expected);
        }
    }

    #[test]
    fn problem_is_redacted_by_the_types_of_its_reasons() {
        // No template would recognize this name in text, and the ledger lacks it.
        let failure = Failure::new(Code::Pinned, reason!(MachinePinned, "web", "Rack_9"));
        let problem = redacted_problem(Some(&for_tenant()), &failure.hint(reason!(UncordonNode, "Rack_9")));
        assert_eq!(problem["detail"], "machine web is pinned to a node");
        assert_eq!(problem["hint"], "smartnode node uncordon a node");

        let quota = Refusal::new(Code::Quota, reason!(QuotaExceeded, "corp", "12 of 10")).field("machines", 12);
        let problem = redacted_problem(Some(&for_tenant()), &Failure::from(quota));
        assert_eq!(problem["detail"], PARENT_QUOTA_MESSAGE);
        assert_eq!(problem.get("value"), None);
    }

    #[test]
    fn edited_message_and_untyped_parameters_use_the_fallbacks() {
        let mut failure = Failure::new(Code::Capacity, reason!(DestinationFull, "n9", "7 GiB", "9 GiB"));
        failure.refusal.message.insert_str(0, "cannot move: ");
        let problem = redacted_problem(Some(&for_tenant()), &failure.hint(reason!(AtMost, "n1")));
        assert_eq!(problem["detail"], "cannot move: a node has insufficient capacity");
        assert_eq!(problem["hint"], "at most a node");
    }

    #[test]
    fn problem_repeats_the_callers_value_unless_the_field_is_a_node() {
        let shown = |field: &str| {
            let problem = redacted_problem(Some(&for_tenant()), &Failure::invalid(field, "ping n1", "less than n2"));
            [problem["detail"].clone(), problem["value"].clone()]
        };
        assert_eq!(shown("command"), [r#"invalid command "ping n1": expected less than a node"#, "ping n1"]);
        assert_eq!(shown("node"), [r#"invalid node "ping a node": expected less than a node"#, "ping a node"]);
    }

    #[test]
    fn own_text_that_resembles_a_reason_loses_only_known_nodes() {
        let check = |node: &str| format!("health check failed 3 times: volume a is on tmpfs, pinned to {node}: bad");
        assert_eq!(for_tenant().redact_text(&check("n1")), check("a node"));
        let problem = redacted_problem(Some(&for_tenant()), &Failure::not_found("key", "pinned to v12: x"));
        assert_eq!(problem["detail"], r#"key "pinned to v12: x" not found"#);
    }

    #[test]
    fn only_deployments_keep_quoted_log_lines() {
        let text = |node: &str, log: &str| format!("web failed on {node}. {LAST_LINES_MARKER}its log:\n  ping {log}");
        let operation = |kind: &str, text: String| json!({ "kind": kind, "phase": "done", "notes": [text], "error": { "detail": text } });
        let auditor = || Redaction { hides_user_data: true, ..Redaction::default() };
        for (redaction, kind, log, expected) in [
            (for_tenant(), "up", "n2, where only", text("a node", "n2, where only")),
            (for_tenant(), "up", "n2\non n2", text("a node", "a node\non a node")),
            (for_tenant(), "move", "n2", text("a node", "a node")),
            (auditor(), "up", "n2", "web failed on n1.".to_owned()),
        ] {
            let mut response = operation(kind, text("n1", log));
            redaction.redact_value(&mut response);
            assert_eq!(response, operation(kind, expected));
        }
    }

    #[test]
    fn event_keeps_its_subject_and_the_output_of_a_crash() {
        let shown = |redaction: Redaction, kind: &str| {
            let message = format!("n1 crashed on n2{OUTPUT_MARKER}ping n2");
            let (kind, subject) = (kind.to_owned(), "n1".to_owned());
            let event = Event { kind, tenant: Some("acme".into()), subject, message, ..Event::default() };
            redaction.redact_event(event, |_| true).message
        };
        assert_eq!(shown(for_tenant(), "machine-crashed"), "n1 crashed on a node; its last output: ping n2");
        assert_eq!(shown(for_tenant(), "machine-waiting"), "n1 crashed on a node; its last output: ping a node");
        let auditor = Redaction { hides_user_data: true, ..Redaction::default() };
        assert_eq!(shown(auditor, "machine-crashed"), "n1 crashed on n2");
    }

    #[test]
    fn rewording_reveals_no_parent_tenant_or_cut_parameter() {
        for (code, index) in ReasonCode::ALL.iter().flat_map(|code| (0..5).map(move |index| (*code, index))) {
            let parameters = (0..5).map(|at| if at == index { "corp".into() } else { "x".into() });
            let reason = Reason::Coded(code, parameters.collect());
            let shows = |text: &str| for_tenant().redact_text(text).contains("corp");
            let released = reason.text_at(REASON_CODES_LEVEL - 1);
            let was_hidden = released.contains("corp") && !shows(&released);
            // One parameter comes after the marker in the legacy wording but before it in the current one. That is safe
            // because it is a node name, which is redacted separately.
            let is_node = (code, index) == (ReasonCode::NoCapacityToGrow, 2);
            assert!(is_node || !was_hidden || !shows(&reason.to_string()), "{reason}");
        }
    }

    #[test]
    fn response_keeps_its_shape_and_user_data() {
        let (n1, n2, down) = (NodeName::from("n1"), NodeName::from("n2"), NodeList::from(vec!["n2"]));
        let mut response = with_nodes_hidden(|| {
            json!({
                "name": "n1", "placement": { "node": n1, "epoch": 2 }, "unreachable": down, "waiting": "n2 is full",
                "spec": { "env": { "node": "n1" }, "labels": { "to": "n2" } }, "moves": [{ "from": n1, "to": n2 }],
                "from": ["10.0.0.0/8"], "made_by": "root@n1",
            })
        });
        for_tenant().redact_value(&mut response);
        let expected = json!({
            "name": "n1", "placement": { "node": "-", "epoch": 2 }, "unreachable": [], "waiting": "a node is full",
            "spec": { "env": { "node": "n1" }, "labels": { "to": "n2" } }, "moves": [{ "from": "-", "to": "-" }],
            "from": ["10.0.0.0/8"], "made_by": "an operator",
        });
        assert_eq!(response, expected);
        for (creator, expected) in [
            ("member acme/anna", "member acme/anna"),
            ("member corp/eve", OPERATOR),
            ("token 0a1b2c3d4e5f6071 (ops)", OPERATOR),
        ] {
            let mut token = json!({ "made_by": creator });
            for_tenant().redact_value(&mut token);
            assert_eq!(token, json!({ "made_by": expected }));
        }
        let mut refusal = json!({ "code": "quota", "detail": "the quota of tenant corp is exceeded", "value": "12" });
        for_tenant().redact_value(&mut refusal);
        assert_eq!(refusal, json!({ "code": "quota", "detail": PARENT_QUOTA_MESSAGE }));
    }

    #[test]
    fn message_in_a_new_field_is_redacted_but_user_text_is_not() {
        let full = reason!(NoSpaceOnNode, "1 GiB", NodeCapacity::bytes(777)).to_string();
        let user_text = json!({ "command": ["ping n1"], "variables": { "reason": "ask n1" } });
        let mut response = json!({ "advice": "n2 lags behind 10.0.0.2:7420", "caveats": [full], "spec": user_text });
        for_tenant().redact_value(&mut response);
        let caveat = "not enough disk space for 1 GiB on this node, which is nearly full";
        assert_eq!(response, json!({ "advice": "a node lags behind a node", "caveats": [caveat], "spec": user_text }));
    }

    #[test]
    fn tenant_wordings_agree_with_the_legacy_phrases() {
        use ReasonCode::*;
        let capacity = [NoCapacity, NoGroupCapacity, NoCapacityToGrow, ThatNodeFull, DestinationFull, LargestDiskUser];
        let others =
            [NoSchedulableNode, NoRuntime, DiskFullStopped, DiskFullNotStarted, NoSpaceOnNode, NoSpaceOnDestination];
        for code in capacity.into_iter().chain(others) {
            let text = format!("cannot start: {}", Reason::Coded(code, vec!["n1".into(); 4]));
            let by_type = render_reason_for_tenant(&text, &[], &|_| false).unwrap();
            let by_phrase = legacy_text::strip_capacity(&text);
            assert_eq!(for_tenant().hide_known_nodes(&by_type), for_tenant().hide_known_nodes(&by_phrase));
        }
    }

    #[test]
    fn event_hides_actors_outside_the_tenant() {
        let message_for = |actor: &str| {
            let event = Event {
                cursor: "1-1".into(),
                at_ms: 1,
                kind: "create-machine".into(),
                tenant: Some("acme".into()),
                subject: "web".into(),
                node: None,
                actor: Some(actor.into()),
                message: format!("{actor}: create machine web"),
                ..Event::default()
            };
            for_tenant().redact_event(event, |tenant| tenant.as_str() == "acme").message
        };
        for own in ["member acme/anna", "token acme/0a1b2c3d4e5f6071 (ci)", "service acme/web", "fabric"] {
            assert_eq!(message_for(own), format!("{own}: create machine web"));
        }
        for other in ["root@n1", "token 0a1b2c3d4e5f6071", "member corp/anna", "admin.token of n2"] {
            assert_eq!(message_for(other), "an operator: create machine web");
        }
    }

    #[test]
    fn an_auditor_sees_nodes_and_no_contents() {
        let mut response = json!({
            "node": "n1", "spec": { "env": { "KEY": "hunter2" }, "files": { "/a": "hunter2" } },
            "history": [{ "machine": { "cloud_init": "password: hunter2", "domains": ["a request-header=K:hunter2"] } }],
            "runs": [{ "last_lines": ["hunter2"], "failure": "it ended with 1; its last output: hunter2" }],
        });
        Redaction { hides_user_data: true, ..Redaction::default() }.redact_value(&mut response);
        let expected = json!({
            "node": "n1", "spec": { "env": { "KEY": "-" }, "files": { "/a": "-" } },
            "history": [{ "machine": { "cloud_init": "-", "domains": ["a request-header=\"K: -\""] } }],
            "runs": [{ "last_lines": [], "failure": "it ended with 1" }],
        });
        assert_eq!(response, expected);
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in "(node |tenant |n1|corp|\\PC){0,30}") {
            let _ = for_tenant().redact_text(&text);
        }
    }
}
