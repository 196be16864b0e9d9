//! Parses the output of `nft --json list ruleset`, as described in `libnftables-json(5)`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use fabric::model::PortKind;
use serde_json::Value as Json;

use super::filter::{Chain, Condition, Field, Rule, Table, Value, Verdict, is_dropping_target};
use crate::switch::host_names::TABLE_PREFIX;
use crate::switch::ports::table::Listen;

fn text(json: &Json) -> &str {
    json.as_str().unwrap_or_default()
}

fn list(json: &Json) -> &[Json] {
    json.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn items<'a>(ruleset: &'a Json, kind: &'static str) -> impl Iterator<Item = &'a Json> {
    list(&ruleset["nftables"]).iter().filter_map(move |item| item.get(kind))
}

fn table_of(item: &Json) -> String {
    format!("{} {}", text(&item["family"]), text(&item["table"]))
}

/// The tables of other software, by family and name.
pub(super) fn parse(ruleset: &Json) -> BTreeMap<String, Table> {
    let mut tables = BTreeMap::<String, Table>::new();
    for item in items(ruleset, "chain").filter(|item| !text(&item["table"]).starts_with(TABLE_PREFIX)) {
        let hook = if item["type"] == "filter" { text(&item["hook"]) } else { "" };
        let chain = Chain { hook: hook.to_owned(), drops_by_default: item["policy"] == "drop", rules: vec![] };
        tables.entry(table_of(item)).or_default().chains.insert(text(&item["name"]).to_owned(), chain);
    }
    tables.retain(|_, table| table.chains.values().any(|chain| !chain.hook.is_empty()));
    for item in items(ruleset, "rule") {
        if let Some(chain) = tables.get_mut(&table_of(item)).and_then(|it| it.chains.get_mut(text(&item["chain"]))) {
            chain.rules.extend(parse_rule(list(&item["expr"])));
        }
    }
    tables
}

pub(super) fn uses_iptables_extensions(ruleset: &Json, table: &str) -> bool {
    let rules = items(ruleset, "rule").filter(|rule| table_of(rule) == table);
    rules.flat_map(|rule| list(&rule["expr"])).any(|statement| statement.get("xt").is_some())
}

/// The published ports in the tables of this host's nodes, each with the node's short id.
pub(super) fn published_ports(ruleset: &Json) -> Vec<(&str, Listen)> {
    let mut ports = Vec::new();
    for rule in items(ruleset, "rule").filter(|rule| rule["chain"] == "published") {
        let Some(node) = text(&rule["table"]).strip_prefix(TABLE_PREFIX) else { continue };
        for entry in list(&rule["expr"]).iter().flat_map(|statement| list(&statement["vmap"]["data"]["set"])) {
            let [address @ .., protocol, port] = list(&entry[0]["concat"]) else { continue };
            let ip = address.first().and_then(|ip| text(ip).parse().ok()).unwrap_or(IpAddr::V6(Ipv6Addr::UNSPECIFIED));
            let is_udp = parse_value(Field::Protocol, protocol) == Value::name("udp");
            let kind = if is_udp { PortKind::Udp } else { PortKind::Tcp };
            ports.extend(port.as_u64().map(|port| (node, (kind, SocketAddr::new(ip, port as u16)))));
        }
    }
    ports
}

/// Returns one rule per verdict.
fn parse_rule(statements: &[Json]) -> Vec<Rule> {
    let mut conditions = Vec::new();
    for (at, statement) in statements.iter().enumerate() {
        // Before nft 1.0.6, extensions have neither a type nor a name.
        let may_be_target = statement.get("xt").is_some_and(Json::is_null) && at + 1 == statements.len();
        if let Some(verdict) = parse_verdict(statement).or(may_be_target.then_some(Verdict::Drop)) {
            return vec![Rule { conditions, verdict }];
        }
        if let Some(map) = statement.get("vmap") {
            // The entries of a named map are not listed.
            let Some(entries) = map["data"].get("set") else {
                return vec![Rule { conditions, verdict: Verdict::Drop }];
            };
            let rule = |entry: &Json| {
                let conditions = [conditions.clone(), parse_match(&map["key"], "==", &entry[0])].concat();
                Some(Rule { conditions, verdict: parse_verdict(&entry[1])? })
            };
            return list(entries).iter().filter_map(rule).collect();
        }
        if let Some(it) = statement.get("match") {
            conditions.extend(parse_match(&it["left"], text(&it["op"]), &it["right"]));
        } else if statement.get("counter").is_none() && statement.get("log").is_none() {
            conditions.push(Condition::UNKNOWN);
        }
    }
    Vec::new()
}

fn parse_verdict(statement: &Json) -> Option<Verdict> {
    let (kind, body) = statement.as_object()?.iter().next()?;
    match kind.as_str() {
        "accept" => Some(Verdict::Accept),
        "drop" | "reject" | "queue" | "synproxy" => Some(Verdict::Drop),
        "xt" if body["type"] == "target" && is_dropping_target(text(&body["name"])) => Some(Verdict::Drop),
        "return" => Some(Verdict::Return),
        "jump" => Some(Verdict::Jump(text(&body["target"]).to_owned())),
        "goto" => Some(Verdict::Goto(text(&body["target"]).to_owned())),
        _ => None,
    }
}

fn parse_match(left: &Json, operator: &str, right: &Json) -> Vec<Condition> {
    // A header field also selects the header's protocol.
    let implied = match text(&left["payload"]["protocol"]) {
        "ip" => Some(Condition::is(Field::Family, "ipv4")),
        "ip6" => Some(Condition::is(Field::Family, "ipv6")),
        name @ ("tcp" | "udp" | "icmp" | "icmpv6" | "igmp" | "sctp") => Some(Condition::is(Field::Protocol, name)),
        _ => None,
    };
    let field = if ["==", "!=", "in"].contains(&operator) { field_of(left) } else { Field::Unknown };
    let values = match right.get("set").unwrap_or(right) {
        Json::Array(values) => values.iter().map(|value| parse_value(field, value)).collect(),
        value => vec![parse_value(field, value)],
    };
    implied.into_iter().chain([Condition { field, values, is_negated: operator == "!=" }]).collect()
}

fn field_of(expression: &Json) -> Field {
    let Some((kind, body)) = expression.as_object().and_then(|it| it.iter().next()) else { return Field::Unknown };
    let (group, name) = match kind.as_str() {
        "payload" => (text(&body["protocol"]), text(&body["field"])),
        kind => (kind, text(&body["key"])),
    };
    match (group, name) {
        ("meta", "nfproto") => Field::Family,
        ("meta", "l4proto") | ("ip", "protocol") | ("ip6", "nexthdr") => Field::Protocol,
        ("meta", "iif" | "iifname") => Field::InputInterface,
        ("meta", "oif" | "oifname") => Field::OutputInterface,
        ("ip" | "ip6", "saddr") => Field::Source,
        ("ip" | "ip6", "daddr") => Field::Destination,
        ("tcp" | "udp" | "th", "sport") => Field::SourcePort,
        ("tcp" | "udp" | "th", "dport") => Field::DestinationPort,
        ("ct", "state") => Field::State,
        ("ct", "status") => Field::Translation,
        _ => Field::Unknown,
    }
}

fn parse_value(field: Field, json: &Json) -> Value {
    match (json, json.get("prefix"), list(&json["range"])) {
        (Json::String(value), ..) => Value::parse(field, value),
        (Json::Number(number), ..) => Value::parse(field, &number.to_string()),
        (_, Some(prefix), _) => Value::parse(field, &format!("{}/{}", text(&prefix["addr"]), prefix["len"])),
        (.., [first, last]) => Value::between(parse_value(field, first), parse_value(field, last)),
        _ => Value::Unknown,
    }
}
