//! Finds the chains that deny packets by default, and the place for a node's exceptions. Pure.

use std::ops::RangeInclusive;

use crate::switch::host_names::VETH_PREFIX;

/// The kernel's limit for nested jumps.
const JUMP_DEPTH_MAX: usize = 16;
/// Follows the commands whose effect ends with a reload or a reboot.
const UNSAVED: &str = " # also add this to the saved rules";

/// The filter rules of other software.
#[derive(Debug, Default)]
pub struct Ruleset {
    pub(super) tables: Vec<Table>,
    /// Whether a node has networks on this host.
    pub has_networks: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Backend {
    Nft,
    /// The name of the binary.
    Iptables(&'static str),
}

#[derive(Debug)]
pub(super) struct Table {
    /// Includes the family, as in `ip filter`.
    pub name: String,
    pub backend: Backend,
    pub chains: Vec<Chain>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hook {
    Input,
    Forward,
}

#[derive(Debug)]
pub(super) struct Chain {
    pub name: String,
    pub hook: Option<Hook>,
    pub has_drop_policy: bool,
    pub rules: Vec<Rule>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum Action {
    Accept,
    /// Drops or rejects.
    Deny,
    Jump(String),
    Return,
    Log,
    #[default]
    Other,
}

#[derive(Debug, Default)]
pub(super) struct Rule {
    /// The handle for nft, or the rule's arguments for iptables.
    pub id: String,
    pub action: Action,
    /// Number of matches. A rule without any applies to all packets.
    pub conditions: usize,
    /// The prefix of a matched interface pattern, if it selects smartnode's interfaces.
    pub veth_prefix: Option<String>,
    pub protocol: Option<String>,
    /// Whether a denial responds to the sender.
    pub is_rejection: bool,
    pub has_input_interface: bool,
    /// Whether nft has listed a conntrack match of iptables, whose states it omits.
    pub has_hidden_state: bool,
    /// The matched destination ports.
    pub ports: Vec<RangeInclusive<u16>>,
}

/// A chain that drops or rejects the packets that no rule accepts.
#[derive(Debug, Clone, Copy)]
pub struct DefaultDeny<'a> {
    table: &'a Table,
    chain: &'a Chain,
}

/// A change of a node's exceptions in one table.
#[derive(Debug)]
pub(super) struct Edit<'a> {
    table: &'a Table,
    pub removed: Vec<(&'a Chain, usize)>,
    /// The index of the rule that the new exceptions precede.
    added: Option<(&'a Chain, usize)>,
}

impl Rule {
    /// Before a final denial, a rule such as `-p tcp -j REJECT --reject-with tcp-reset` only selects the response.
    fn rejects_protocol(&self) -> bool {
        self.is_rejection && self.conditions == 1 && self.protocol.is_some() && self.ports.is_empty()
    }

    fn denies_interface(&self) -> bool {
        self.action == Action::Deny && self.conditions == 1 && self.has_input_interface && self.veth_prefix.is_none()
    }

    /// Whether a node added this rule. The comment would not show it, since `iptables-restore` hides comments from nft.
    fn is_exception(&self) -> bool {
        let names_node = self.veth_prefix.as_ref().is_some_and(|prefix| prefix != VETH_PREFIX);
        names_node && self.conditions == 1 && self.action == Action::Accept
    }
}

impl Ruleset {
    pub(in crate::switch) fn filters_input(&self) -> bool {
        let mut chains = self.tables.iter().flat_map(|table| &table.chains);
        chains.any(|chain| chain.hook == Some(Hook::Input) && (chain.has_drop_policy || !chain.rules.is_empty()))
    }

    pub fn denying_input(&self) -> Vec<DefaultDeny<'_>> {
        self.denying(Hook::Input)
    }

    pub fn denying_forwarding(&self) -> Vec<DefaultDeny<'_>> {
        self.denying(Hook::Forward)
    }

    fn denying(&self, hook: Hook) -> Vec<DefaultDeny<'_>> {
        let all =
            self.tables.iter().flat_map(|table| table.chains.iter().map(move |chain| DefaultDeny { table, chain }));
        let denies = |it: &DefaultDeny<'_>| {
            it.table.default_deny(it.chain, 0).is_some()
                || (hook == Hook::Input && it.chain.rules.last().is_some_and(Rule::denies_interface))
        };
        all.filter(|it| it.chain.hook == Some(hook) && denies(it)).collect()
    }
}

