//! Parses the output of `nft --json list` and `iptables -S`. Pure.

use std::ops::RangeInclusive;

use serde_json::Value;

use super::ruleset::{Action, Backend, Chain, Hook, Rule, Ruleset, Table};
use crate::switch::host_names::{TABLE_PREFIX, VETH_PREFIX};

impl Ruleset {
    /// Adds the chains and rules of a listing. Returns `None` if it is invalid.
    pub fn add_nft(&mut self, listing: &[u8]) -> Option<()> {
        let listing: Value = serde_json::from_slice(listing).ok()?;
        for item in listing["nftables"].as_array()? {
            let Some(object) = item.get("chain").or(item.get("rule")) else { continue };
            let (family, table) = (object["family"].as_str()?, object["table"].as_str()?);
            self.has_networks |= family == "inet" && table.starts_with(TABLE_PREFIX);
            // The other families do not apply to routed packets.
            if table.starts_with(TABLE_PREFIX) || !["ip", "ip6", "inet"].contains(&family) {
                continue;
            }
            let name = format!("{family} {table}");
            let at = self.tables.iter().position(|table| table.name == name).unwrap_or(self.tables.len());
            if at == self.tables.len() {
                self.tables.push(Table { name, backend: Backend::Nft, chains: Vec::new() });
            }
            let chains = &mut self.tables[at].chains;
            if item.get("chain").is_some() {
                chains.extend(new_chain(object["name"].as_str()?, object["hook"].as_str(), object["policy"] == "drop"));
            } else if let Some(chain) = chains.iter_mut().find(|chain| object["chain"] == chain.name) {
                chain.rules.push(nft_rule(object));
            }
        }
        Some(())
    }

    /// Adds the `filter` table that `binary` has listed.
    pub fn add_iptables(&mut self, binary: &'static str, listing: &str) {
        let mut chains: Vec<Chain> = Vec::new();
        for line in listing.lines() {
            match line.splitn(3, ' ').collect::<Vec<_>>()[..] {
                ["-P", name, policy] => chains.extend(new_chain(name, Some(name), policy == "DROP")),
                ["-N", name] => chains.extend(new_chain(name, None, false)),
                ["-A", name, ref arguments @ ..] => {
                    let Some(chain) = chains.iter_mut().find(|chain| chain.name == name) else { continue };
                    chain.rules.push(iptables_rule(&arguments.concat()));
                }
                _ => {}
            }
        }
        let name = if binary.starts_with("ip6") { "ip6 filter" } else { "ip filter" };
        self.tables.push(Table { name: name.to_owned(), backend: Backend::Iptables(binary), chains });
    }
}

/// Returns `None` for the chains of other hooks.
fn new_chain(name: &str, hook: Option<&str>, has_drop_policy: bool) -> Option<Chain> {
    let hook = match hook {
        None => None,
        Some("input" | "INPUT") => Some(Hook::Input),
        Some("forward" | "FORWARD") => Some(Hook::Forward),
        Some(_) => return None,
    };
    Some(Chain { name: name.to_owned(), hook, has_drop_policy, rules: Vec::new() })
}

fn target_action(target: &str) -> Action {
    match target {
        "ACCEPT" => Action::Accept,
        "DROP" | "REJECT" => Action::Deny,
        "RETURN" => Action::Return,
        "LOG" | "NFLOG" => Action::Log,
        chain => Action::Jump(chain.to_owned()),
    }
}

fn veth_prefix(pattern: &str) -> Option<String> {
    pattern.starts_with(VETH_PREFIX).then(|| pattern.trim_end_matches(['*', '+']).to_owned())
}

fn transport_protocol(name: &str) -> Option<String> {
    // Protocols have no names on a host without /etc/protocols.
    match name {
        "tcp" | "6" => Some("tcp".to_owned()),
        "udp" | "17" => Some("udp".to_owned()),
        _ => None,
    }
}

fn nft_rule(object: &Value) -> Rule {
    let mut rule = Rule { id: object["handle"].to_string(), ..Rule::default() };
    let mut matches_new = false;
    for (kind, value) in object["expr"].as_array().into_iter().flatten().filter_map(Value::as_object).flatten() {
        rule.is_rejection |= kind == "reject" || value["name"] == "REJECT";
        rule.has_hidden_state |= kind == "xt" && (value["name"] == "conntrack" || value["name"] == "state");
        matches_new |= value["left"]["ct"]["key"] == "state"
            && value["op"] != "!="
            && value["right"].to_string().contains("\"new\"");
        match kind.as_str() {
            "counter" => {}
            "xt" if value["name"] == "comment" => {}
            "xt" if value["type"] == "target" => {
                rule.action = target_action(value["name"].as_str().unwrap_or_default())
            }
            "accept" | "drop" | "reject" | "return" | "log" => rule.action = target_action(&kind.to_ascii_uppercase()),
            "jump" | "goto" => rule.action = Action::Jump(value["target"].as_str().unwrap_or_default().to_owned()),
            "match" if value["op"] != "!=" => add_match(&mut rule, &value["left"], &value["right"]),
            "vmap" => add_match(&mut rule, &value["key"], &value["data"]),
            _ => rule.conditions += 1,
        }
    }
    // Denying new connections has the effect of denying all.
    rule.conditions = rule.conditions.saturating_sub(usize::from(matches_new && rule.action == Action::Deny));
    rule
}

