//! Parameters that tenants must not read, and the rendering of reasons for tenants.
//!
//! A parameter's type is declared in its template, because neither the ledger's encoding nor an error response from a
//! peer has room for it. For the same reason a message often arrives as text, or inside other text. The templates then
//! recover its parameters, so a new or reworded template needs no other change.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::LazyLock;

use super::{Placeholder, Reason, ReasonCode, capture_prefix, catalogue, split_template};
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
    let private = |code: &ReasonCode| {
        let template = code.entry().template;
        let for_tenants = catalogue::TENANT_TEMPLATES.iter().find(|row| row.0 == *code).map_or(template, |row| row.1);
        placeholders(template).any(|it| it.kind != Kind::Public).then_some(Private { template, for_tenants })
    };
    ReasonCode::ALL.iter().filter_map(private).collect()
});

impl Private {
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
        if self.for_tenants != self.template || self.indexes_of(Kind::Capacity).next().is_some() {
            // The end of a last parameter is unknown, so the text after the reason is dropped.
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
            match placeholders(self.template).find(|it| it.index == index).map(|it| it.kind) {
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

    #[test]
    fn templates_declare_only_known_types() {
        for template in ReasonCode::ALL.iter().map(|code| code.entry().template) {
            assert_eq!(placeholders(template).count(), template.matches('{').count(), "{template}");
        }
    }
}