impl Table {
    pub(super) fn chain(&self, name: &str) -> Option<&Chain> {
        self.chains.iter().find(|chain| chain.name == name)
    }

    fn target(&self, rule: &Rule) -> Option<&Chain> {
        let Action::Jump(name) = &rule.action else { return None };
        self.chain(name)
    }

    /// Whether this is the `filter` table of iptables, and not a native one with the same name.
    pub(super) fn has_iptables_hooks(&self) -> bool {
        matches!(self.name.as_str(), "ip filter" | "ip6 filter")
            && self.chains.iter().all(|it| it.hook.is_none() || matches!(it.name.as_str(), "INPUT" | "FORWARD"))
    }

    /// The index of the first rule that no packet gets past, or the number of rules if the policy drops.
    fn default_deny(&self, chain: &Chain, depth: usize) -> Option<usize> {
        for (at, rule) in chain.rules.iter().enumerate() {
            let denies = |target: &Chain| depth < JUMP_DEPTH_MAX && self.default_deny(target, depth + 1).is_some();
            match rule.action {
                Action::Return if chain.hook.is_none() => return None,
                _ if rule.conditions > 0 => {}
                Action::Accept => return None,
                Action::Return => return chain.has_drop_policy.then_some(at),
                Action::Deny => return Some(at),
                _ if self.target(rule).is_some_and(denies) => return Some(at),
                _ => {}
            }
        }
        chain.has_drop_policy.then_some(chain.rules.len())
    }

    /// The rules of a chain that packets can reach.
    fn live_rules<'a>(&self, chain: &'a Chain) -> &'a [Rule] {
        self.default_deny(chain, 0).and_then(|at| chain.rules.get(..=at)).unwrap_or(&chain.rules[..])
    }

    /// The position after all explicit rules of `FORWARD`, and before those that log and deny the remaining packets.
    fn exception_position(&self) -> Option<(&Chain, usize)> {
        let mut chain = self.chain("FORWARD").filter(|_| self.has_iptables_hooks())?;
        let mut end = self.default_deny(chain, 0)?;
        for _ in 0..JUMP_DEPTH_MAX {
            let Some(target) = chain.rules.get(end).and_then(|rule| self.target(rule)) else { break };
            let at = self.default_deny(target, 0)?;
            let may_deny = |rule: &Rule| matches!(rule.action, Action::Deny | Action::Jump(_));
            if target.rules[at].action == Action::Deny && !target.rules[..at].iter().any(may_deny) {
                break;
            }
            (chain, end) = (target, at);
        }
        let has_final_rule = end < chain.rules.len();
        for (at, rule) in chain.rules[..end].iter().enumerate().rev().filter(|(_, rule)| !rule.is_exception()) {
            let rules = self.target(rule).map_or(std::slice::from_ref(rule), |target| &target.rules[..]);
            let is_default = has_final_rule && rule.rejects_protocol();
            if !is_default && rules.iter().any(|rule| rule.action != Action::Log) {
                break;
            }
            if !rules.is_empty() {
                end = at;
            }
        }
        Some((chain, end))
    }

    pub(super) fn removal(&self, prefix: &str) -> Edit<'_> {
        let mut removed = Vec::new();
        for chain in self.chains.iter().filter(|_| self.has_iptables_hooks()) {
            let exceptions = chain.rules.iter().enumerate().filter(|(_, rule)| rule.is_exception());
            let own = exceptions.filter(|(_, rule)| rule.veth_prefix.as_deref() == Some(prefix));
            removed.extend(own.map(|(at, _)| (chain, at)));
        }
        Edit { table: self, removed, added: None }
    }

    /// Returns `None` if the node's exceptions are in place. Those of several nodes may be in any order.
    pub(super) fn exception_edit(&self, prefix: &str) -> Option<Edit<'_>> {
        let edit = Edit { added: self.exception_position(), ..self.removal(prefix) };
        let is_current = edit.added.map_or(edit.removed.is_empty(), |(wanted, end)| {
            let is_placed = |&(chain, at): &(&Chain, usize)| {
                chain.name == wanted.name && at < end && chain.rules[at..end].iter().all(Rule::is_exception)
            };
            edit.removed.len() == 2 && edit.removed.iter().all(is_placed)
        });
        (!is_current).then_some(edit)
    }
}

