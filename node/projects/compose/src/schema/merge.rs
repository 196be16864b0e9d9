//! Merges two compose files. Entries from the later file extend or override those of the earlier one.

use std::collections::BTreeMap;

use super::{Key, ListSchema, Shape};
use crate::yaml::{Map, MergeTag, Node, Value};

/// Merges two values in long form.
pub(crate) fn merge(shape: &Shape, former: Node, node: Node) -> Node {
    if node.merge_tag == MergeTag::Override {
        return node;
    }
    let location = node.location.clone();
    let value = match (shape, former.value, node.value) {
        (Shape::Short(_, shape), base, overlay) => {
            let (base, overlay) = (Node { value: base, ..former }, Node { value: overlay, ..node });
            return merge(shape, base, overlay);
        }
        // A null command resets to the image's default. Elsewhere, null changes nothing.
        (Shape::Command, _, Value::Null) => Value::Null,
        (_, base, Value::Null) => base,
        (Shape::Keys(keys), Value::Map(base), Value::Map(overlay)) => {
            Value::Map(merge_maps(&|name| shape_of(keys, name), base, overlay))
        }
        (Shape::WithDriver(_), Value::Map(base), Value::Map(overlay)) if drivers_differ(&base, &overlay) => {
            Value::Map(overlay)
        }
        (Shape::WithDriver(keys), Value::Map(base), Value::Map(overlay)) => {
            Value::Map(merge_maps(&|name| shape_of(keys, name), base, overlay))
        }
        (Shape::Named(shape), Value::Map(base), Value::Map(overlay)) => {
            Value::Map(merge_maps(&|_| **shape, base, overlay))
        }
        (Shape::Pairs | Shape::Environment, Value::Map(mut base), Value::Map(overlay)) => {
            for (name, node) in overlay {
                match node.merge_tag {
                    MergeTag::Reset => drop(base.remove(&name)),
                    _ => drop(base.insert(name, node)),
                }
            }
            Value::Map(base)
        }
        (Shape::List(items), Value::List(mut base), Value::List(overlay)) => {
            merge_list(&mut base, overlay, items);
            Value::List(base)
        }
        (_, _, overlay) => overlay,
    };
    Node { location, merge_tag: MergeTag::None, value }
}

fn shape_of(keys: &[Key], name: &str) -> Shape {
    keys.iter().find(|key| key.0 == name).map_or(Shape::Any, |key| key.1)
}

fn drivers_differ(base: &Map, overlay: &Map) -> bool {
    let driver = |map: &Map| map.get("driver").and_then(Node::text).map(str::to_owned);
    matches!((driver(base), driver(overlay)), (Some(base), Some(overlay)) if base != overlay)
}

fn merge_maps(shape: &dyn Fn(&str) -> Shape, mut base: Map, overlay: Map) -> Map {
    for (name, node) in overlay {
        match (base.remove(&name), node.merge_tag) {
            (_, MergeTag::Reset) => {}
            (Some(former), _) => {
                let merged = merge(&shape(&name), former, node);
                base.insert(name, merged);
            }
            (None, _) => {
                base.insert(name, node);
            }
        }
    }
    base
}

/// Merges `more` into `list`. An item replaces an existing item with the same id, and is appended otherwise.
pub(crate) fn merge_list(list: &mut Vec<Node>, more: Vec<Node>, items: &ListSchema) {
    let numbered = list.iter().enumerate();
    let mut indexes: BTreeMap<String, usize> =
        numbered.filter_map(|(at, node)| Some(((items.id)(node)?, at))).collect();
    for node in more {
        let at = match (items.id)(&node) {
            Some(id) => *indexes.entry(id).or_insert(list.len()),
            None => list.iter().position(|overlay| *overlay == node).unwrap_or(list.len()),
        };
        match list.get_mut(at) {
            Some(former) => *former = node,
            None => list.push(node),
        }
    }
}

/// Removes values tagged `!reset`, and clears all merge tags. Call this after the last merge into the node.
pub(crate) fn apply_resets(node: &mut Node) {
    node.merge_tag = MergeTag::None;
    match &mut node.value {
        Value::List(list) => {
            list.retain(|item| item.merge_tag != MergeTag::Reset);
            list.iter_mut().for_each(apply_resets);
        }
        Value::Map(map) => {
            map.retain(|_, item| item.merge_tag != MergeTag::Reset);
            map.values_mut().for_each(apply_resets);
        }
        _ => {}
    }
}
