//! Response redaction. Tenants must not see nodes or the resources of parent tenants. Auditors must not see user data
//! such as environment values, files and process output. Handlers build the full response for every caller, and only
//! this module removes data.
//!
//! Names are replaced rather than removed, so that responses keep their shape.

use std::collections::BTreeSet;

use fabric::model::{AccessRole, Name};
use fabric::reason::OUTPUT_MARKER;
use serde_json::Value;

use super::backend::{AuthBackend, Caller, HiddenNames, Rights};
use super::failure::Failure;
use super::types::{Event, Problem};

/// Placeholder for a redacted name.
pub const HIDDEN: &str = "-";
/// Replaces an error about a parent tenant, which would reveal other tenants' usage.
const PARENT_QUOTA_MESSAGE: &str = "a parent tenant's quota or limit would be exceeded";
/// The actor of events that the cluster itself causes.
const SYSTEM_ACTOR: &str = "fabric";
/// Replaces any actor outside the tenant.
const OPERATOR: &str = "an operator";

/// Released text: must not change. Marks the start of quoted process output in an operation's notes and errors.
pub const LAST_LINES_MARKER: &str = "The last lines of ";

/// Fields with human-readable text.
const TEXT_FIELDS: [&str; 13] = [
    "at", "detail", "failure", "hint", "message", "phase", "problem", "reason", "title", "trouble", "value", "waiting",
    "what",
];

/// (marker, replacement) pairs. The marker and all text after it are replaced, since they reveal node counts or free
/// capacity.
///
/// Released text: the markers must not change, because nodes of version 0.4 both write and redact them. The tests below
/// check that the messages in `fabric::reason` still contain them.
const CAPACITY_MARKERS: [(&str, &str); 9] = [
    (", the freest node", ", but no node has enough capacity"),
    ("; the freest node", ""),
    ("no node takes new machines", "no node is available for new machines"),
    ("no node that takes new machines", "no node is available for new machines"),
    (", where only", ", which is nearly full"),
    (" more guaranteed, its node ", " more, but its node is nearly full"),
    ("disk full: stopped", "disk full: stopped; starts when space is freed"),
    ("disk full: not started", "disk full: not started; starts when space is freed"),
    (AFTER_FIGURES_MARKER, " insufficient capacity"),
];
/// The only marker that comes after the numbers to hide, as in "has only 1 CPU and 2 GiB free of the".
const AFTER_FIGURES_MARKER: &str = " free of the ";

/// Removes node counts and capacity figures from a message.
fn strip_capacity(text: &str) -> String {
    let first =
        CAPACITY_MARKERS.into_iter().filter_map(|(mark, replacement)| Some((text.find(mark)?, replacement))).min();
    let Some((at, replacement)) = first else { return text.to_owned() };

    let at = text[..at]
        .rfind(" has ")
        .filter(|_| text[at..].starts_with(AFTER_FIGURES_MARKER))
        .map_or(at, |has| has + " has".len());
    format!("{}{replacement}", &text[..at])
}

/// Kinds of tenant resources, as they appear in messages.
const RESOURCE_KINDS: [&str; 7] = ["image", "machine", "member", "network", "secret", "service", "volume"];

