//! Parameters that tenants must not read, and the rendering of reasons for tenants.
//!
//! A parameter's type is declared in its template. A [`Reason`] is redacted by these types. Stored text, messages from
//! 0.6 and messages that were formatted into others have lost their codes. The templates then recover the parameters,
//! so a new or reworded template needs no other change.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::LazyLock;

use super::{Placeholder, Reason, ReasonCode, capture_prefix, catalogue, push_value, split_template};
use crate::human;

/// Replaces a value that the reader may not see.
pub const HIDDEN: &str = "-";
/// Characters that may follow a name or an address in a message.
const PUNCTUATION: [char; 5] = [',', ';', ':', '.', ')'];

/// The type of a parameter, as in `{0:node}`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Public,
    /// A node's name or id.
    Node,
    /// An error of a connection between nodes, in which every address is a node's.
    Transport,
    /// The size, usage or number of nodes.
    Capacity,
    /// The tenant whose usage the message reports. Its sub-tenants may not read the message.
    Tenant,
}

impl Kind {
    pub(super) fn parse(name: &str) -> Option<Self> {
        match name {
            "" => Some(Kind::Public),
            "node" => Some(Kind::Node),
            "transport" => Some(Kind::Transport),
            "capacity" => Some(Kind::Capacity),
            "tenant" => Some(Kind::Tenant),
            _ => None,
        }
    }
}

/// An amount of CPU, memory or disk space that a node has. It does not implement `Display`, so it reaches a message
/// only through a `{N:capacity}` parameter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeCapacity(String);

impl NodeCapacity {
    pub fn bytes(count: u64) -> Self {
        NodeCapacity(human::bytes(count))
    }

    pub fn cpu(millis: u64) -> Self {
        NodeCapacity(human::cpu(millis))
    }

    /// Wraps an amount that is already formatted.
    pub fn formatted(amount: String) -> Self {
        NodeCapacity(amount)
    }

    pub fn to_parameter(&self) -> ReasonArgument {
        ReasonArgument::Capacity(self.clone())
    }
}

/// A value passed to [`reason!`](crate::reason!).
#[derive(derive_more::From)]
pub enum ReasonArgument {
    #[from]
    Other(Reason),
    Capacity(NodeCapacity),
}

impl ReasonCode {
    /// Builds a reason. A capacity is hidden from every reader unless the template declares it.
    pub fn with_arguments(self, arguments: Vec<ReasonArgument>) -> Reason {
        let is_declared =
            |index| placeholders(self.entry().template).any(|it| it.index == index && it.kind == Kind::Capacity);
        let parameter = |(index, argument): (usize, ReasonArgument)| match argument {
            ReasonArgument::Other(reason) => reason,
            ReasonArgument::Capacity(NodeCapacity(amount)) if is_declared(index) => amount.into(),
            ReasonArgument::Capacity(_) => HIDDEN.into(),
        };
        Reason::Coded(self, arguments.into_iter().enumerate().map(parameter).collect())
    }
}

fn placeholders(template: &str) -> impl Iterator<Item = Placeholder> {
    split_template(template).1.map(|(placeholder, _)| placeholder)
}

/// A template with typed parameters.
struct Private {
    template: &'static str,
    /// The wording for tenants. Its parameters have the types that `template` declares.
    for_tenants: &'static str,
}

static PRIVATE: LazyLock<Vec<Private>> = LazyLock::new(|| {
    let all = ReasonCode::ALL.iter().map(|code| Private::of(*code));
    all.filter(|private| placeholders(private.template).any(|it| it.kind != Kind::Public)).collect()
});

impl Private {
    fn of(code: ReasonCode) -> Self {
        let template = code.entry().template;
        let for_tenants = catalogue::TENANT_TEMPLATES.iter().find(|row| row.0 == code).map_or(template, |row| row.1);
        Private { template, for_tenants }
    }

    fn kind_of(&self, index: usize) -> Option<Kind> {
        placeholders(self.template).find(|it| it.index == index).map(|it| it.kind)
    }

    /// Whether a tenant's message ends with this reason. In text, the end of its last parameter is unknown, and in a
    /// list, the further items would reveal the number of nodes.
    fn ends_message(&self) -> bool {
        self.for_tenants != self.template || self.indexes_of(Kind::Capacity).next().is_some()
    }

    fn indexes_of(&self, kind: Kind) -> impl Iterator<Item = usize> {
        placeholders(self.template).filter(move |it| it.kind == kind).map(|it| it.index)
    }

