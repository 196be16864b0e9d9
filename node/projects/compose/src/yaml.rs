//! A YAML tree in which each node keeps its source location, and each scalar keeps its original text and quoting.
//!
//! Scalars stay strings until the schema determines their type. If parsed eagerly, `1.10` would become 1.1 and `010`
//! would become 8.

mod explain;

use std::collections::BTreeMap;
use std::sync::Arc;

use granit_parser::{Event, Marker, Parser, Span, StrInput, Tag};

use crate::budget::{Budget, MAP_BYTES, Size, VALUE_BYTES};
use crate::error::{ComposeError, Location, Result};
use explain::explain;

/// Longest key. YAML itself allows 1,024 characters unless the key starts with `?`.
const KEY_BYTES_MAX: usize = 4_096;
/// How far the parser looks for a key's colon. Beyond the longest key, so that quotes fit and a longer key is reported
/// as such.
const KEY_LOOKAHEAD_MAX: usize = 4 * KEY_BYTES_MAX;
/// Maximum nesting depth. Compose files need about ten levels.
const DEPTH_MAX: usize = 64;

/// How a value is merged with the one from an earlier file (`!reset`, `!override`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum MergeTag {
    /// Merge with the earlier value.
    #[default]
    None,
    /// Remove the earlier value.
    Reset,
    /// Replace the earlier value.
    Override,
}

pub type Map = BTreeMap<String, Node>;

#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    Null,
    /// An unquoted scalar whose type is not known yet: string, number or boolean.
    Plain(String),
    Text(String),
    Flag(bool),
    Count(i64),
    Number(f64),
    List(Vec<Node>),
    Map(Map),
}

impl Value {
    /// The kind of value, for error messages.
    pub fn kind(&self) -> &'static str {
        match self {
            Value::Null => "null",
            Value::Plain(_) | Value::Text(_) => "a string",
            Value::Flag(_) => "a boolean",
            Value::Count(_) | Value::Number(_) => "a number",
            Value::List(_) => "a list",
            Value::Map(_) => "a mapping",
        }
    }
}

/// A value with its location. Equality ignores the location.
#[derive(Debug, Clone)]
pub struct Node {
    /// For a mapping entry, the location of its key. For a list item, the location of the item.
    pub location: Location,
    pub merge_tag: MergeTag,
    pub value: Value,
}

impl PartialEq for Node {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

impl Node {
    pub fn new(location: &Location, value: Value) -> Self {
        Node { location: location.clone(), merge_tag: MergeTag::None, value }
    }

    pub fn from_text(location: &Location, text: impl Into<String>) -> Self {
        Node::new(location, Value::Text(text.into()))
    }

    /// The value under `key`, or `None` if it is absent or null.
    pub fn get(&self, key: &str) -> Option<&Node> {
        self.map().and_then(|map| map.get(key)).filter(|node| node.value != Value::Null)
    }

    pub fn map(&self) -> Option<&Map> {
        match &self.value {
            Value::Map(map) => Some(map),
            _ => None,
        }
    }

    /// Mutable access to the entries. A non-mapping value is replaced by an empty mapping.
    pub fn map_mut(&mut self) -> &mut Map {
        if self.map().is_none() {
            self.value = Value::Map(Map::new());
        }
        match &mut self.value {
            Value::Map(map) => map,
            _ => unreachable!("the value was just set to a map"),
        }
    }

    /// The items, or an empty slice if this is not a list.
    pub fn list(&self) -> &[Node] {
        match &self.value {
            Value::List(list) => list,
            _ => &[],
        }
    }

