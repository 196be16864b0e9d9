//! Expands Compose's short syntax to long syntax.

use std::ops::RangeInclusive;

use super::ParseContext;
use crate::budget::MAP_BYTES;
use crate::error::{ComposeError, Location, Result};
use crate::yaml::{Map, MergeTag, Node, Value};

/// Maximum number of ports that a service can publish.
pub(crate) const PORTS_MAX: usize = 256;
/// Carries the last unknown option of a mount to the plan, which reports it. Never printed.
pub(crate) const UNKNOWN_OPTION_KEY: &str = "x-smartnode-unknown-option";

fn entry(location: &Location, key: &str, value: Value) -> (String, Node) {
    (key.to_owned(), Node::new(location, value))
}

fn text_entry(location: &Location, key: &str, text: &str) -> (String, Node) {
    entry(location, key, Value::Text(text.to_owned()))
}

/// Builds the mapping that replaces a scalar node, keeping its location and tag.
fn to_mapping(node: &Node, entries: impl IntoIterator<Item = (String, Node)>) -> Node {
    Node {
        location: node.location.clone(),
        merge_tag: node.merge_tag,
        value: Value::Map(entries.into_iter().collect()),
    }
}

/// Adds defaults for keys that are absent.
fn with_defaults(mut node: Node, defaults: &[(&str, Value)]) -> Node {
    let location = node.location.clone();
    if let Value::Map(map) = &mut node.value {
        for (key, value) in defaults {
            map.entry((*key).to_owned()).or_insert_with(|| Node::new(&location, value.clone()));
        }
    }
    node
}

/// Wraps a single string in a one-element list.
pub(crate) fn one_or_more(node: Node, _: &ParseContext<'_>) -> Result<Node> {
    match node.value {
        Value::Plain(_) | Value::Text(_) => {
            Ok(Node { location: node.location.clone(), merge_tag: node.merge_tag, value: Value::List(vec![node]) })
        }
        _ => Ok(node),
    }
}

/// Turns a list of names into a mapping with null values.
pub(crate) fn expand_names(node: Node, _: &ParseContext<'_>) -> Result<Node> {
    let Value::List(list) = &node.value else { return Ok(node) };
    let each = |item: &Node| match item.text() {
        Some(name) => Ok(entry(&item.location, name, Value::Null)),
        None => Err(ComposeError::at(&item.location, format!("expected a name, found {}", item.value.kind()))),
    };
    let entries = list.iter().map(each).collect::<Result<Vec<_>>>()?;
    Ok(to_mapping(&node, entries))
}

/// Expands `depends_on: [SERVICE]`. The condition defaults to `service_started`.
pub(crate) fn expand_depends_on(node: Node, context: &ParseContext<'_>) -> Result<Node> {
    let mut node = expand_names(node, context)?;
    if let Value::Map(map) = &mut node.value {
        for item in map.values_mut().filter(|item| item.merge_tag != MergeTag::Reset) {
            if item.value == Value::Null {
                item.value = Value::Map(Map::new());
            }
            if item.map().is_some_and(Map::is_empty) {
                context.budget.charge(MAP_BYTES)?;
            }
            let started = Value::Text("service_started".into());
            *item = with_defaults(item.clone(), &[("condition", started), ("required", Value::Flag(true))]);
        }
    }
    Ok(node)
}

/// Expands `build: CONTEXT`, and makes the context path absolute unless it is a URL.
pub(crate) fn expand_build(node: Node, parse_context: &ParseContext<'_>) -> Result<Node> {
    let mut node = match node.text() {
        Some(context) => to_mapping(&node, [text_entry(&node.location, "context", context)]),
        None => node,
    };
    if let Some(Value::Plain(context) | Value::Text(context)) = value_mut(&mut node, "context")
        && !is_remote(context)
    {
        *context = parse_context.resolve_path(context)?;
    }
    Ok(node)
}

fn value_mut<'a>(node: &'a mut Node, key: &str) -> Option<&'a mut Value> {
    match &mut node.value {
        Value::Map(map) => map.get_mut(key).map(|node| &mut node.value),
        _ => None,
    }
}

