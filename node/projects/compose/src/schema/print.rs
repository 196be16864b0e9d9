//! Formats a resolved project like `docker compose config`: long syntax, the same key order, and `$` escaped as `$$`.

use serde::ser::{Serialize, SerializeMap, SerializeSeq, Serializer};

use super::short::UNKNOWN_OPTION_KEY;
use super::{Key, Shape};
use crate::yaml::{Node, Value};

/// A value whose keys are in the order of printing.
#[derive(Debug, Clone, PartialEq)]
pub enum OrderedValue {
    Null,
    Flag(bool),
    Count(i64),
    Number(f64),
    Text(String),
    List(Vec<OrderedValue>),
    Map(Vec<(String, OrderedValue)>),
}

impl Serialize for OrderedValue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            OrderedValue::Null => serializer.serialize_none(),
            OrderedValue::Flag(flag) => serializer.serialize_bool(*flag),
            OrderedValue::Count(count) => serializer.serialize_i64(*count),
            OrderedValue::Number(number) => serializer.serialize_f64(*number),
            OrderedValue::Text(text) => serializer.serialize_str(text),
            OrderedValue::List(list) => {
                let mut items = serializer.serialize_seq(Some(list.len()))?;
                list.iter().try_for_each(|item| items.serialize_element(item))?;
                items.end()
            }
            OrderedValue::Map(map) => {
                let mut entries = serializer.serialize_map(Some(map.len()))?;
                map.iter().try_for_each(|(key, item)| entries.serialize_entry(key, item))?;
                entries.end()
            }
        }
    }
}

/// Converts a value in long form to an [`OrderedValue`] for printing.
pub(crate) fn to_ordered(shape: &Shape, node: &Node) -> OrderedValue {
    match (shape, &node.value) {
        (Shape::Short(_, shape), _) => to_ordered(shape, node),
        (Shape::Either(shape, _), Value::Map(_)) => to_ordered(shape, node),
        (_, Value::Null) => OrderedValue::Null,
        (_, Value::Flag(flag)) => OrderedValue::Flag(*flag),
        (_, Value::Count(count)) => OrderedValue::Count(*count),
        (_, Value::Number(number)) => number_value(*number),
        (_, Value::Text(text)) => OrderedValue::Text(text.replace('$', "$$")),
        (_, Value::Plain(text)) => infer_scalar(text),
        (_, Value::List(list)) => {
            let item = if let Shape::List(items) = shape { items.item } else { Shape::Any };
            OrderedValue::List(list.iter().map(|node| to_ordered(&item, node)).collect())
        }
        (Shape::Keys(keys) | Shape::WithDriver(keys), Value::Map(_)) => OrderedValue::Map(ordered_entries(keys, node)),
        (_, Value::Map(map)) => {
            let item = if let Shape::Named(shape) = shape { **shape } else { Shape::Any };
            OrderedValue::Map(map.iter().map(|(key, node)| (key.clone(), to_ordered(&item, node))).collect())
        }
    }
}

fn ordered_entries(keys: &[Key], node: &Node) -> Vec<(String, OrderedValue)> {
    let standard =
        keys.iter().filter_map(|(key, shape, _)| Some(((*key).to_owned(), to_ordered(shape, node.get(key)?))));
    let extensions =
        node.map().into_iter().flatten().filter(|(key, _)| key.starts_with("x-") && key.as_str() != UNKNOWN_OPTION_KEY);
    let extensions = extensions.map(|(key, node)| (key.clone(), to_ordered(&Shape::Any, node)));
    let is_non_empty = |(_, item): &(String, OrderedValue)| *item != OrderedValue::List(vec![]);
    standard.chain(extensions).filter(is_non_empty).collect()
}

fn number_value(number: f64) -> OrderedValue {
    if number.fract() == 0.0 && number.abs() < 1e15 {
        OrderedValue::Count(number as i64)
    } else {
        OrderedValue::Number(number)
    }
}

/// Infers the type of an unquoted scalar as YAML does, where no shape defines it.
fn infer_scalar(text: &str) -> OrderedValue {
    let is_decimal = |text: &str| text.trim_start_matches('-').starts_with(|first: char| first.is_ascii_digit());
    match text {
        "true" | "True" | "TRUE" => OrderedValue::Flag(true),
        "false" | "False" | "FALSE" => OrderedValue::Flag(false),
        _ => match (text.parse(), text.parse::<f64>()) {
            (Ok(count), _) => OrderedValue::Count(count),
            (_, Ok(number)) if is_decimal(text) && number.is_finite() => number_value(number),
            _ => OrderedValue::Text(text.replace('$', "$$")),
        },
    }
}
