//! Reads a service's ingress routes from `x-domains` and the label `domain`. The cluster validates their values.

mod hints;

use crate::error::{Diagnostic, Level, Location};
use crate::yaml::{Node, Value};

#[rustfmt::skip]
const SCALAR_KEYS: &[&str] = &[
    "protocol", "timeout", "redirect", "sticky", "strip-prefix", "slash-redirect", "compress", "bearer", "preflight",
    "rate", "burst", "forward-auth", "max-body", "buffer", "keep-alive", "allow-http", "verify", "access-log", "source",
];
/// Keys with one value or a list. The option has the key's name in the singular.
const LIST_KEYS: &[&str] = &["open", "allow", "basic-auth", "auth-headers", "keep-headers", "verify-ca", "verify-pin"];
/// An empty value, as from an unset variable, must not leave the route open.
const ACCESS_KEYS: &[&str] = &["allow", "basic-auth", "forward-auth"];

struct Unexpected<'a> {
    location: &'a Location,
    message: String,
}

fn expected<'a>(node: &'a Node, what: &str) -> Unexpected<'a> {
    Unexpected { location: &node.location, message: format!("expected {what}, found {}", node.value.kind()) }
}

fn entries(service: &Node) -> impl Iterator<Item = &Node> {
    let label = service.get("labels").and_then(|labels| labels.get("domain"));
    let single = service.get("x-domains").filter(|node| !matches!(node.value, Value::List(_)));
    service.items("x-domains").iter().chain(label).chain(single).filter(|node| node.value != Value::Null)
}

/// Returns the entries of a spec's `domains`. `key_path` names the key in diagnostics.
pub(crate) fn read(service: &Node, key_path: &str, diagnostics: &mut Vec<Diagnostic>) -> Vec<String> {
    let mut routes = Vec::new();
    for node in entries(service) {
        match route(node) {
            // `check_passwords` reports it.
            Ok(route) if has_plain_password(&route) => {}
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

/// Refuses plain passwords in all services, since the cluster also stores those that a deployment does not select.
pub(crate) fn check_passwords(root: &Node, diagnostics: &mut Vec<Diagnostic>) {
    let message = "basic-auth needs USER:HASH from `smartnode ingress hash-password USER`, with $$ for $";
    for (key, service) in root.entries("services") {
        let key_path = &format!("services.{key}.x-domains");
        for node in entries(service).filter(|node| route(node).is_ok_and(|text| has_plain_password(&text))) {
            diagnostics.push(Diagnostic::at(Level::Refused, &node.location, key_path, message.to_owned()));
        }
    }
}

fn has_plain_password(route: &str) -> bool {
    route.split("basic-auth=").skip(1).any(|rest| rest.split_once(':').is_none_or(|(_, hash)| !hash.starts_with("$2")))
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
    for (key, value) in map {
        let is_null = value.value == Value::Null;
        match key.replace('_', "-").as_str() {
            name if ACCESS_KEYS.contains(&name) && (is_null || one_or_many(value).is_empty()) => {
                let message = format!("`{key}` is empty; remove the key to admit everyone");
                return Err(Unexpected { location: &value.location, message });
            }
            name if name == "domain" || is_null => {}
            name if LIST_KEYS.contains(&name) => {
                for item in one_or_many(value) {
                    add(name.trim_end_matches('s'), scalar(item)?);
                }
            }
            option @ ("headers" | "request-headers") => {
                for (name, values) in value.map().ok_or_else(|| expected(value, "a mapping of headers"))? {
                    for value in one_or_many(values) {
                        add(option.trim_end_matches('s'), format!("{name}: {}", scalar(value)?));
                    }
                }
            }
            name if SCALAR_KEYS.contains(&name) => add(name, scalar(value)?),
            _ => {
                let keys = [SCALAR_KEYS, LIST_KEYS].concat().join(", ");
                let message = format!("unknown key {key:?}: expected domain, {keys}, headers or request-headers");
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