/// Whether a build context or an extended file is a URL rather than a local path.
pub(crate) fn is_remote(path: &str) -> bool {
    path.contains("://") || ["git@", "github.com/"].iter().any(|start| path.starts_with(start))
}

/// `extends: SERVICE`.
pub(crate) fn expand_extends(node: Node, _: &ParseContext<'_>) -> Result<Node> {
    Ok(match node.text() {
        Some(service) => to_mapping(&node, [text_entry(&node.location, "service", service)]),
        None => node,
    })
}

/// `include: [FILE]`.
pub(crate) fn expand_include(node: Node, _: &ParseContext<'_>) -> Result<Vec<Node>> {
    Ok(vec![match node.text() {
        Some(path) => to_mapping(&node, [text_entry(&node.location, "path", path)]),
        None => node,
    }])
}

/// `env_file: [FILE]`.
pub(crate) fn expand_env_file(node: Node, _: &ParseContext<'_>) -> Result<Vec<Node>> {
    let node = match node.text() {
        Some(path) => to_mapping(&node, [text_entry(&node.location, "path", path)]),
        None => node,
    };
    Ok(vec![with_defaults(node, &[("required", Value::Flag(true))])])
}

/// Expands `healthcheck.test: COMMAND` to `[CMD-SHELL, COMMAND]`.
pub(crate) fn expand_health_test(node: Node, _: &ParseContext<'_>) -> Result<Node> {
    Ok(match node.text() {
        Some(line) => {
            let args = ["CMD-SHELL", line].map(|word| Node::from_text(&node.location, word));
            Node { location: node.location.clone(), merge_tag: node.merge_tag, value: Value::List(args.into()) }
        }
        None => node,
    })
}

/// Normalizes `extra_hosts` to a list of `NAME=ADDRESS`. Also accepts `NAME:ADDRESS`, or a mapping from names to one or
/// more addresses.
pub(crate) fn expand_hosts(node: Node, context: &ParseContext<'_>) -> Result<Node> {
    for (name, addresses) in node.map().into_iter().flatten() {
        context.budget.charge(name.len() * addresses.list().len())?;
    }
    let lines: Vec<Node> = match &node.value {
        Value::Map(map) => map
            .iter()
            .flat_map(|(name, addresses)| {
                let each = if addresses.text().is_some() { std::slice::from_ref(addresses) } else { addresses.list() };
                each.iter().map(move |one| {
                    Node::from_text(&one.location, format!("{name}={}", one.text().unwrap_or_default()))
                })
            })
            .collect(),
        Value::List(list) => {
            let each = |item: &Node| match item.text() {
                Some(line) if !line.contains('=') => Node::from_text(&item.location, line.replacen(':', "=", 1)),
                _ => item.clone(),
            };
            list.iter().map(each).collect()
        }
        _ => return Ok(node),
    };
    Ok(Node { location: node.location.clone(), merge_tag: node.merge_tag, value: Value::List(lines) })
}

/// Converts the legacy `external: {name: NAME}` to `external: true` and `name: NAME`.
pub(crate) fn expand_external(mut node: Node, _: &ParseContext<'_>) -> Result<Node> {
    let Value::Map(map) = &mut node.value else { return Ok(node) };
    let Some(external) = map.get("external").filter(|external| external.map().is_some()).cloned() else {
        return Ok(node);
    };
    map.insert("external".into(), Node::new(&external.location, Value::Flag(true)));
    if let Some(name) = external.get("name") {
        map.insert("name".into(), name.clone());
    }
    Ok(node)
}

/// `configs: [NAME]` and `secrets: [NAME]`.
pub(crate) fn expand_source(node: Node, _: &ParseContext<'_>) -> Result<Vec<Node>> {
    Ok(vec![match node.text() {
        Some(name) => to_mapping(&node, [text_entry(&node.location, "source", name)]),
        None => node,
    }])
}

