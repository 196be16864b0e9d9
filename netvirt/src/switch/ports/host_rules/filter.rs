//! Decides whether a firewall table may drop a packet. Pure.
//!
//! A condition on an unknown field or value, such as a rate limit or a named set, may or may not hold. Both outcomes
//! are followed, so a packet passes only if it passes in every case.

use std::collections::BTreeMap;
use std::net::IpAddr;

/// A packet that visits more rules of one table, or more nested chains, counts as dropped.
const VISITED_RULES_MAX: usize = 4_096;
const DEPTH_MAX: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Field {
    /// `ipv4` or `ipv6`.
    Family,
    Protocol,
    Source,
    Destination,
    SourcePort,
    DestinationPort,
    InputInterface,
    OutputInterface,
    /// The conntrack state.
    State,
    /// `dnat` for a translated connection.
    Translation,
    /// The destination's route type, such as `local`.
    DestinationType,
    Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Value {
    /// A final `*` matches any suffix.
    Name(String),
    /// Ports or addresses, inclusive.
    Range(u128, u128),
    Unknown,
}

impl Value {
    pub(super) fn name(name: &str) -> Self {
        Value::Name(name.to_owned())
    }

    pub(super) fn port(port: u16) -> Self {
        Value::Range(port.into(), port.into())
    }

    pub(super) fn address(ip: IpAddr) -> Self {
        Value::subnet(ip, u32::MAX)
    }

    fn subnet(ip: IpAddr, prefix: u32) -> Self {
        let (bits, width): (u128, u32) = match ip {
            IpAddr::V4(ip) => (ip.to_bits().into(), 32),
            IpAddr::V6(ip) => (ip.to_bits(), 128),
        };
        let hosts = u128::MAX.checked_shr(128 - width.saturating_sub(prefix)).unwrap_or(0);
        Value::Range(bits & !hosts, bits | hosts)
    }

    pub(super) fn parse(field: Field, text: &str) -> Self {
        let subnet = || {
            let (ip, prefix) = text.split_once('/').unwrap_or((text, "128"));
            Some(Value::subnet(ip.parse().ok()?, prefix.parse().ok()?))
        };
        match (field, text) {
            _ if text.starts_with('@') => Value::Unknown,
            (Field::Source | Field::Destination, _) => subnet().unwrap_or(Value::Unknown),
            (Field::SourcePort | Field::DestinationPort, _) => text.parse().map_or(Value::Unknown, Value::port),
            (Field::InputInterface | Field::OutputInterface, _) => Value::name(text),
            // Protocols have no names on a host without /etc/protocols.
            (Field::Protocol, "6") => Value::name("tcp"),
            (Field::Protocol, "17") => Value::name("udp"),
            (Field::State, "DNAT" | "SNAT") => Value::Unknown,
            (Field::Translation, _) if text != "dnat" => Value::Unknown,
            _ => Value::Name(text.to_ascii_lowercase()),
        }
    }

    pub(super) fn between(first: Value, last: Value) -> Self {
        match (first, last) {
            (Value::Range(first, _), Value::Range(_, last)) => Value::Range(first, last),
            _ => Value::Unknown,
        }
    }

    fn contains(&self, actual: &Value) -> Option<bool> {
        match (self, actual) {
            (Value::Name(name), Value::Name(actual)) => {
                Some(name.strip_suffix('*').map_or(name == actual, |prefix| actual.starts_with(prefix)))
            }
            (Value::Range(first, last), Value::Range(actual, _)) => Some((first..=last).contains(&actual)),
            _ => None,
        }
    }
}

/// The known fields of a packet.
pub(super) type Packet = Vec<(Field, Value)>;

/// Holds if the field has one of the values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Condition {
    pub field: Field,
    pub values: Vec<Value>,
    pub is_negated: bool,
}

impl Condition {
    pub(super) const UNKNOWN: Self = Condition { field: Field::Unknown, values: Vec::new(), is_negated: false };

