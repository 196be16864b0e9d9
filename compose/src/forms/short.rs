//! Converts the short forms of values into their long forms.

use std::ops::RangeInclusive;

use super::Site;
use crate::budget::MAP_BYTES;
use crate::problem::{Place, Problem, Result};
use crate::yaml::{Map, Mark, Node, Value};

/// Most ports that a service can publish.
pub const PORTS_MAX: usize = 256;

fn entry(place: &Place, key: &str, value: Value) -> (String, Node) {
    (key.to_owned(), Node::new(place, value))
}

fn text(place: &Place, key: &str, text: &str) -> (String, Node) {
    entry(place, key, Value::Text(text.to_owned()))
}

/// A mapping that replaces a text, at the same place and with the same mark.
fn instead(node: &Node, entries: impl IntoIterator<Item = (String, Node)>) -> Node {
    Node { place: node.place.clone(), mark: node.mark, value: Value::Map(entries.into_iter().collect()) }
}

/// Adds defaults for keys that are absent.
fn with(mut node: Node, defaults: &[(&str, Value)]) -> Node {
    let place = node.place.clone();
    if let Value::Map(map) = &mut node.value {
        for (key, value) in defaults {
            map.entry((*key).to_owned()).or_insert_with(|| Node::new(&place, value.clone()));
        }
    }
    node
}

/// Turns a single text into a list of one.
pub fn one_or_more(node: Node, _: &Site<'_>) -> Result<Node> {
    match node.value {
        Value::Plain(_) | Value::Text(_) => {
            Ok(Node { place: node.place.clone(), mark: node.mark, value: Value::List(vec![node]) })
        }
        _ => Ok(node),
    }
}

/// Turns a list of names into a mapping from these names to nothing.
pub fn names(node: Node, _: &Site<'_>) -> Result<Node> {
    let Value::List(list) = &node.value else { return Ok(node) };
    let each = |item: &Node| match item.text() {
        Some(name) => Ok(entry(&item.place, name, Value::Null)),
        None => Err(Problem::at(&item.place, format!("expected a name, found {}", item.value.kind()))),
    };
    let entries = list.iter().map(each).collect::<Result<Vec<_>>>()?;
    Ok(instead(&node, entries))
}

/// `depends_on`. Without a condition, a dependency only has to be started.
pub fn dependencies(node: Node, site: &Site<'_>) -> Result<Node> {
    let mut node = names(node, site)?;
    if let Value::Map(map) = &mut node.value {
        for item in map.values_mut().filter(|item| item.mark != Mark::Reset) {
            if item.value == Value::Null {
                item.value = Value::Map(Map::new());
            }
            if item.map().is_some_and(Map::is_empty) {
                site.budget.charge(MAP_BYTES)?;
            }
            let started = Value::Text("service_started".into());
            *item = with(item.clone(), &[("condition", started), ("required", Value::Flag(true))]);
        }
    }
    Ok(node)
}

/// `build: FOLDER`. The context is a folder of this host, unless it is the address of a repository.
pub fn build(node: Node, site: &Site<'_>) -> Result<Node> {
    let mut node = match node.text() {
        Some(context) => instead(&node, [text(&node.place, "context", context)]),
        None => node,
    };
    if let Some(Value::Plain(context) | Value::Text(context)) = at(&mut node, "context")
        && !is_remote(context)
    {
        *context = site.path(context)?;
    }
    Ok(node)
}

/// Mutable access to the value of a key.
fn at<'a>(node: &'a mut Node, key: &str) -> Option<&'a mut Value> {
    match &mut node.value {
        Value::Map(map) => map.get_mut(key).map(|node| &mut node.value),
        _ => None,
    }
}

/// Whether a build's context or an extended file is an address, and not a path of this host.
pub fn is_remote(path: &str) -> bool {
    path.contains("://") || ["git@", "github.com/"].iter().any(|start| path.starts_with(start))
}

/// `extends: SERVICE`.
pub fn extends(node: Node, _: &Site<'_>) -> Result<Node> {
    Ok(match node.text() {
        Some(service) => instead(&node, [text(&node.place, "service", service)]),
        None => node,
    })
}

/// `include: [FILE]`.
pub fn include(node: Node, _: &Site<'_>) -> Result<Vec<Node>> {
    Ok(vec![match node.text() {
        Some(path) => instead(&node, [text(&node.place, "path", path)]),
        None => node,
    }])
}