/// Expands `devices: [SOURCE:TARGET:PERMISSIONS]`.
pub(crate) fn expand_device(node: Node, _: &ParseContext<'_>) -> Result<Vec<Node>> {
    let node = match node.text() {
        Some(line) => {
            let parts: Vec<&str> = line.splitn(3, ':').collect();
            let (source, target, permissions) = match parts[..] {
                [source, target, permissions] => (source, target, permissions),
                [source, target] if target.starts_with('/') => (source, target, "rwm"),
                [source, permissions] => (source, source, permissions),
                _ => (line, line, "rwm"),
            };
            let location = &node.location;
            let entries = [
                text_entry(location, "source", source),
                text_entry(location, "target", target),
                text_entry(location, "permissions", permissions),
            ];
            to_mapping(&node, entries)
        }
        None => node,
    };
    Ok(vec![node])
}

/// Expands `volumes: [SOURCE:TARGET:OPTIONS]`. A source that is a path makes it a bind mount.
pub(crate) fn expand_mount(node: Node, context: &ParseContext<'_>) -> Result<Vec<Node>> {
    let node = match node.text() {
        Some(line) => {
            let entries = parse_mount(&node.location, line)?;
            to_mapping(&node, entries)
        }
        None => node,
    };
    let Some(target) = node.text_of("target") else {
        return Err(ComposeError::at(&node.location, "missing required key `target` (the path in the machine)"));
    };
    if !target.starts_with('/') {
        let message = format!("invalid mount target {target:?}: expected an absolute path");
        return Err(ComposeError::at(&node.location, message).hint("use the format SOURCE:/PATH"));
    }
    let kind = node.text_of("type").unwrap_or("volume").to_owned();
    let mut node = node;
    if kind == "bind" {
        match value_mut(&mut node, "source") {
            Some(Value::Plain(source) | Value::Text(source)) if !is_windows_path(source) => {
                *source = context.resolve_path(source)?
            }
            Some(_) => {}
            None => {
                return Err(ComposeError::at(&node.location, "missing required key `source` (the path on this host)"));
            }
        }
    }
    let empty = |key: &'static str| (key, Value::Map(Map::new()));
    Ok(vec![match kind.as_str() {
        "bind" => with_defaults(node, &[empty("bind")]),
        "volume" => with_defaults(node, &[("type", Value::Text(kind)), empty("volume")]),
        _ => node,
    }])
}

/// Whether a path starts with a drive letter or uses a backslash prefix.
pub(crate) fn is_windows_path(path: &str) -> bool {
    let mut letters = path.chars();
    let drive = letters.next().is_some_and(|first| first.is_ascii_alphabetic()) && letters.next() == Some(':');
    drive || ["\\\\", ".\\", "..\\", "~\\"].iter().any(|start| path.starts_with(start))
}

fn parse_mount(location: &Location, line: &str) -> Result<Map> {
    let mut parts: Vec<&str> = line.splitn(5, ':').collect();
    // The colon after a drive letter is not a separator, as in `C:\data:/data`.
    if matches!(parts[..], [drive, _, target, ..] if drive.len() == 1 && target.starts_with('/')) {
        let drive_end = parts[0].len() + 1 + parts[1].len();
        drop(parts.splice(..2, [&line[..drive_end]]));
    }
    let (source, target, options) = match parts[..] {
        [target] => (None, target, ""),
        [source, target] => (Some(source), target, ""),
        [source, target, options] => (Some(source), target, options),
        _ => {
            return Err(ComposeError::at(location, format!("invalid mount {line:?}: too many colons"))
                .hint("use the format SOURCE:/PATH:ro"));
        }
    };
    if target.is_empty() || source.is_some_and(str::is_empty) {
        return Err(ComposeError::at(location, format!("invalid mount {line:?}: empty source or target"))
            .hint("use the format SOURCE:/PATH"));
    }
    let is_path = |source: &str| source.starts_with(['.', '/', '~']) || is_windows_path(source);
    let is_bind = source.is_some_and(is_path);
    let mut entries = Map::from([
        text_entry(location, "type", if is_bind { "bind" } else { "volume" }),
        text_entry(location, "target", target),
    ]);
    entries.extend(source.map(|source| text_entry(location, "source", source)));
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" => entries.extend([entry(location, "read_only", Value::Flag(true))]),
            "nocopy" => {
                let nocopy = [entry(location, "nocopy", Value::Flag(true))];
                entries.extend([entry(location, "volume", Value::Map(nocopy.into()))]);
            }
            // `rw` is the default. The other options set SELinux labels, caching and mount propagation, which have no
            // meaning for a volume of the cluster.
            "rw" | "z" | "Z" | "cached" | "delegated" | "consistent" | "private" | "rprivate" | "shared"
            | "rshared" | "slave" | "rslave" => {}
            // Docker Compose ignores unknown options.
            _ => entries.extend([text_entry(location, UNKNOWN_OPTION_KEY, option)]),
        }
    }
    Ok(entries)
}