    /// The start and the parameters of each occurrence in `text`. A leading parameter is one word if it is a name, and
    /// otherwise all text before it.
    fn find<'a>(&self, text: &'a str) -> Vec<(usize, Vec<&'a str>)> {
        let (head, mut rest) = split_template(self.template);
        let leading = rest.next().filter(|_| head.is_empty());
        let anchor = leading.as_ref().map_or(head, |(_, after)| *after);
        let occurrence = |(at, _): (usize, &str)| {
            let start = match leading.as_ref().map(|(placeholder, _)| placeholder.kind) {
                Some(Kind::Node | Kind::Tenant) => text[..at].rfind(' ').map_or(0, |space| space + 1),
                Some(Kind::Public | Kind::Transport | Kind::Capacity) => 0,
                None => at,
            };
            Some((start, capture_prefix(self.template, &text[start..])?.0))
        };
        // If the rest of the template does not follow one anchor, it follows no later one.
        text.match_indices(anchor).map_while(occurrence).collect()
    }

    fn redact(&self, text: String, own_words: &[&str], is_ancestor: &dyn Fn(&str) -> bool) -> Option<String> {
        let found = self.find(&text);
        let Some((start, first)) = found.first() else { return Some(text) };
        if found.iter().any(|(_, values)| self.indexes_of(Kind::Tenant).any(|index| is_ancestor(values[index]))) {
            return None;
        }
        if self.ends_message() {
            return Some(text[..*start].to_owned() + &self.render(first));
        }
        let mut lengths = BTreeMap::new();
        for (_, values) in &found {
            let names = self.indexes_of(Kind::Node).filter_map(|index| leading_name(values[index]));
            let names = names.filter(|name| !own_words.contains(name));
            let addresses = self.indexes_of(Kind::Transport).flat_map(|index| addresses_in(values[index]));
            // Each word is a slice of `text`.
            lengths
                .extend(names.chain(addresses).map(|word| (word.as_ptr().addr() - text.as_ptr().addr(), word.len())));
        }
        let (mut shown, mut end) = (String::new(), 0);
        for (at, length) in lengths {
            shown.push_str(text.get(end..at).unwrap_or_default());
            push_hidden_node(&mut shown);
            end = end.max(at + length);
        }
        Some(shown + &text[end..])
    }

    fn render(&self, values: &[&str]) -> String {
        let (head, rest) = split_template(self.for_tenants);
        let mut text = head.to_owned();
        for (Placeholder { index, .. }, after) in rest {
            match self.kind_of(index) {
                Some(Kind::Public | Kind::Tenant) => text.push_str(values[index]),
                Some(Kind::Node) => push_hidden_node(&mut text),
                Some(Kind::Transport | Kind::Capacity) | None => text.push_str(HIDDEN),
            }
            text.push_str(after);
        }
        text
    }
}

/// The name with which a captured parameter starts. `None` for other text in its place, such as `a voter` or `NODE`.
fn leading_name(value: &str) -> Option<&str> {
    let word = value.split(' ').next()?;
    let name = word.trim_end_matches(PUNCTUATION);
    let is_name = !name.is_empty() && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    // A deployment's messages are redacted twice, and `node` is then the end of the stand-in.
    (is_name && name != "node" && (word == value || name != word)).then_some(name)
}

fn addresses_in(text: &str) -> impl Iterator<Item = &str> {
    text.split(' ').map(|word| word.trim_end_matches(PUNCTUATION)).filter(|word| word.parse::<SocketAddr>().is_ok())
}

/// Appends the stand-in for a node's name, so that `on n1` reads `on a node`, and `its node n1` reads `its node`.
pub fn push_hidden_node(text: &mut String) {
    match text.ends_with("node ") {
        true => text.truncate(text.len() - 1),
        false => text.push_str("a node"),
    }
}

/// Renders the reasons within `text` for a tenant. Returns `None` if one reports the usage of the tenant's ancestor.
///
/// The tenant's own text may resemble a template, so `own_words` are not taken for node names.
pub fn render_reason_for_tenant(text: &str, own_words: &[&str], is_ancestor: &dyn Fn(&str) -> bool) -> Option<String> {
    PRIVATE.iter().try_fold(text.to_owned(), |text, private| private.redact(text, own_words, is_ancestor))
}