/// Whether the word after `before` is the name of a tenant resource, as in `machine "web1"` or `smartnode machine logs
/// web1`. Such a name is not redacted even if a node has the same name.
fn precedes_resource_name(before: &str) -> bool {
    let mut words = before.trim_end_matches([' ', '"']).rsplit(' ');
    let last = [words.next(), words.next(), words.next()].map(Option::unwrap_or_default);
    RESOURCE_KINDS.contains(&last[0]) || (last[2] == "smartnode" && RESOURCE_KINDS.contains(&last[1]))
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
        redaction.redact_value(&mut problem);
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
    /// Returns `None` if the caller may read everything.
    pub fn for_caller(backend: &dyn AuthBackend, caller: &Caller) -> Option<Self> {
        match &caller.rights {
            Rights::Tenant(tenant) => {
                let HiddenNames { nodes, ancestors: above } = backend.names_hidden_from(tenant);
                Some(Redaction { nodes: nodes.into_iter().collect(), ancestors: above, hides_user_data: false })
            }
            _ if caller.role == AccessRole::Auditor => Some(Redaction { hides_user_data: true, ..Self::default() }),
            _ => None,
        }
    }

    /// Redacts a JSON response in place.
    pub fn redact_value(&self, value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| self.redact_value(item)),
            Value::Object(fields) => {
                fields.iter_mut().for_each(|(key, value)| self.redact_field(key, value));
                if fields.get("detail").is_some_and(|detail| detail == PARENT_QUOTA_MESSAGE) {
                    fields.remove("value");
                }
            }
            _ => {}
        }
    }

    fn redact_field(&self, key: &str, value: &mut Value) {
        match (key, value) {
            ("env" | "files", Value::Object(contents)) if self.hides_user_data => {
                contents.values_mut().for_each(|content| *content = HIDDEN.into());
            }
            ("last_lines", Value::Array(lines)) if self.hides_user_data => lines.clear(),
            ("notes", Value::Array(notes)) => notes.iter_mut().for_each(|note| self.redact_field("message", note)),
            ("cloud_init" | "compose", value) if self.hides_user_data => *value = HIDDEN.into(),
            // Skip these maps: their keys are user-defined and must not be mistaken for field names.
            ("compose" | "env" | "files" | "labels" | "secrets" | "sysctls", Value::Object(_)) => {}
            (key, Value::String(text)) if TEXT_FIELDS.contains(&key) => *text = self.redact_text(text),
            (_, value) if self.hides_user_data => self.redact_value(value),
            ("nodes" | "unreachable", Value::Array(names)) => names.clear(),
            ("node" | "node_id" | "moving_to" | "via", Value::String(name)) => HIDDEN.clone_into(name),
            ("made_by", Value::String(name)) if self.is_foreign(name.as_str()) => OPERATOR.clone_into(name),
            ("from" | "to", Value::String(name)) if self.nodes.contains(name.as_str()) => HIDDEN.clone_into(name),
            (_, value) => self.redact_value(value),
        }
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
        event.message = self.redact_text(&event.message);
        event
    }

    /// Replaces node names in a message or, for auditors, removes quoted process output.
    pub fn redact_text(&self, text: &str) -> String {
        if self.hides_user_data {
            let cut = [OUTPUT_MARKER, LAST_LINES_MARKER].into_iter().filter_map(|mark| text.find(mark)).min();
            return text[..cut.unwrap_or(text.len())].trim_end().to_owned();
        }
        let is_word_char = |c: char| c.is_alphanumeric() || matches!(c, '-' | '.' | ':' | '_');
        let (text, mut out) = (strip_capacity(text), String::with_capacity(text.len()));
        for segment in text.split_inclusive(|c| !is_word_char(c)) {
            let word = segment.trim_end_matches(|c| !is_word_char(c) || matches!(c, '.' | ':'));
            let rest = &segment[word.len()..];
            if out.ends_with("tenant ") && self.ancestors.iter().any(|name| name.as_str() == word) {
                return PARENT_QUOTA_MESSAGE.to_owned();
            }
            match self.nodes.contains(word) {
                false => out.push_str(segment),
                true if precedes_resource_name(&out) => out.push_str(segment),
                true if out.ends_with("node ") => {
                    out.pop();
                    out.push_str(rest);
                }
                true => {
                    out.push_str("a node");
                    out.push_str(rest);
                }
            }
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use fabric::reason;
    use fabric::reason::{CODES_LEVEL, Code, Reason};
    use serde_json::json;

    use super::*;

    fn for_tenant() -> Redaction {
        let nodes = ["n1", "n2", "10.0.0.2:7420"].map(str::to_owned).into();
        Redaction { nodes, ancestors: vec!["corp".parse().unwrap()], ..Redaction::default() }
    }

    #[test]
    fn messages_stay_readable_without_node_names() {
        for (input, expected) in [
            ("machine web is on n1, which does not answer", "machine web is on a node, which does not answer"),
            ("its node n2 is down", "its node is down"),
            ("node n2: 128 MiB are left", "node: 128 MiB are left"),
            ("no way to 10.0.0.2:7420.", "no way to a node."),
            ("n10 and n1-a are machines", "n10 and n1-a are machines"),
            ("there is no machine \"n1\"", "there is no machine \"n1\""),
            ("smartnode machine logs n1", "smartnode machine logs n1"),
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
            for text in [reason.text_at(CODES_LEVEL - 1), reason.to_string()] {
                let redacted = for_tenant().redact_text(&format!("cannot start: {text}"));
                assert!([private, "n1", "corp"].iter().all(|hidden| !redacted.contains(hidden)), "{redacted}");
            }
        }
    }

    #[test]
    fn rewording_reveals_no_parent_tenant_or_cut_parameter() {
        for (code, index) in Code::ALL.iter().flat_map(|code| (0..5).map(move |index| (*code, index))) {
            let parameters = (0..5).map(|at| if at == index { "corp".into() } else { "x".into() });
            let reason = Reason::Coded(code, parameters.collect());
            let shows = |text: &str| for_tenant().redact_text(text).contains("corp");
            let released = reason.text_at(CODES_LEVEL - 1);
            let was_hidden = released.contains("corp") && !shows(&released);
            // One parameter comes after the marker in the legacy wording but before it in the current one. That is safe
            // because it is a node name, which is redacted separately.
            let is_node = (code, index) == (Code::NoCapacityToGrow, 2);
            assert!(is_node || !was_hidden || !shows(&reason.to_string()), "{reason}");
        }
    }

    #[test]
    fn response_keeps_its_shape_and_user_data() {
        let mut response = json!({
            "name": "n1", "placement": { "node": "n1", "epoch": 2 }, "unreachable": ["n2"], "waiting": "n2 is full",
            "spec": { "env": { "node": "n1" }, "labels": { "to": "n2" } }, "moves": [{ "from": "n1", "to": "n2" }],
            "from": ["10.0.0.0/8"], "made_by": "root@n1",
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
            "history": [{ "machine": { "cloud_init": "password: hunter2" } }],
            "runs": [{ "last_lines": ["hunter2"], "failure": "it ended with 1; its last output: hunter2" }],
        });
        Redaction { hides_user_data: true, ..Redaction::default() }.redact_value(&mut response);
        let expected = json!({
            "node": "n1", "spec": { "env": { "KEY": "-" }, "files": { "/a": "-" } },
            "history": [{ "machine": { "cloud_init": "-" } }],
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