/// `env_file: [FILE]`.
pub fn variables(node: Node, _: &Site<'_>) -> Result<Vec<Node>> {
    let node = match node.text() {
        Some(path) => instead(&node, [text(&node.place, "path", path)]),
        None => node,
    };
    Ok(vec![with(node, &[("required", Value::Flag(true))])])
}

/// `healthcheck.test: LINE`, which a shell runs.
pub fn test(node: Node, _: &Site<'_>) -> Result<Node> {
    Ok(match node.text() {
        Some(line) => {
            let words = ["CMD-SHELL", line].map(|word| Node::of_text(&node.place, word));
            Node { place: node.place.clone(), mark: node.mark, value: Value::List(words.into()) }
        }
        None => node,
    })
}

/// `extra_hosts`: `NAME:ADDRESS`, `NAME=ADDRESS`, or a mapping with one address or several.
pub fn hosts(node: Node, site: &Site<'_>) -> Result<Node> {
    for (name, addresses) in node.map().into_iter().flatten() {
        site.budget.charge(name.len() * addresses.list().len())?;
    }
    let lines: Vec<Node> = match &node.value {
        Value::Map(map) => map
            .iter()
            .flat_map(|(name, addresses)| {
                let each = if addresses.text().is_some() { std::slice::from_ref(addresses) } else { addresses.list() };
                each.iter()
                    .map(move |one| Node::of_text(&one.place, format!("{name}={}", one.text().unwrap_or_default())))
            })
            .collect(),
        Value::List(list) => {
            let each = |item: &Node| match item.text() {
                Some(line) if !line.contains('=') => Node::of_text(&item.place, line.replacen(':', "=", 1)),
                _ => item.clone(),
            };
            list.iter().map(each).collect()
        }
        _ => return Ok(node),
    };
    Ok(Node { place: node.place.clone(), mark: node.mark, value: Value::List(lines) })
}

/// `external: {name: NAME}`, the older form of `external: true` beside `name: NAME`.
pub fn external(mut node: Node, _: &Site<'_>) -> Result<Node> {
    let Value::Map(map) = &mut node.value else { return Ok(node) };
    let Some(external) = map.get("external").filter(|external| external.map().is_some()).cloned() else {
        return Ok(node);
    };
    map.insert("external".into(), Node::new(&external.place, Value::Flag(true)));
    if let Some(name) = external.get("name") {
        map.insert("name".into(), name.clone());
    }
    Ok(node)
}

/// `configs: [NAME]` and `secrets: [NAME]`.
pub fn source(node: Node, _: &Site<'_>) -> Result<Vec<Node>> {
    Ok(vec![match node.text() {
        Some(name) => instead(&node, [text(&node.place, "source", name)]),
        None => node,
    }])
}

/// `devices: [HOST:MACHINE:RIGHTS]`.
pub fn device(node: Node, _: &Site<'_>) -> Result<Vec<Node>> {
    let node = match node.text() {
        Some(line) => {
            let parts: Vec<&str> = line.splitn(3, ':').collect();
            let (source, target, rights) = match parts[..] {
                [source, target, rights] => (source, target, rights),
                [source, target] if target.starts_with('/') => (source, target, "rwm"),
                [source, rights] => (source, source, rights),
                _ => (line, line, "rwm"),
            };
            let place = &node.place;
            let entries =
                [text(place, "source", source), text(place, "target", target), text(place, "permissions", rights)];
            instead(&node, entries)
        }
        None => node,
    };
    Ok(vec![node])
}

/// `volumes: [SOURCE:PATH:OPTIONS]`. A source that is a path names a folder or file of this host.
pub fn mount(node: Node, site: &Site<'_>) -> Result<Vec<Node>> {
    let node = match node.text() {
        Some(line) => {
            let entries = mounted(&node.place, line)?;
            instead(&node, entries)
        }
        None => node,
    };
    let Some(target) = node.text_of("target") else {
        return Err(Problem::at(&node.place, "target is missing: the path inside of the machines"));
    };
    if !target.starts_with('/') {
        let words = format!("{target:?} is no path inside of machines, which begins with /");
        return Err(Problem::at(&node.place, words).hint("write it as SOURCE:/PATH"));
    }
    let kind = node.text_of("type").unwrap_or("volume").to_owned();
    let mut node = node;
    if kind == "bind" {
        match at(&mut node, "source") {
            Some(Value::Plain(source) | Value::Text(source)) if !is_of_windows(source) => {
                *source = site.path(source)?
            }
            Some(_) => {}
            None => return Err(Problem::at(&node.place, "source is missing: the path on this host")),
        }
    }
    let empty = |key: &'static str| (key, Value::Map(Map::new()));
    Ok(vec![match kind.as_str() {
        "bind" => with(node, &[empty("bind")]),
        "volume" => with(node, &[("type", Value::Text(kind)), empty("volume")]),
        _ => node,
    }])
}