    pub fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Plain(text) | Value::Text(text) => Some(text),
            _ => None,
        }
    }

    /// The entries under `key`. Empty if it is absent or not a mapping.
    pub fn entries(&self, key: &str) -> impl Iterator<Item = (&String, &Node)> {
        self.get(key).and_then(Node::map).into_iter().flatten()
    }

    /// The items under `key`. Empty if it is absent or not a list.
    pub fn items(&self, key: &str) -> &[Node] {
        self.get(key).map(Node::list).unwrap_or_default()
    }

    /// The string under `key`.
    pub fn text_of(&self, key: &str) -> Option<&str> {
        self.get(key).and_then(Node::text)
    }

    pub fn is_true(&self, key: &str) -> bool {
        self.get(key).is_some_and(|node| node.value == Value::Flag(true))
    }

    /// The integer under `key`, which may be written as a string.
    pub fn count_of(&self, key: &str) -> Option<u64> {
        match &self.get(key)?.value {
            Value::Count(count) => u64::try_from(*count).ok(),
            Value::Text(text) => text.parse().ok(),
            _ => None,
        }
    }

    /// The strings in the list under `key`.
    pub fn texts_of(&self, key: &str) -> Vec<String> {
        self.items(key).iter().filter_map(Node::text).map(str::to_owned).collect()
    }

    /// Measures this node and all nested values.
    pub(crate) fn size(&self) -> Size {
        let text_bytes = self.text().map_or(0, str::len);
        let mut size = Size { values: 1, depth: 1, text_bytes, memory_bytes: self.own_bytes() };
        let mut add = |key: Option<&String>, inner: Size| {
            size.values += inner.values;
            size.depth = size.depth.max(inner.depth + 1);
            size.text_bytes += inner.text_bytes + key.map_or(0, String::len);
            size.memory_bytes += inner.memory_bytes + key.map_or(0, |key| VALUE_BYTES + key.len());
        };
        self.list().iter().for_each(|item| add(None, item.size()));
        self.map().into_iter().flatten().for_each(|(key, item)| add(Some(key), item.size()));
        size
    }

    /// Estimated memory without nested values.
    fn own_bytes(&self) -> usize {
        match &self.value {
            // `MAP_BYTES` already includes space for the first entries, so avoid counting those twice.
            Value::Map(map) if !map.is_empty() => VALUE_BYTES + MAP_BYTES.saturating_sub(map.len() * VALUE_BYTES),
            Value::List(_) => 2 * VALUE_BYTES,
            _ => VALUE_BYTES + self.text().map_or(0, str::len),
        }
    }
}

/// Parses a file's YAML documents, skipping empty ones. Fails on invalid YAML, and on constructs that compose files do
/// not allow.
pub(crate) fn parse(file: &str, text: &str, budget: &Budget) -> Result<Vec<Node>> {
    let options = granit_parser::options! {
        emit_comments: false,
        flow_nesting_limit: DEPTH_MAX,
        block_nesting_limit: DEPTH_MAX,
        simple_key_max_lookahead: KEY_LOOKAHEAD_MAX,
    };
    let events = Parser::new_from_str_with_options(text, options);
    let mut reader = Reader { file: file.into(), text, events, anchors: BTreeMap::new(), budget };
    let mut documents = vec![];
    while let Some((event, span)) = reader.next_event()? {
        match event {
            Event::StreamStart { .. } | Event::StreamEnd { .. } => {}
            Event::DocumentStart { .. } | Event::DocumentEnd { .. } => {}
            event => documents.push(reader.read_node(event, span)?),
        }
    }
    documents.retain(|document| document.value != Value::Null);
    Ok(documents)
}

struct Reader<'a> {
    file: Arc<str>,
    text: &'a str,
    events: Parser<'a, StrInput<'a>>,
    anchors: BTreeMap<usize, Node>,
    budget: &'a Budget,
}

impl<'a> Reader<'a> {
    fn next_event(&mut self) -> Result<Option<(Event<'a>, Span)>> {
        self.events.next().transpose().map_err(|error| explain(&self.file, self.text, &error))
    }

    /// Returns the next parser event, and fails at the end of the input. Used inside an open list or mapping.
    fn expect_event(&mut self) -> Result<(Event<'a>, Span)> {
        self.next_event()?.ok_or_else(|| ComposeError::new(format!("unexpected end of file in {}", self.file)))
    }

    fn location(&self, mark: Marker) -> Location {
        Location { file: self.file.clone(), line: mark.line(), column: mark.col() + 1 }
    }