/// `ports: [[IP:][PUBLISHED:]PORT[/PROTOCOL]]`, with ranges on either side.
pub(crate) fn expand_ports(node: Node, _: &ParseContext<'_>) -> Result<Vec<Node>> {
    let Some(line) = node.text() else {
        let ingress = ("mode", Value::Text("ingress".into()));
        return Ok(vec![with_defaults(node, &[ingress, ("protocol", Value::Text("tcp".into()))])]);
    };
    let invalid = || {
        ComposeError::at(&node.location, format!("invalid port {line:?}"))
            .hint("use a format such as 80, 8080:80, 127.0.0.1:8080:80, 53:53/udp or 8000-8009:8000-8009")
    };
    let without_option = line.strip_suffix("/no-dnat").or_else(|| line.strip_suffix(",no-dnat"));
    let mapping = without_option.unwrap_or(line);
    let (rest, protocol) = mapping.split_once('/').unwrap_or((mapping, "tcp"));
    // `proxy` is a smartnode extension: TCP with a PROXY protocol header, which carries the client's address.
    if !matches!(protocol, "tcp" | "udp" | "sctp" | "proxy") {
        return Err(invalid());
    }
    let (rest, target) = rest.rsplit_once(':').map_or((None, rest), |(rest, target)| (Some(rest), target));
    let (ip, published) = match rest.map(|rest| rest.rsplit_once(':').ok_or(rest)) {
        None => (None, None),
        // An empty IP, as in `:8080:80`, publishes the port on all addresses.
        Some(Ok(("", published))) => (None, Some(published)),
        Some(Ok((ip, published))) => (Some(ip.trim_matches(['[', ']'])), Some(published)),
        Some(Err(published)) => (None, Some(published)),
    };
    if ip.is_some_and(|ip| ip.parse::<std::net::IpAddr>().is_err()) {
        return Err(invalid());
    }
    let targets = parse_port_range(target).ok_or_else(invalid)?;
    if targets.len() > PORTS_MAX {
        let message =
            format!("port range {line:?} ({} ports) exceeds the limit of {PORTS_MAX} per service", targets.len());
        return Err(ComposeError::at(&node.location, message)
            .hint("use a smaller port range, and configure the application to use only those ports"));
    }
    let host_ports = match published.filter(|published| !published.is_empty()) {
        Some(published) => Some((published, parse_port_range(published).ok_or_else(invalid)?)),
        None => None,
    };
    let host_ports: Vec<Option<String>> = match host_ports {
        None => vec![None; targets.len()],
        Some((_, host_ports)) if host_ports.len() == targets.len() => {
            host_ports.map(|port| Some(port.to_string())).collect()
        }
        // A host port range with a single target port means that any one port in the range may be used.
        Some((published, _)) if targets.len() == 1 => vec![Some(published.to_owned())],
        Some(_) => {
            return Err(ComposeError::at(&node.location, format!("the port ranges in {line:?} differ in length")));
        }
    };
    let location = &node.location;
    let each = |(target, published): (u16, Option<String>)| {
        let target = entry(location, "target", Value::Count(target.into()));
        let mut entries =
            vec![text_entry(location, "mode", "ingress"), target, text_entry(location, "protocol", protocol)];
        entries.extend(without_option.map(|_| entry(location, "x-dnat", Value::Flag(false))));
        entries.extend(ip.map(|ip| text_entry(location, "host_ip", ip)));
        entries.extend(published.map(|port| entry(location, "published", Value::Text(port))));
        to_mapping(&node, entries)
    };
    Ok(targets.zip(host_ports).map(each).collect())
}

