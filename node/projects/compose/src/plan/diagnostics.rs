//! Reports keys that the cluster ignores or rejects, with their locations.

use crate::error::{Diagnostic, Level};
use crate::schema::{Shape, Support};
use crate::yaml::{Node, Value};

/// Adds a diagnostic for each unsupported key below a value.
pub(crate) fn check_support(shape: &Shape, node: &Node, path: &str, diagnostics: &mut Vec<Diagnostic>) {
    match (shape, &node.value) {
        (Shape::Short(_, shape), _) => check_support(shape, node, path, diagnostics),
        (Shape::Either(shape, _), Value::Map(_)) => check_support(shape, node, path, diagnostics),
        (Shape::Keys(keys) | Shape::WithDriver(keys), Value::Map(_)) => {
            for (name, shape, support) in *keys {
                let Some(node) = node.get(name).filter(|node| has_effect(node)) else { continue };
                let path = if path.is_empty() { (*name).to_owned() } else { format!("{path}.{name}") };
                report(support, node, &path, diagnostics);
                if matches!(support, Support::Supported) {
                    check_support(shape, node, &path, diagnostics);
                }
            }
        }
        (Shape::Named(shape), Value::Map(map)) => {
            map.iter().for_each(|(name, node)| check_support(shape, node, &format!("{path}.{name}"), diagnostics));
        }
        (Shape::List(items), Value::List(list)) => {
            list.iter().for_each(|node| check_support(&items.item, node, path, diagnostics));
        }
        _ => {}
    }
}

fn report(support: &Support, node: &Node, path: &str, diagnostics: &mut Vec<Diagnostic>) {
    let (level, message) = match support {
        Support::Supported | Support::Ignored => return,
        Support::Warn(why) => (Level::Warning, format!("ignored; {why}")),
        Support::Rejected(why) => (Level::Refused, format!("not supported; {why}")),
    };
    diagnostics.push(Diagnostic::at(level, &node.location, path, message));
}

/// Whether a value enables anything. `false` and empty collections do not.
fn has_effect(node: &Node) -> bool {
    match &node.value {
        Value::Null | Value::Flag(false) => false,
        Value::List(list) => !list.is_empty(),
        Value::Map(map) => !map.is_empty(),
        _ => true,
    }
}
