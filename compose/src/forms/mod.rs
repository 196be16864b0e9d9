//! The keys of compose files as one table ([`service`], [`project`]): for each key the shape of its value, and how far
//! the cluster supports it. [`take`] checks values against the table and brings them into their long form, [`merge`]
//! joins two files by it, and [`print`] takes from it the order in which Docker Compose prints keys.

pub mod merge;
pub mod print;
pub mod project;
pub mod service;
pub(crate) mod short;
pub mod values;

use crate::budget::{Budget, VALUE_BYTES};
use crate::problem::{Place, Problem, Result};
use crate::variables::Variables;
use crate::yaml::{Map, Mark, Node, Value};

/// A key, the shape of its value, and how far the cluster supports it.
pub type Key = (&'static str, Shape, Support);

/// How far the cluster supports a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Support {
    /// Supported. The plan warns of single values that are not.
    Done,
    /// Ignored without a warning: on a cluster, nobody misses the key's effect.
    Moot,
    /// Ignored with a warning, which gives this reason or alternative.
    Without(&'static str),
    /// An error, since the service cannot run as described: the reason, or an alternative.
    Refused(&'static str),
}

/// Turns a short form into the long one.
pub type Lengthen = fn(Node, &Site<'_>) -> Result<Node>;

/// The shape of a value.
#[derive(Debug, Clone, Copy)]
pub enum Shape {
    /// Any value.
    Any,
    /// A text.
    Text,
    /// One of these words.
    Word(&'static [&'static str]),
    /// A path of this host.
    Path,
    /// Yes or no.
    Flag,
    /// A whole number.
    Count,
    /// A number.
    Number,
    /// Bytes, as in `512m`.
    Size,
    /// A time, as in `1m30s`.
    Span,
    /// Access rights, as in `0440`.
    Mode,
    /// A program and its arguments. When files are merged, the later command replaces the former one as a whole.
    Command,
    /// A mapping from names to texts, or a list of `NAME=TEXT`.
    Pairs,
    /// Like `Pairs`, and a name without a text takes its value from the environment of this program.
    Environment,
    /// A mapping from names to values of this shape.
    Named(&'static Shape),
    /// A mapping with these keys.
    Keys(&'static [Key]),
    /// A mapping with these keys and a `driver`. When files are merged, a mapping with another driver replaces the
    /// former one as a whole.
    Driven(&'static [Key]),
    /// A list.
    List(&'static Items),
    /// The first shape if the value is a mapping, else the second one.
    Either(&'static Shape, &'static Shape),
    /// A value of this shape, which also has a short form.
    Short(Lengthen, &'static Shape),
}

/// The items of a list, and how two lists are merged.
#[derive(Debug, Clone, Copy)]
pub struct Items {
    /// Gives the long form of an item. A short one may stand for several, such as a range of ports.
    pub long: fn(Node, &Site<'_>) -> Result<Vec<Node>>,
    /// The shape of an item's long form.
    pub item: Shape,
    /// The id of an item. When files are merged, an item replaces the former one with the same id.
    pub id: fn(&Node) -> Option<String>,
}

/// A list of texts without duplicates. A single text is read as a list of one.
pub const WORDS: Shape = Shape::Short(short::one_or_more, &Shape::List(&WORD));
const WORD: Items = Items { long: as_is, item: Shape::Text, id: whole };

/// Long form of an item that has no short form.
pub fn as_is(node: Node, _: &Site<'_>) -> Result<Vec<Node>> {
    Ok(vec![node])
}

/// Id of an item that is a text: the text itself.
pub fn whole(node: &Node) -> Option<String> {
    node.text().map(str::to_owned)
}

/// Id of items that never replace each other. Equal items are still listed once.
pub fn nothing(_: &Node) -> Option<String> {
    None
}

/// The context in which a file's values are read.
#[derive(Debug, Clone, Copy)]
pub struct Site<'a> {
    /// The folder that relative paths start from.
    pub folder: &'a str,
    /// The environment of this program, and the variables of files such as `.env`.
    pub variables: &'a Variables,
    /// The project's memory budget.
    pub budget: &'a Budget,
}

impl Site<'_> {
    /// The absolute path for one that a file names. `~` is the user's home.
    pub fn path(&self, path: &str) -> Result<String> {
        let home = self.variables.get("HOME").filter(|_| path == "~" || path.starts_with("~/"));
        self.budget.charge(home.map_or(self.folder.len(), String::len))?;
        Ok(match home {
            Some(home) => crate::files::join(home, path.trim_start_matches(['~', '/'])),
            None => crate::files::join(self.folder, path),
        })
    }
}

/// Checks a value against its shape, and brings it into its long form with absolute paths.
///
/// # Errors
/// The first value that does not have the expected shape.
pub fn take(shape: &Shape, node: Node, site: &Site<'_>) -> Result<Node> {
    // There is nothing to check in a value that is empty or marked `!reset`.
    if node.mark == Mark::Reset || node.value == Value::Null {
        return Ok(node);
    }
    let Node { place, mark, value } = node;
    let value = match shape {
        Shape::Any => value,
        Shape::Short(long, shape) => return take(shape, long(Node { place, mark, value }, site)?, site),
        Shape::Either(shape, _) if matches!(value, Value::Map(_)) => {
            return take(shape, Node { place, mark, value }, site);
        }
        Shape::Either(_, shape) => return take(shape, Node { place, mark, value }, site),
        Shape::Keys(keys) | Shape::Driven(keys) => Value::Map(keyed(keys, entries(&place, value)?, site)?),
        Shape::Named(shape) => {
            let each = |(name, node): (String, Node)| {
                let node = take(shape, node, site).map_err(|error| error.within(&name))?;
                Ok((name, node))
            };
            Value::Map(entries(&place, value)?.into_iter().map(each).collect::<Result<_>>()?)
        }
        Shape::List(items) => Value::List(listed(items, &place, value, site)?),
        Shape::Pairs => Value::Map(pairs(&place, value, &|_| Some(String::new()))?),
        Shape::Environment => {
            let pairs = pairs(&place, value, &|name| site.budget.substitute(|| site.variables.get(name).cloned()))?;
            site.budget.check().map_err(|error| error.placed(&place))?;
            Value::Map(pairs)
        }
        Shape::Command => {
            if let Value::Plain(line) | Value::Text(line) = &value {
                site.budget.charge(line.split_whitespace().count() * VALUE_BYTES)?;
            }
            Value::List(values::command(&place, value)?)
        }
        scalar => values::scalar(scalar, &place, value, site)?,
    };
    Ok(Node { place, mark, value })
}

fn entries(place: &Place, value: Value) -> Result<Map> {
    let hint = match &value {
        Value::Plain(text) if text.contains(':') => "write a plain space behind the colon",
        _ => "it has its keys in the lines below; or has this line to be indented further?",
    };
    match value {
        Value::Map(map) => Ok(map),
        other => Err(Problem::at(place, format!("expected a mapping (KEY: VALUE), found {}", other.kind())).hint(hint)),
    }
}

fn keyed(keys: &[Key], map: Map, site: &Site<'_>) -> Result<Map> {
    let each = |(name, node): (String, Node)| {
        let known = keys.iter().find(|key| key.0 == name);
        let node = match known {
            Some((_, shape, _)) => take(shape, node, site).map_err(|error| error.within(&name))?,
            None if name.starts_with("x-") => node,
            None => return Err(unknown(&name, keys, &node.place)),
        };
        Ok((name, node))
    };
    map.into_iter().map(each).collect()
}

/// The error for an unknown key. It suggests the known key with the closest spelling.
fn unknown(name: &str, keys: &[Key], place: &Place) -> Problem {
    let near = keys.iter().map(|key| (strsim::damerau_levenshtein(name, key.0), key.0)).min();
    let hint = match near {
        // Text copied from web pages and chats may have non-breaking spaces.
        _ if name.trim() != name => "a space beside it is no plain one: type it anew".to_owned(),
        Some((distance, key)) if distance * 3 <= name.len() => format!("did you mean `{key}`?"),
        _ => "keys of your own begin with x-; another key may have to be indented differently".to_owned(),
    };
    Problem::at(place, format!("`{name}` is no key that is known here")).hint(hint)
}

fn listed(items: &Items, place: &Place, value: Value, site: &Site<'_>) -> Result<Vec<Node>> {
    let Value::List(list) = value else {
        return Err(Problem::at(place, format!("expected a list (- ITEM), found {}", value.kind()))
            .hint("write each item into a line of its own, behind a dash and a space"));
    };
    let mut all = Vec::with_capacity(list.len());
    for (at, node) in list.into_iter().enumerate() {
        let within = |error: Problem| error.within(&format!("[{at}]"));
        if node.value == Value::Null {
            return Err(within(Problem::at(&node.place, "an item is empty")));
        }
        let mut charged_bytes = node.size().memory_bytes;
        for long in (items.long)(node, site).map_err(within)? {
            let added_bytes = long.size().memory_bytes.saturating_sub(std::mem::take(&mut charged_bytes));
            site.budget.charge(added_bytes).map_err(|error| within(error.placed(&long.place)))?;
            all.push(take(&items.item, long, site).map_err(within)?);
        }
    }
    let mut taken = vec![];
    merge::add(&mut taken, all, items);
    Ok(taken)
}

/// Reads `Pairs` or `Environment` in either form. `lone` gives the text for a name without one.
fn pairs(place: &Place, value: Value, lone: &dyn Fn(&str) -> Option<String>) -> Result<Map> {
    let given = |place: &Place, text: Option<String>| Node::new(place, text.map_or(Value::Null, Value::Text));
    match value {
        Value::Map(map) => {
            let each = |(name, node): (String, Node)| match node.value {
                _ if node.mark == Mark::Reset => Ok((name, node)),
                Value::Null => {
                    let text = lone(&name);
                    Ok((name, given(&node.place, text)))
                }
                Value::Plain(text) | Value::Text(text) => Ok((name, given(&node.place, Some(text)))),
                other => {
                    Err(Problem::at(&node.place, format!("expected a text, found {}", other.kind())).within(&name))
                }
            };
            map.into_iter().map(each).collect()
        }
        Value::List(list) => {
            let each = |node: Node| {
                let Some(text) = node.text() else {
                    return Err(Problem::at(&node.place, format!("expected NAME=VALUE, found {}", node.value.kind()))
                        .hint("without the dash, NAME: VALUE is good, too"));
                };
                let (name, text) = match text.split_once('=') {
                    Some((name, text)) => (name, Some(text.to_owned())),
                    None => (text, lone(text)),
                };
                Ok((name.to_owned(), given(&node.place, text)))
            };
            list.into_iter().map(each).collect()
        }
        other => {
            Err(Problem::at(place, format!("expected NAME: VALUE or a list of NAME=VALUE, found {}", other.kind())))
        }
    }
}