impl Reason {
    /// Renders the reason for a tenant, hiding parameters by their declared types. Only free text is searched for
    /// reasons, by [`render_reason_for_tenant`], which describes the arguments and the result.
    pub fn render_for_tenant(&self, own_words: &[&str], is_ancestor: &dyn Fn(&str) -> bool) -> Option<String> {
        if let Reason::Text(text) = self {
            return render_reason_for_tenant(text, own_words, is_ancestor);
        }
        let mut message = TenantMessage { text: String::new(), has_ended: false, own_words, is_ancestor };
        message.push_reason(self)?;
        Some(message.text)
    }
}

/// A message that is being rendered for a tenant. The methods return `None` if it reports the usage of an ancestor.
struct TenantMessage<'a> {
    text: String,
    /// See [`Private::ends_message`].
    has_ended: bool,
    own_words: &'a [&'a str],
    is_ancestor: &'a dyn Fn(&str) -> bool,
}

impl TenantMessage<'_> {
    fn push_reason(&mut self, reason: &Reason) -> Option<()> {
        match reason {
            Reason::Text(text) => self.push_free_text(text),
            Reason::Coded(ReasonCode::List, items) => self.push_list(items),
            Reason::Coded(code, parameters) => self.push_template(&Private::of(*code), parameters),
        }
    }

    fn push_free_text(&mut self, text: &str) -> Option<()> {
        self.text.push_str(&render_reason_for_tenant(text, self.own_words, self.is_ancestor)?);
        self.has_ended = PRIVATE.iter().any(|private| private.ends_message() && !private.find(text).is_empty());
        Some(())
    }

    fn push_list(&mut self, items: &[Reason]) -> Option<()> {
        for (index, item) in items.iter().enumerate() {
            if index > 0 {
                self.text.push_str(", ");
            }
            self.push_reason(item)?;
            if self.has_ended {
                break;
            }
        }
        Some(())
    }

    fn push_template(&mut self, private: &Private, parameters: &[Reason]) -> Option<()> {
        let mut tenants = private.indexes_of(Kind::Tenant).filter_map(|index| parameters.get(index));
        if tenants.any(|tenant| (self.is_ancestor)(&tenant.to_string())) {
            return None;
        }
        let (head, rest) = split_template(private.for_tenants);
        self.text.push_str(head);
        let missing = Reason::Text(String::new());
        for (Placeholder { index, is_quoted, .. }, after) in rest {
            let parameter = parameters.get(index).unwrap_or(&missing);
            match private.kind_of(index) {
                Some(Kind::Public | Kind::Tenant) if is_quoted => self.push_quoted(parameter)?,
                Some(Kind::Public | Kind::Tenant) => self.push_reason(parameter)?,
                Some(Kind::Node) => push_hidden_node(&mut self.text),
                Some(Kind::Transport) => self.push_free_text(&without_addresses(&parameter.to_string()))?,
                Some(Kind::Capacity) | None => self.text.push_str(HIDDEN),
            }
            if self.has_ended {
                return Some(());
            }
            self.text.push_str(after);
        }
        self.has_ended = private.ends_message();
        Some(())
    }

    fn push_quoted(&mut self, parameter: &Reason) -> Option<()> {
        let before = std::mem::take(&mut self.text);
        self.push_reason(parameter)?;
        let value = std::mem::replace(&mut self.text, before);
        push_value(&mut self.text, &value, true);
        Some(())
    }
}