/// Replaces the references to named sets of ports with their elements, which `read_set` gets for `FAMILY TABLE SET`.
pub(super) fn inline_port_sets(listing: &mut Value, read_set: &mut dyn FnMut(&str) -> Option<Vec<Value>>) {
    let items = listing.get_mut("nftables").and_then(Value::as_array_mut).into_iter().flatten();
    for rule in items.filter_map(|item| item.get_mut("rule")) {
        let table = ["family", "table"].map(|key| rule[key].as_str().unwrap_or_default()).join(" ");
        let expressions = rule.get_mut("expr").and_then(Value::as_array_mut).into_iter().flatten();
        for condition in expressions.filter_map(|expression| expression.get_mut("match")) {
            let is_port = condition["left"]["payload"]["field"] == "dport";
            let name = condition["right"].as_str().and_then(|name| name.strip_prefix('@')).filter(|_| is_port);
            let elements = name.and_then(|name| read_set(&format!("{table} {name}")));
            if let Some(elements) = elements {
                condition["right"] = serde_json::json!({ "set": elements });
            }
        }
    }
}

fn add_match(rule: &mut Rule, field: &Value, values: &Value) {
    rule.conditions += 1;
    rule.has_input_interface |= field["meta"]["key"] == "iifname" || field["meta"]["key"] == "iif";
    if field["meta"]["key"] == "l4proto" || field["payload"]["field"] == "protocol" {
        rule.protocol = transport_protocol(values.to_string().trim_matches('"'));
    }
    for element in values["set"].as_array().map_or(std::slice::from_ref(values), Vec::as_slice) {
        // An element of a map is a pair.
        let value = element.get(0).or(element["elem"].get("val")).unwrap_or(element);
        if field["payload"]["field"] == "dport" {
            rule.protocol = field["payload"]["protocol"].as_str().and_then(transport_protocol);
            // A set that was not read may contain any port.
            rule.ports.push(nft_ports(value).unwrap_or(0..=u16::MAX));
        } else if let Some(prefix) = value.as_str().and_then(veth_prefix) {
            rule.veth_prefix = Some(prefix);
        }
    }
}

fn nft_ports(value: &Value) -> Option<RangeInclusive<u16>> {
    let bound = |at: usize| u16::try_from(value["range"].get(at).unwrap_or(value).as_u64()?).ok();
    Some(bound(0)?..=bound(1)?)
}

fn iptables_rule(arguments: &str) -> Rule {
    let mut rule = Rule { id: arguments.replace('"', ""), ..Rule::default() };
    // Quoted text, as in comments, may look like options.
    let unquoted =
        arguments.replace("\\\\", "").replace("\\\"", "").split('"').step_by(2).collect::<Vec<_>>().join("_");
    let mut words = unquoted.split(' ');
    let mut matches_new = false;
    while let Some(option) = words.next() {
        rule.has_input_interface |= option == "-i";
        match option {
            "-j" | "-g" => {
                let target = words.next().unwrap_or_default();
                (rule.action, rule.is_rejection) = (target_action(target), target == "REJECT");
                break;
            }
            "-m" | "--comment" | "!" => {
                let next = words.next();
                if option == "--comment" || matches!(next, Some("comment" | "conntrack" | "state" | "tcp" | "udp")) {
                    continue;
                }
            }
            "-i" | "-o" => rule.veth_prefix = words.next().and_then(veth_prefix).or(rule.veth_prefix.take()),
            "--ctstate" | "--state" => matches_new = words.next().is_some_and(|states| states.contains("NEW")),
            "-p" => rule.protocol = words.next().and_then(transport_protocol),
            "--dport" | "--dports" => {
                rule.ports.extend(words.next().unwrap_or_default().split(',').filter_map(iptables_ports));
            }
            _ => {}
        }
        rule.conditions += 1;
    }
    rule.conditions -= usize::from(matches_new && rule.action == Action::Deny);
    rule
}

fn iptables_ports(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once(':').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}