/// `8000` or `8000-8009`.
fn parse_port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let port = |text: &str| text.parse::<u16>().ok().filter(|port| *port > 0);
    let ports = port(first)?..=port(last)?;
    (!ports.is_empty()).then_some(ports)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::variables::Variables;

    fn expand(short: fn(Node, &ParseContext<'_>) -> Result<Vec<Node>>, line: &str) -> Result<Vec<String>> {
        let location = Location { file: "f".into(), line: 1, column: 1 };
        let variables: Variables = [("HOME".to_owned(), "/home/u".to_owned())].into();
        let all = short(
            Node::from_text(&location, line),
            &ParseContext { folder: "/p", variables: &variables, budget: &Default::default() },
        )?;
        let display = |node: &Node| match &node.value {
            Value::Flag(flag) => flag.to_string(),
            Value::Count(count) => count.to_string(),
            _ => node.text().unwrap_or("{}").to_owned(),
        };
        let each = |node: &Node| {
            node.map()
                .unwrap()
                .iter()
                .map(|(key, node)| format!("{key}={}", display(node)))
                .collect::<Vec<_>>()
                .join(" ")
        };
        Ok(all.iter().map(each).collect())
    }

    #[test]
    fn short_port_syntax_is_expanded() {
        let ports = |line: &str| expand(expand_ports, line).map(|all| all.join("; "));
        for (line, expected) in [
            ("80", "mode=ingress protocol=tcp target=80"),
            ("8080:80", "mode=ingress protocol=tcp published=8080 target=80"),
            (":8080:80", "mode=ingress protocol=tcp published=8080 target=80"),
            ("[::1]:53:53/udp", "host_ip=::1 mode=ingress protocol=udp published=53 target=53"),
            ("127.0.0.1::80", "host_ip=127.0.0.1 mode=ingress protocol=tcp target=80"),
            ("9000-9100:80", "mode=ingress protocol=tcp published=9000-9100 target=80"),
        ] {
            assert_eq!(ports(line).as_deref(), Ok(expected), "{line}");
        }
        assert_eq!(expand(super::expand_ports, "7000-7002:8000-8002").unwrap().len(), 3);
        let many = ports("10000-20000:10000-20000/udp").unwrap_err();
        assert!(many.message.contains("(10001 ports) exceeds the limit of 256"), "{many}");
        for bad in ["", "x", "[]:80:80", "80:80:80:80", "0:80", "80/icmp", "70000", "1-3:1-2", "a:80:80", "9-8"] {
            assert!(ports(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn short_mount_syntax_is_expanded() {
        let mount = |line: &str| expand(expand_mount, line).map(|all| all.join("; "));
        for (line, expected) in [
            ("/data", "target=/data type=volume volume={}"),
            ("data:/data", "source=data target=/data type=volume volume={}"),
            ("./a/../b:/b:ro", "bind={} read_only=true source=/p/b target=/b type=bind"),
            ("~/m:/m:z,ro", "bind={} read_only=true source=/home/u/m target=/m type=bind"),
            (r"C:\data:/data", r"bind={} source=C:\data target=/data type=bind"),
        ] {
            assert_eq!(mount(line).as_deref(), Ok(expected), "{line}");
        }
        for (bad, cause) in [("a:b", "expected an absolute path"), ("a:/b:ro:x", "colons"), (":/b", "empty")] {
            assert!(mount(bad).unwrap_err().message.contains(cause), "{bad}");
        }
    }
}