    pub(super) fn is(field: Field, name: &str) -> Self {
        Condition { field, values: vec![Value::name(name)], is_negated: false }
    }

    fn holds(&self, packet: &Packet) -> Option<bool> {
        let (_, actual) = packet.iter().find(|(field, _)| *field == self.field)?;
        let is_listed = includes(self.values.iter().map(|value| value.contains(actual)), true)?;
        Some(is_listed != self.is_negated)
    }
}

/// Whether one of the results is `wanted`. `None` if that depends on an unknown result.
fn includes(results: impl Iterator<Item = Option<bool>>, wanted: bool) -> Option<bool> {
    let mut is_known = true;
    for result in results {
        if result == Some(wanted) {
            return Some(true);
        }
        is_known &= result.is_some();
    }
    is_known.then_some(false)
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Verdict {
    Accept,
    /// Also for verdicts that may drop, such as a queue to another process.
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Rule {
    pub conditions: Vec<Condition>,
    pub verdict: Verdict,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Chain {
    /// For example `input`. Empty for a regular chain.
    pub hook: String,
    pub drops_by_default: bool,
    pub rules: Vec<Rule>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Table {
    pub chains: BTreeMap<String, Chain>,
}

impl Table {
    /// The interface names and patterns in the rules.
    pub(super) fn interfaces(&self) -> impl Iterator<Item = &str> {
        let conditions = self.chains.values().flat_map(|chain| &chain.rules).flat_map(|rule| &rule.conditions);
        let conditions = conditions.filter(|it| matches!(it.field, Field::InputInterface | Field::OutputInterface));
        conditions.flat_map(|it| &it.values).filter_map(|value| match value {
            Value::Name(name) => Some(name.as_str()),
            _ => None,
        })
    }

    /// The first chain that may drop the packet at `hook`.
    pub(super) fn dropping_chain(&self, hook: &str, packet: &Packet) -> Option<&str> {
        let mut visited = 0;
        let mut hooked = self.chains.iter().filter(|(_, chain)| chain.hook == hook);
        hooked.find_map(|(name, chain)| match self.may_return(name, packet, 0, &mut visited) {
            Ok(returns) => (returns && chain.drops_by_default).then_some(name.as_str()),
            Err(dropping) => Some(dropping),
        })
    }

    /// Whether the packet may leave the chain without a verdict. Fails with a chain that may drop it.
    fn may_return<'a>(
        &'a self,
        name: &'a str,
        packet: &Packet,
        depth: usize,
        visited: &mut usize,
    ) -> Result<bool, &'a str> {
        let chain = self.chains.get(name).filter(|_| depth < DEPTH_MAX).ok_or(name)?;
        let mut has_returned = false;
        for rule in &chain.rules {
            *visited += 1;
            if *visited > VISITED_RULES_MAX {
                return Err(name);
            }
            let is_skipped = includes(rule.conditions.iter().map(|condition| condition.holds(packet)), false);
            if is_skipped == Some(true) {
                continue;
            }
            let mut continues = is_skipped.is_none();
            match &rule.verdict {
                Verdict::Accept => {}
                Verdict::Drop => return Err(name),
                Verdict::Return => has_returned = true,
                Verdict::Jump(target) => continues |= self.may_return(target, packet, depth + 1, visited)?,
                Verdict::Goto(target) => has_returned |= self.may_return(target, packet, depth + 1, visited)?,
            }
            if !continues {
                return Ok(has_returned);
            }
        }
        Ok(true)
    }
}

/// Whether an iptables target other than a chain may discard packets.
pub(super) fn is_dropping_target(name: &str) -> bool {
    const HARMLESS: [&str; 12] =
        ["LOG", "NFLOG", "AUDIT", "TRACE", "MARK", "CONNMARK", "SET", "TCPMSS", "CHECKSUM", "DSCP", "CT", "NOTRACK"];
    !HARMLESS.contains(&name)
}