impl Edit<'_> {
    pub(super) fn nft_script(&self, prefix: &str, comment: &str) -> String {
        let (table, mut script) = (&self.table.name, String::new());
        for (chain, at) in &self.removed {
            script += &format!("delete rule {table} {} handle {}\n", chain.name, chain.rules[*at].id);
        }
        if let Some((chain, at)) = self.added {
            let command = match chain.rules.get(at) {
                Some(next) => format!("insert rule {table} {} position {}", chain.name, next.id),
                None => format!("add rule {table} {}", chain.name),
            };
            for side in ["iifname", "oifname"] {
                script += &format!("{command} {side} \"{prefix}*\" accept comment \"{comment}\"\n");
            }
        }
        script
    }

    pub(super) fn iptables_commands(&self, prefix: &str, comment: &str) -> Vec<String> {
        let mut commands: Vec<String> =
            self.removed.iter().map(|(chain, at)| format!("-D {} {}", chain.name, chain.rules[*at].id)).collect();
        if let Some((Chain { name, .. }, end)) = self.added {
            let number = 1 + end - self.removed.iter().filter(|(chain, at)| chain.name == *name && *at < end).count();
            for side in ["-o", "-i"] {
                commands.push(format!("-I {name} {number} {side} {prefix}+ -m comment --comment {comment} -j ACCEPT"));
            }
        }
        commands
    }
}

impl DefaultDeny<'_> {
    /// For example, `ip filter FORWARD`.
    pub fn name(&self) -> String {
        format!("{} {}", self.table.name, self.chain.name)
    }

    /// Searches this chain and all regular chains of its table, since verdict maps can jump to any of them.
    fn accepts(&self, is_match: impl Fn(&Rule) -> bool) -> bool {
        let chains = self.table.chains.iter().filter(|it| it.hook.is_none() || it.name == self.chain.name);
        let rules = chains.flat_map(|chain| self.table.live_rules(chain));
        // The chains of fail2ban only deny or return.
        let may_accept = |rule: &Rule| !matches!(rule.action, Action::Deny | Action::Log | Action::Return);
        let rules = rules.filter(|rule| self.table.target(rule).is_none_or(|it| it.rules.iter().any(may_accept)));
        rules.filter(|rule| !matches!(rule.action, Action::Deny | Action::Log)).any(is_match)
    }

    /// Whether a node or the operator has added a rule for smartnode's interfaces.
    pub fn has_exception(&self) -> bool {
        self.accepts(|rule| rule.veth_prefix.is_some())
    }

    /// `protocol` is `tcp` or `udp`.
    pub fn has_rule_for(&self, port: u16, protocol: &str) -> bool {
        self.accepts(|rule| {
            rule.protocol.as_ref().is_none_or(|own| own == protocol) && rule.ports.iter().any(|it| it.contains(&port))
        })
    }

    /// Whether a node adds its exceptions to this chain.
    pub fn is_auto_configured(&self) -> bool {
        self.table.has_iptables_hooks()
    }

    /// The command that lets the traffic of machines through.
    pub fn forwarding_command(&self) -> String {
        if self.table.name == "inet firewalld" {
            return "firewall-cmd --permanent --zone=trusted --add-interface=sn-+ && firewall-cmd --reload".into();
        }
        if let Backend::Iptables(binary) = self.table.backend {
            return ["-i", "-o"]
                .map(|side| format!("{binary} -I FORWARD {side} {VETH_PREFIX}+ -j ACCEPT"))
                .join(" && ")
                + UNSAVED;
        }
        let rule = |side: &str| format!("insert rule {} {side} \"{VETH_PREFIX}*\" accept", self.name());
        format!("nft '{}; {}'{UNSAVED}", rule("iifname"), rule("oifname"))
    }

    /// The command that opens a port, for the firewall that owns the chain.
    pub fn open_command(&self, port: u16, protocol: &str) -> String {
        let is_ufw = self.table.chain("ufw-user-input").or(self.table.chain("ufw6-user-input")).is_some();
        match self.table.backend {
            _ if self.table.name == "inet firewalld" => {
                format!("firewall-cmd --permanent --add-port={port}/{protocol} && firewall-cmd --reload")
            }
            _ if is_ufw => format!("ufw allow {port}/{protocol}"),
            Backend::Iptables(binary) => format!("{binary} -I INPUT -p {protocol} --dport {port} -j ACCEPT{UNSAVED}"),
            Backend::Nft => format!("nft 'insert rule {} {protocol} dport {port} accept'{UNSAVED}", self.name()),
        }
    }
}
