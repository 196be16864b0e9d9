//! The compose schema as one table ([`service`], [`project`]): each key's value shape and support level. [`normalize`]
//! validates values against the table and expands them to long form, [`merge`] uses it to merge two files, and
//! [`print`] to order keys as Docker Compose does.

pub(crate) mod merge;
pub(crate) mod print;
pub(crate) mod project;
pub(crate) mod service;
pub(crate) mod short;
pub(crate) mod values;

use crate::budget::{Budget, VALUE_BYTES};
use crate::error::{ComposeError, Location, Result};
use crate::variables::Variables;
use crate::yaml::{Map, MergeTag, Node, Value};

/// A key, the shape of its value, and how far the cluster supports it.
pub(crate) type Key = (&'static str, Shape, Support);

/// How far the cluster supports a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Support {
    /// The plan may still warn about individual values.
    Supported,
    /// Ignored without a warning, since the key is irrelevant on a cluster.
    Ignored,
    /// Ignored with a warning, which gives this reason or alternative.
    Warn(&'static str),
    /// Causes an error, since the service cannot run as described. Holds the reason or an alternative.
    Rejected(&'static str),
}

/// Turns a short form into the long one.
pub(crate) type ExpandFn = fn(Node, &ParseContext<'_>) -> Result<Node>;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Shape {
    Any,
    Text,
    /// One of these words.
    OneOf(&'static [&'static str]),
    /// A path on this host.
    Path,
    Flag,
    Count,
    Number,
    /// Bytes, as in `512m`.
    Size,
    /// A duration, such as `1m30s`.
    Duration,
    /// A file mode, such as `0440`.
    Mode,
    /// A command and its arguments. When files are merged, the later command replaces the earlier one entirely.
    Command,
    /// A mapping from names to texts, or a list of `NAME=TEXT`.
    Pairs,
    /// Like `Pairs`, but a name without a value takes it from the process environment.
    Environment,
    /// A mapping from names to values of this shape.
    Named(&'static Shape),
    /// A mapping with these keys.
    Keys(&'static [Key]),
    /// Like `Keys`, for a mapping with a `driver` key. If a later file sets a different driver, its mapping replaces
    /// the earlier one instead of being merged.
    WithDriver(&'static [Key]),
    List(&'static ListSchema),
    /// The first shape if the value is a mapping, else the second one.
    Either(&'static Shape, &'static Shape),
    /// A value of this shape, which also has a short form.
    Short(ExpandFn, &'static Shape),
}

/// The items of a list, and how two lists are merged.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ListSchema {
    /// Expands an item to long form. One short item may yield several, such as a port range.
    pub expand: fn(Node, &ParseContext<'_>) -> Result<Vec<Node>>,
    /// The shape of an item's long form.
    pub item: Shape,
    /// The id of an item. When files are merged, an item replaces the former one with the same id.
    pub id: fn(&Node) -> Option<String>,
}

/// A list of texts without duplicates. A single text is read as a list of one.
pub(crate) const STRING_LIST: Shape = Shape::Short(short::one_or_more, &Shape::List(&STRING_ITEMS));
const STRING_ITEMS: ListSchema = ListSchema { expand: as_is, item: Shape::Text, id: text_id };

/// The `expand` function for list items that have no short syntax.
pub(crate) fn as_is(node: Node, _: &ParseContext<'_>) -> Result<Vec<Node>> {
    Ok(vec![node])
}

/// Identifies a string item by its text.
pub(crate) fn text_id(node: &Node) -> Option<String> {
    node.text().map(str::to_owned)
}

/// The `id` function for list items that never override each other. Exact duplicates are still removed.
pub(crate) fn no_id(_: &Node) -> Option<String> {
    None
}

/// The context in which a file's values are read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ParseContext<'a> {
    /// The folder that relative paths start from.
    pub folder: &'a str,
    /// The process environment, and variables from files such as `.env`.
    pub variables: &'a Variables,
    /// The project's memory budget.
    pub budget: &'a Budget,
}

impl ParseContext<'_> {
    /// Makes a path from a compose file absolute, expanding `~`.
    pub(crate) fn resolve_path(&self, path: &str) -> Result<String> {
        let home = self.variables.get("HOME").filter(|_| path == "~" || path.starts_with("~/"));
        self.budget.charge(home.map_or(self.folder.len(), String::len))?;
        Ok(match home {
            Some(home) => crate::files::join(home, path.trim_start_matches(['~', '/'])),
            None => crate::files::join(self.folder, path),
        })
    }
}

/// Validates a value against its shape, and expands it to long form with absolute paths.
pub(crate) fn normalize(shape: &Shape, node: Node, context: &ParseContext<'_>) -> Result<Node> {
    // There is nothing to check in a value that is empty or marked `!reset`.
    if node.merge_tag == MergeTag::Reset || node.value == Value::Null {
        return Ok(node);
    }
    let Node { location, merge_tag: mark, value } = node;
    let value = match shape {
        Shape::Any => value,
        Shape::Short(expand, shape) => {
            return normalize(shape, expand(Node { location, merge_tag: mark, value }, context)?, context);
        }
        Shape::Either(shape, _) if matches!(value, Value::Map(_)) => {
            return normalize(shape, Node { location, merge_tag: mark, value }, context);
        }
        Shape::Either(_, shape) => return normalize(shape, Node { location, merge_tag: mark, value }, context),
        Shape::Keys(keys) | Shape::WithDriver(keys) => {
            Value::Map(normalize_keys(keys, expect_map(&location, value)?, context)?)
        }
        Shape::Named(shape) => {
            let each = |(name, node): (String, Node)| {
                let node = normalize(shape, node, context).map_err(|error| error.within(&name))?;
                Ok((name, node))
            };
            Value::Map(expect_map(&location, value)?.into_iter().map(each).collect::<Result<_>>()?)
        }
        Shape::List(items) => Value::List(normalize_list(items, &location, value, context)?),
        Shape::Pairs => Value::Map(normalize_pairs(&location, value, &|_| Some(String::new()))?),
        Shape::Environment => {
            let pairs = normalize_pairs(&location, value, &|name| {
                context.budget.substitute(|| context.variables.get(name).cloned())
            })?;
            context.budget.check().map_err(|error| error.with_location(&location))?;
            Value::Map(pairs)
        }
        Shape::Command => {
            if let Value::Plain(line) | Value::Text(line) = &value {
                context.budget.charge(line.split_whitespace().count() * VALUE_BYTES)?;
            }
            Value::List(values::parse_command(&location, value)?)
        }
        scalar => values::parse_scalar(scalar, &location, value, context)?,
    };
    Ok(Node { location, merge_tag: mark, value })
}

fn expect_map(location: &Location, value: Value) -> Result<Map> {
    let hint = match &value {
        Value::Plain(text) if text.contains(':') => "add a regular space after the colon",
        _ => "put the keys on the following lines, or indent this line further",
    };
    match value {
        Value::Map(map) => Ok(map),
        other => {
            Err(ComposeError::at(location, format!("expected a mapping (KEY: VALUE), found {}", other.kind()))
                .hint(hint))
        }
    }
}

/// Turns unquoted numbers into text, so that a header value such as `1.10` is not sent to the cluster as `1.1`.
fn keep_number_spelling(node: &mut Node) {
    match &mut node.value {
        Value::Plain(text) if text.parse::<f64>().is_ok() => node.value = Value::Text(std::mem::take(text)),
        Value::List(items) => items.iter_mut().for_each(keep_number_spelling),
        Value::Map(map) => map.values_mut().for_each(keep_number_spelling),
        _ => {}
    }
}

fn normalize_keys(keys: &[Key], map: Map, context: &ParseContext<'_>) -> Result<Map> {
    let each = |(name, mut node): (String, Node)| {
        if name == "x-domains" {
            keep_number_spelling(&mut node);
        }
        let definition = keys.iter().find(|key| key.0 == name);
        let node = match definition {
            Some((_, shape, _)) => normalize(shape, node, context).map_err(|error| error.within(&name))?,
            None if name.starts_with("x-") => node,
            None => return Err(unknown_key(&name, keys, &node.location)),
        };
        Ok((name, node))
    };
    map.into_iter().map(each).collect()
}

/// The error for an unknown key. It suggests the known key with the closest spelling.
fn unknown_key(name: &str, keys: &[Key], location: &Location) -> ComposeError {
    let closest = keys.iter().map(|key| (strsim::damerau_levenshtein(name, key.0), key.0)).min();
    let hint = match closest {
        // Text copied from web pages and chats may have non-breaking spaces.
        _ if name.trim() != name => "remove the non-breaking space next to the key".to_owned(),
        Some((distance, key)) if distance * 3 <= name.len() => format!("did you mean `{key}`?"),
        _ => "check the indentation, or prefix custom keys with x-".to_owned(),
    };
    ComposeError::at(location, format!("unknown key `{name}`")).hint(hint)
}

fn normalize_list(
    items: &ListSchema,
    location: &Location,
    value: Value,
    context: &ParseContext<'_>,
) -> Result<Vec<Node>> {
    let Value::List(list) = value else {
        return Err(ComposeError::at(location, format!("expected a list (- ITEM), found {}", value.kind()))
            .hint("put each item on its own line, starting with a dash and a space"));
    };
    let mut all = Vec::with_capacity(list.len());
    for (at, node) in list.into_iter().enumerate() {
        let within = |error: ComposeError| error.within(&format!("[{at}]"));
        if node.value == Value::Null {
            return Err(within(ComposeError::at(&node.location, "empty list item")));
        }
        let mut charged_bytes = node.size().memory_bytes;
        for long in (items.expand)(node, context).map_err(within)? {
            let added_bytes = long.size().memory_bytes.saturating_sub(std::mem::take(&mut charged_bytes));
            context.budget.charge(added_bytes).map_err(|error| within(error.with_location(&long.location)))?;
            all.push(normalize(&items.item, long, context).map_err(within)?);
        }
    }
    let mut unique = vec![];
    merge::merge_list(&mut unique, all, items);
    Ok(unique)
}

/// Reads `Pairs` or `Environment` in either form. `fallback` supplies the value of a name that has none.
fn normalize_pairs(location: &Location, value: Value, fallback: &dyn Fn(&str) -> Option<String>) -> Result<Map> {
    let to_node =
        |location: &Location, text: Option<String>| Node::new(location, text.map_or(Value::Null, Value::Text));
    match value {
        Value::Map(map) => {
            let each = |(name, node): (String, Node)| match node.value {
                _ if node.merge_tag == MergeTag::Reset => Ok((name, node)),
                Value::Null => {
                    let text = fallback(&name);
                    Ok((name, to_node(&node.location, text)))
                }
                Value::Plain(text) | Value::Text(text) => Ok((name, to_node(&node.location, Some(text)))),
                other => Err(ComposeError::at(&node.location, format!("expected a string, found {}", other.kind()))
                    .within(&name)),
            };
            map.into_iter().map(each).collect()
        }
        Value::List(list) => {
            let each = |node: Node| {
                let Some(text) = node.text() else {
                    return Err(ComposeError::at(
                        &node.location,
                        format!("expected NAME=VALUE, found {}", node.value.kind()),
                    )
                    .hint("use `- NAME=VALUE`, or `NAME: VALUE` without the dash"));
                };
                let (name, text) = match text.split_once('=') {
                    Some((name, text)) => (name, Some(text.to_owned())),
                    None => (text, fallback(text)),
                };
                Ok((name.to_owned(), to_node(&node.location, text)))
            };
            list.into_iter().map(each).collect()
        }
        other => Err(ComposeError::at(
            location,
            format!("expected NAME: VALUE or a list of NAME=VALUE, found {}", other.kind()),
        )),
    }
}