    fn read_node(&mut self, event: Event<'a>, span: Span) -> Result<Node> {
        let location = self.location(span.start);
        let (anchor, mark, value) = match event {
            Event::Alias { anchor_id, .. } => {
                let recursive = || ComposeError::at(&location, "recursive YAML alias");
                let node = self.anchors.get(&anchor_id).ok_or_else(recursive)?;
                let size = node.size();
                self.budget.charge_copy(size).map_err(|error| error.with_location(&location))?;
                if size.depth > DEPTH_MAX {
                    return Err(ComposeError::at(
                        &location,
                        format!("anchor nesting exceeds the limit of {DEPTH_MAX} levels"),
                    ));
                }
                return Ok(Node { location, ..node.clone() });
            }
            Event::Scalar { value, style, anchor_id, tag, .. } => {
                let (mark, is_text) = parse_tag(tag.as_deref(), &location)?;
                let value = match &*value {
                    _ if is_text => Value::Text(value.into_owned()),
                    _ if style.is_omitted() => Value::Null,
                    _ if !style.is_plain() => Value::Text(value.into_owned()),
                    "~" | "null" | "Null" | "NULL" => Value::Null,
                    _ => Value::Plain(value.into_owned()),
                };
                (anchor_id, mark, value)
            }
            Event::SequenceStart { anchor_id, tag, .. } => {
                let (mark, _) = parse_tag(tag.as_deref(), &location)?;
                (anchor_id, mark, Value::List(self.read_list()?))
            }
            Event::MappingStart { anchor_id, tag, .. } => {
                let (mark, _) = parse_tag(tag.as_deref(), &location)?;
                (anchor_id, mark, Value::Map(self.read_map()?))
            }
            _ => return Err(ComposeError::at(&location, "expected a value")),
        };
        let node = Node { location, merge_tag: mark, value };
        let anchored_bytes = if anchor == 0 { 0 } else { node.size().memory_bytes };
        self.budget.charge(node.own_bytes() + anchored_bytes).map_err(|error| error.with_location(&node.location))?;
        if anchor != 0 {
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    fn read_list(&mut self) -> Result<Vec<Node>> {
        let mut items = vec![];
        loop {
            match self.expect_event()? {
                (Event::SequenceEnd { .. }, _) => return Ok(items),
                (event, span) => items.push(self.read_node(event, span)?),
            }
        }
    }

    fn read_map(&mut self) -> Result<Map> {
        let (mut map, mut merged) = (Map::new(), vec![]);
        loop {
            let key = match self.expect_event()? {
                (Event::MappingEnd { .. }, _) => break,
                (event, span) => self.read_node(event, span)?,
            };
            let (event, span) = self.expect_event()?;
            let value = self.read_node(event, span)?;
            let name = match key.value {
                Value::Plain(name) if name == "<<" => {
                    merged.push(value);
                    continue;
                }
                // Text copied from web pages may contain non-breaking spaces, which YAML treats as part of the key.
                Value::Plain(name) if name.trim() != name => {
                    let words = format!("non-breaking space next to key `{}`", name.trim());
                    return Err(ComposeError::at(&key.location, words)
                        .hint("delete the character; it looks like a regular space"));
                }
                Value::Plain(name) | Value::Text(name) => name,
                other => {
                    return Err(ComposeError::at(
                        &key.location,
                        format!("expected a string as key, found {}", other.kind()),
                    ));
                }
            };
            if name.len() > KEY_BYTES_MAX {
                let message = format!("key length of {} bytes exceeds the limit of {KEY_BYTES_MAX}", name.len());
                return Err(ComposeError::at(&key.location, message));
            }
            if let Some(first) = map.get(&name) {
                let words = format!("duplicate key `{name}`, first defined on line {}", first.location.line);
                return Err(ComposeError::at(&key.location, words).hint("remove one of the definitions"));
            }
            map.insert(name, Node { location: key.location, ..value });
        }
        for value in merged {
            apply_merge_key(&mut map, value)?;
        }
        Ok(map)
    }
}

/// Merges the value of a `<<` key. The map's own entries take precedence, then those of earlier maps in a list.
fn apply_merge_key(map: &mut Map, value: Node) -> Result<()> {
    match value.value {
        Value::Null => Ok(()),
        Value::Map(more) => {
            for (key, node) in more {
                map.entry(key).or_insert(node);
            }
            Ok(())
        }
        Value::List(all) => all.into_iter().try_for_each(|one| apply_merge_key(map, one)),
        other => {
            Err(ComposeError::at(&value.location, format!("expected a mapping after `<<`, found {}", other.kind())))
        }
    }
}

/// Parses a YAML tag. Returns the merge behaviour, and whether the tag forces a string (`!!str`).
fn parse_tag(tag: Option<&Tag>, location: &Location) -> Result<(MergeTag, bool)> {
    let Some(tag) = tag else { return Ok((MergeTag::None, false)) };
    match tag.parts() {
        _ if tag.is_yaml_core_schema() => Ok((MergeTag::None, tag.core_suffix() == Some("str"))),
        ("!", "reset") => Ok((MergeTag::Reset, false)),
        ("!", "override") => Ok((MergeTag::Override, false)),
        _ => {
            Err(ComposeError::at(location, format!("unknown YAML tag {}", tag.original()))
                .hint("use !reset or !override"))
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(file: &str, text: &str) -> Result<Vec<Node>> {
        super::parse(file, text, &Budget::default())
    }

    fn root(text: &str) -> Node {
        parse("f", text).unwrap().remove(0)
    }

    fn error_for(text: &str) -> String {
        parse("f", text).unwrap_err().to_string()
    }

    #[test]
    fn scalars_keep_their_source_text() {
        let root = root("a: 1.10\nb: '010'\nc: yes\nd: 22:22\ne:\nf: ~\ng: !!str 5\nh: ''\n");
        let plain = |text: &str| Some(Value::Plain(text.into()));
        let value = |key: &str| root.map().unwrap().get(key).map(|node| node.value.clone());
        assert_eq!([value("a"), value("c"), value("d")], ["1.10", "yes", "22:22"].map(plain));
        assert_eq!([value("e"), value("f")], [Some(Value::Null), Some(Value::Null)]);
        let text = |text: &str| Some(Value::Text(text.into()));
        assert_eq!([value("b"), value("g"), value("h")], ["010", "5", ""].map(text));
        let location = &root.get("c").unwrap().location;
        assert_eq!((location.line, location.column), (3, 1));
    }

    #[test]
    fn anchors_and_merge_keys_share_values() {
        let root = root("x: &x {a: 1, b: 2}\ny: &y {b: 3, c: 4}\nz:\n  <<: [*x, *y]\n  a: 0\nw: *x\n");
        let z = root.get("z").unwrap();
        assert_eq!(["a", "b", "c"].map(|key| z.text_of(key)), [Some("0"), Some("2"), Some("4")]);
        assert_eq!(root.get("w"), root.get("x"));
        assert!(error_for("a: &a [*a]").contains("f:1:8: recursive YAML alias"), "{}", error_for("a: &a [*a]"));
        assert!(error_for("a: {<<: 5}").contains("expected a mapping after"));
    }

    #[test]
    fn nested_anchors_hit_size_and_depth_limits() {
        let mut text = String::from("a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n");
        for level in 1..9 {
            let before = format!("*a{}", level - 1);
            text.push_str(&format!("a{level}: &a{level} [{}]\n", [before.as_str(); 10].join(", ")));
        }
        assert!(error_for(&text).contains("exceeds the limit"), "{}", error_for(&text));
        let chain = |level: usize| format!("a{}: &a{0} [*a{level}]\n", level + 1);
        let deep: String = std::iter::once("a0: &a0 x\n".to_owned()).chain((0..500).map(chain)).collect();
        assert!(error_for(&deep).contains("anchor nesting exceeds"), "{}", error_for(&deep));
    }

    #[test]
    fn syntax_errors_have_a_location_and_cause() {
        let tab = parse("f", "services:\n\tweb:\n\t\timage: a\n").unwrap_err();
        assert!(tab.to_string().starts_with("f:2:1: tabs are not allowed"), "{tab}");
        for (text, expected) in [
            ("a: 1\nb: 2\na: 3\n", "f:3:1: duplicate key `a`, first defined on line 1"),
            ("a:\n  <<: *base\n", "f:2:7: undefined anchor &base"),
            ("a:\n  b:1\n  c: 2\n", "f:2:4: missing space after the colon"),
            ("a:\n  b\n    c: 2\n", "f:2:4: missing colon"),
            ("a: 1\n   b: 2\n", "f:2:4: inconsistent indentation"),
            ("a: 1: 2\n", "f:1:5: unexpected second colon on this line"),
            ("a: @b\n", "f:1:4: a value that starts with @ must be quoted"),
            ("a:\n  b\u{a0}: 1\n", "f:2:3: non-breaking space next to key `b`"),
            ("a:\n  b:\u{a0}1\n  c: 2\n", "f:2:4: non-breaking space after the colon"),
        ] {
            assert_eq!(error_for(text), expected, "{text}");
        }
        assert!(error_for("a: [1\nb: 2\n").starts_with("f:"));
        assert!(error_for("a: !secret x").contains("unknown YAML tag !secret"));
        assert!(error_for("? [a]\n: b\n").contains("expected a string as key"));
    }

    #[test]
    fn key_is_accepted_up_to_its_limit() {
        let key = "k".repeat(KEY_BYTES_MAX);
        assert_eq!(root(&format!("a: 1\n{key}: 2\n")).text_of(&key), Some("2"));
        assert_eq!(root(&format!("a: 1\n\"{key}\": 2\n")).text_of(&key), Some("2"));
        let error = parse("f", &format!("a: 1\n{key}k: 2\n")).unwrap_err().to_string();
        assert!(error.contains("exceeds the limit of 4096"), "{error}");
    }

    #[test]
    fn windows_line_ends_and_several_documents_are_read() {
        let all = parse("f", "a: 1\r\nb: |\r\n  x\r\n  y\r\n---\r\n# nothing\r\n---\r\na: 2\r\n").unwrap();
        assert_eq!((all.len(), all[0].text_of("b")), (2, Some("x\ny\n")));
        assert!(parse("f", "# nothing\n").unwrap().is_empty());
        assert_eq!(root("a: !reset\nb: !override [1]\n").get("b").unwrap().merge_tag, MergeTag::Override);
    }

    proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in "[a-c:\\-{}\\[\\]&*!|>'\"#<\t\n ]{0,60}") {
            let _ = parse("f", &text);
        }
    }
}