/// Whether a path is one of Windows: it begins with a drive letter or backslashes.
pub fn is_of_windows(path: &str) -> bool {
    let mut letters = path.chars();
    let drive = letters.next().is_some_and(|first| first.is_ascii_alphabetic()) && letters.next() == Some(':');
    drive || ["\\\\", ".\\", "..\\", "~\\"].iter().any(|start| path.starts_with(start))
}

fn mounted(place: &Place, line: &str) -> Result<Map> {
    let mut parts: Vec<&str> = line.splitn(5, ':').collect();
    // The colon behind a drive letter separates no fields, as in `C:\data:/data`.
    if matches!(parts[..], [drive, _, target, ..] if drive.len() == 1 && target.starts_with('/')) {
        let drive_end = parts[0].len() + 1 + parts[1].len();
        drop(parts.splice(..2, [&line[..drive_end]]));
    }
    let (source, target, options) = match parts[..] {
        [target] => (None, target, ""),
        [source, target] => (Some(source), target, ""),
        [source, target, options] => (Some(source), target, options),
        _ => {
            return Err(Problem::at(place, format!("{line:?} has too many colons")).hint("write it as SOURCE:/PATH:ro"));
        }
    };
    if target.is_empty() || source.is_some_and(str::is_empty) {
        return Err(Problem::at(place, format!("{line:?} has an empty part")).hint("write it as SOURCE:/PATH"));
    }
    let is_path = |source: &str| source.starts_with(['.', '/', '~']) || is_of_windows(source);
    let is_bind = source.is_some_and(is_path);
    let mut entries =
        Map::from([text(place, "type", if is_bind { "bind" } else { "volume" }), text(place, "target", target)]);
    entries.extend(source.map(|source| text(place, "source", source)));
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" => entries.extend([entry(place, "read_only", Value::Flag(true))]),
            "nocopy" => {
                let nocopy = [entry(place, "nocopy", Value::Flag(true))];
                entries.extend([entry(place, "volume", Value::Map(nocopy.into()))]);
            }
            // `rw` is the default. The other options set SELinux labels, caching and mount propagation, which have no
            // meaning for a volume of the cluster.
            "rw" | "z" | "Z" | "cached" | "delegated" | "consistent" | "private" | "rprivate" | "shared"
            | "rshared" | "slave" | "rslave" => {}
            _ => return Err(Problem::at(place, format!("the option {option:?} is unknown: ro, rw or nocopy"))),
        }
    }
    Ok(entries)
}

/// `ports: [[IP:][PUBLISHED:]PORT[/PROTOCOL]]`, with ranges on either side.
pub fn ports(node: Node, _: &Site<'_>) -> Result<Vec<Node>> {
    let Some(line) = node.text() else {
        let ingress = ("mode", Value::Text("ingress".into()));
        return Ok(vec![with(node, &[ingress, ("protocol", Value::Text("tcp".into()))])]);
    };
    let wrong = || {
        Problem::at(&node.place, format!("{line:?} is no port"))
            .hint("write it as 80, 8080:80, 127.0.0.1:8080:80, 53:53/udp or 8000-8009:8000-8009")
    };
    let (rest, protocol) = line.split_once('/').unwrap_or((line, "tcp"));
    // `proxy` exists on this cluster alone: TCP with a PROXY protocol header, which carries the client's address.
    if !matches!(protocol, "tcp" | "udp" | "sctp" | "proxy") {
        return Err(wrong());
    }
    let (rest, target) = rest.rsplit_once(':').map_or((None, rest), |(rest, target)| (Some(rest), target));
    let (ip, published) = match rest.map(|rest| rest.rsplit_once(':').ok_or(rest)) {
        None => (None, None),
        // Without an address before its colon, a port is published on all of them.
        Some(Ok(("", published))) => (None, Some(published)),
        Some(Ok((ip, published))) => (Some(ip.trim_matches(['[', ']'])), Some(published)),
        Some(Err(published)) => (None, Some(published)),
    };
    if ip.is_some_and(|ip| ip.parse::<std::net::IpAddr>().is_err()) {
        return Err(wrong());
    }
    let targets = range(target).ok_or_else(wrong)?;
    if targets.len() > PORTS_MAX {
        let words = format!("{line:?} has {} ports, and a service can publish {PORTS_MAX}", targets.len());
        return Err(Problem::at(&node.place, words).hint("use fewer, and set the program to the same ones"));
    }
    let outside = match published.filter(|published| !published.is_empty()) {
        Some(published) => Some((published, range(published).ok_or_else(wrong)?)),
        None => None,
    };
    let outside: Vec<Option<String>> = match outside {
        None => vec![None; targets.len()],
        Some((_, outside)) if outside.len() == targets.len() => outside.map(|port| Some(port.to_string())).collect(),
        // With a single port of the machine, a range of host ports means any one of them.
        Some((published, _)) if targets.len() == 1 => vec![Some(published.to_owned())],
        Some(_) => return Err(Problem::at(&node.place, format!("the ranges in {line:?} differ in length"))),
    };
    let place = &node.place;
    let each = |(target, published): (u16, Option<String>)| {
        let target = entry(place, "target", Value::Count(target.into()));
        let mut entries = vec![text(place, "mode", "ingress"), target, text(place, "protocol", protocol)];
        entries.extend(ip.map(|ip| text(place, "host_ip", ip)));
        entries.extend(published.map(|port| entry(place, "published", Value::Text(port))));
        instead(&node, entries)
    };
    Ok(targets.zip(outside).map(each).collect())
}