fn without_addresses(text: &str) -> String {
    let mut shown = String::new();
    for segment in text.split_inclusive(' ') {
        match addresses_in(segment).next() {
            Some(address) => {
                push_hidden_node(&mut shown);
                shown.push_str(&segment[address.len()..]);
            }
            None => shown.push_str(segment),
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reason;

    fn redact(template: &'static str, text: &str) -> Option<String> {
        Private { template, for_tenants: template }.redact(text.to_owned(), &[], &|name| name == "corp")
    }

    #[test]
    fn new_wording_hides_typed_parameters() {
        for (template, text, expected) in [
            ("{0:node} offers {1:capacity} to {2}", "sorry: n9 offers 7 GiB to web", "sorry: a node offers - to web"),
            ("node {0:node} is down to {1:capacity}", "node 192.0.2.9:7420 is down to 1 CPU", "node is down to -"),
            ("{1:capacity} remain for {0}", "7 GiB remain for web", "- remain for web"),
            ("{0:node} offers {1:capacity} to {2}", "n9 offers nothing", "n9 offers nothing"),
            ("{0} is on {1:node}", "n1 is on n9, and db is on n8", "n1 is on a node, and db is on n8"),
            ("try {0:node}", "try n9, or try n8; or try a voter", "try a node, or try a node; or try a voter"),
            ("try {0:node}", "try NODE", "try NODE"),
            ("{0:node} is full", "n9 is full", "a node is full"),
            ("{0:node} is full", "a node is full", "a node is full"),
            ("lost: {0:transport}", "lost: [2001:db8::9]:7420: reset after 3s", "lost: a node: reset after 3s"),
        ] {
            assert_eq!(redact(template, text).as_deref(), Some(expected));
        }
    }

    #[test]
    fn new_wording_hides_the_usage_of_an_ancestor() {
        let (template, own) = ("account {0:tenant} has {1} sinks", "account acme has 3 sinks; try later");
        assert_eq!(redact(template, own).as_deref(), Some(own));
        assert_eq!(redact(template, "account acme has 3 sinks; account corp has 9 sinks"), None);
    }

    #[test]
    fn capacity_is_shown_only_where_the_template_declares_it() {
        let free = NodeCapacity::bytes(7 << 30);
        assert!(reason!(NoCapacity, "9 GiB", "n1", free).to_string().ends_with("n1 has 7 GiB"));
        assert_eq!(reason!(AtMost, free).to_string(), "at most -");
    }

    #[test]
    fn every_typed_parameter_of_the_catalogue_is_hidden() {
        for code in ReasonCode::ALL {
            for typed in placeholders(code.entry().template).filter(|it| it.kind != Kind::Public) {
                let private = if typed.kind == Kind::Transport { "192.0.2.9:7420" } else { "corp" };
                let value = |index| Reason::from(if index == typed.index { private } else { "x" });
                let text = format!("cannot start: {}", Reason::Coded(*code, (0..5).map(value).collect()));
                let shown = render_reason_for_tenant(&text, &[], &|name| name == "corp").unwrap_or_default();
                assert!(text.contains(private) && !shown.contains(private), "{shown}");
            }
        }
    }

    fn by_type(reason: &Reason) -> Option<String> {
        reason.render_for_tenant(&[], &|name| name == "corp")
    }

    #[test]
    fn types_hide_every_parameter_that_parsing_hides() {
        for code in ReasonCode::ALL {
            for placeholder in placeholders(code.entry().template) {
                let marked = if placeholder.kind == Kind::Transport { "192.0.2.9:7420" } else { "corp" };
                let value = |index| Reason::from(if index == placeholder.index { marked } else { "x" });
                let reason = Reason::Coded(*code, (0..10).map(value).collect());
                let typed = by_type(&reason).unwrap_or_default();
                let parsed = by_type(&reason.to_string().into()).unwrap_or_default();
                assert!(!typed.contains(marked) || parsed.contains(marked), "{code:?}: {typed}");
            }
        }
    }

    #[test]
    fn reason_without_private_parameters_is_unchanged() {
        for code in ReasonCode::ALL {
            if placeholders(code.entry().template).all(|it| it.kind == Kind::Public) {
                let reason = Reason::Coded(*code, vec!["x".into(); 3]);
                assert_eq!(by_type(&reason), Some(reason.to_string()));
            }
        }
    }

    #[test]
    fn types_hide_a_node_that_parsing_does_not_recognize() {
        let reason = reason!(MachinePinned, "web", "[2001:db8::9]:7420");
        assert_eq!(by_type(&reason).as_deref(), Some("machine web is pinned to a node"));
    }

    #[test]
    fn nested_reason_is_redacted_with_or_without_its_code() {
        let full = reason!(DestinationFull, "n8", "7 GiB", "9 GiB");
        for inner in [full.clone(), full.to_string().into()] {
            let list = Reason::list(vec![reason!(PinnedNodeUnfit, "n8", inner), reason!(NodeDiskFull, "n9")]);
            assert_eq!(by_type(&list).as_deref(), Some("pinned to a node: a node has insufficient capacity"));
        }
        let quota = reason!(QuotaExceeded, "corp", "12 of 10 machines");
        for inner in [quota.clone(), quota.to_string().into()] {
            assert_eq!(by_type(&reason!(PinnedNodeUnfit, "n8", inner)), None);
        }
        let lost = reason!(CallUnreachable, "n8", "no route to 192.0.2.9:7420, giving up");
        assert_eq!(by_type(&lost).as_deref(), Some("node is unreachable: no route to a node, giving up"));
    }

    #[test]
    fn templates_declare_only_known_types() {
        for template in ReasonCode::ALL.iter().map(|code| code.entry().template) {
            assert_eq!(placeholders(template).count(), template.matches('{').count(), "{template}");
        }
    }
}
