//! Reads a service's ingress routes from `x-domains` and the label `domain`. The cluster validates their values.

mod hints;

use crate::error::{Diagnostic, Level, Location};
use crate::yaml::{Node, Value};

const SCALAR_KEYS: [&str; 8] =
    ["protocol", "timeout", "redirect", "sticky", "strip-prefix", "compress", "bearer", "preflight"];

struct Unexpected<'a> {
    location: &'a Location,
    message: String,
}

fn expected<'a>(node: &'a Node, what: &str) -> Unexpected<'a> {
    Unexpected { location: &node.location, message: format!("expected {what}, found {}", node.value.kind()) }
}

/// Returns the entries of a spec's `domains`. `key_path` names the key in diagnostics.
pub(super) fn read(service: &Node, key_path: &str, diagnostics: &mut Vec<Diagnostic>) -> Vec<String> {
    let label = service.get("labels").and_then(|labels| labels.get("domain"));
    let single = service.get("x-domains").filter(|node| !matches!(node.value, Value::List(_)));
    let mut routes = Vec::new();
    for node in service.items("x-domains").iter().chain(label).chain(single).filter(|node| node.value != Value::Null) {
        match route(node) {
            Ok(route) if routes.contains(&route) => {}
            Ok(route) => routes.push(route),
            Err(error) => diagnostics.push(Diagnostic::at(Level::Refused, error.location, key_path, error.message)),
        }
    }
    if routes.is_empty() && service.get("x-domains").is_none() {
        diagnostics.extend(hints::suggest(service, key_path));
    }
    routes
}

/// Converts the long syntax to the short one.
fn route(node: &Node) -> Result<String, Unexpected<'_>> {
    let Some(map) = node.map() else { return scalar(node) };
    let mut route = scalar(node.get("domain").ok_or_else(|| Unexpected {
        location: &node.location,
        message: "missing key `domain`; quote a one-line route that contains \": \"".to_owned(),
    })?)?;
    let mut add = |name: &str, value: String| {
        route.push_str(&format!(" {name}=\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\"")));
    };
    for (key, value) in map.iter().filter(|(_, value)| value.value != Value::Null) {
        match key.replace('_', "-").as_str() {
            "domain" => {}
            "open" => one_or_many(value).iter().try_for_each(|path| scalar(path).map(|path| add("open", path)))?,
            "headers" => {
                for (name, values) in value.map().ok_or_else(|| expected(value, "a mapping of headers"))? {
                    for value in one_or_many(values) {
                        add("header", format!("{name}: {}", scalar(value)?));
                    }
                }
            }
            name if SCALAR_KEYS.contains(&name) => add(name, scalar(value)?),
            _ => {
                let message =
                    format!("unknown key {key:?}: expected domain, {}, open or headers", SCALAR_KEYS.join(", "));
                return Err(Unexpected { location: &value.location, message });
            }
        }
    }
    Ok(route)
}

fn one_or_many(node: &Node) -> &[Node] {
    if let Value::List(items) = &node.value { items } else { std::slice::from_ref(node) }
}

fn scalar(node: &Node) -> Result<String, Unexpected<'_>> {
    match &node.value {
        Value::Null => Ok(String::new()),
        Value::Plain(text) | Value::Text(text) => Ok(text.trim().to_owned()),
        Value::Flag(flag) => Ok(flag.to_string()),
        Value::Count(count) => Ok(count.to_string()),
        Value::Number(number) => Ok(number.to_string()),
        Value::List(_) | Value::Map(_) => Err(expected(node, "a single value")),
    }
}