/// `8000` or `8000-8009`.
fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let port = |text: &str| text.parse::<u16>().ok().filter(|port| *port > 0);
    let ports = port(first)?..=port(last)?;
    (!ports.is_empty()).then_some(ports)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::variables::Variables;

    fn long(short: fn(Node, &Site<'_>) -> Result<Vec<Node>>, line: &str) -> Result<Vec<String>> {
        let place = Place { file: "f".into(), line: 1, column: 1 };
        let variables: Variables = [("HOME".to_owned(), "/home/u".to_owned())].into();
        let all = short(
            Node::of_text(&place, line),
            &Site { folder: "/p", variables: &variables, budget: &Default::default() },
        )?;
        let shown = |node: &Node| match &node.value {
            Value::Flag(flag) => flag.to_string(),
            Value::Count(count) => count.to_string(),
            _ => node.text().unwrap_or("{}").to_owned(),
        };
        let each = |node: &Node| {
            node.map().unwrap().iter().map(|(key, node)| format!("{key}={}", shown(node))).collect::<Vec<_>>().join(" ")
        };
        Ok(all.iter().map(each).collect())
    }

    #[test]
    fn ports_have_many_forms() {
        let ports = |line: &str| long(ports, line).map(|all| all.join("; "));
        for (line, whole) in [
            ("80", "mode=ingress protocol=tcp target=80"),
            ("8080:80", "mode=ingress protocol=tcp published=8080 target=80"),
            (":8080:80", "mode=ingress protocol=tcp published=8080 target=80"),
            ("[::1]:53:53/udp", "host_ip=::1 mode=ingress protocol=udp published=53 target=53"),
            ("127.0.0.1::80", "host_ip=127.0.0.1 mode=ingress protocol=tcp target=80"),
            ("9000-9100:80", "mode=ingress protocol=tcp published=9000-9100 target=80"),
        ] {
            assert_eq!(ports(line).as_deref(), Ok(whole), "{line}");
        }
        assert_eq!(long(super::ports, "7000-7002:8000-8002").unwrap().len(), 3);
        let many = ports("10000-20000:10000-20000/udp").unwrap_err();
        assert!(many.what.contains("has 10001 ports, and a service can publish 256"), "{many}");
        for bad in ["", "x", "[]:80:80", "80:80:80:80", "0:80", "80/icmp", "70000", "1-3:1-2", "a:80:80", "9-8"] {
            assert!(ports(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn mounts_have_many_forms() {
        let mount = |line: &str| long(mount, line).map(|all| all.join("; "));
        for (line, whole) in [
            ("/data", "target=/data type=volume volume={}"),
            ("data:/data", "source=data target=/data type=volume volume={}"),
            ("./a/../b:/b:ro", "bind={} read_only=true source=/p/b target=/b type=bind"),
            ("~/m:/m:z,ro", "bind={} read_only=true source=/home/u/m target=/m type=bind"),
            (r"C:\data:/data", r"bind={} source=C:\data target=/data type=bind"),
        ] {
            assert_eq!(mount(line).as_deref(), Ok(whole), "{line}");
        }
        for (bad, cause) in [("a:b", "begins with /"), ("a:/b:ro:x", "colons"), (":/b", "empty"), ("a:/b:rox", "rox")] {
            assert!(mount(bad).unwrap_err().what.contains(cause), "{bad}");
        }
    }
}
