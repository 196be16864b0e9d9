//! Parses the output of `iptables -S`. `nft` shows neither the options of iptables extensions nor legacy tables.

use super::filter::{Chain, Condition, Field, Rule, Table, Value, Verdict, is_dropping_target};

/// Extensions whose options alone decide a match.
const PLAIN_EXTENSIONS: [&str; 7] = ["tcp", "udp", "multiport", "state", "conntrack", "addrtype", "comment"];

pub(super) fn parse(listing: &str) -> Table {
    let mut table = Table::default();
    for line in listing.lines() {
        match words(line).as_slice() {
            ["-P", name, policy] => {
                let chain =
                    Chain { hook: name.to_ascii_lowercase(), drops_by_default: *policy == "DROP", rules: vec![] };
                table.chains.insert((*name).to_owned(), chain);
            }
            ["-N", name] => {
                table.chains.insert((*name).to_owned(), Chain::default());
            }
            ["-A", name, options @ ..] => {
                let rule = parse_rule(options, &table);
                table.chains.entry((*name).to_owned()).or_default().rules.extend(rule);
            }
            _ => {}
        }
    }
    table
}

/// Splits at the spaces outside quotes.
fn words(line: &str) -> Vec<&str> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    let is_separator = |c: char| {
        is_quoted ^= c == '"' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        c == ' ' && !is_quoted
    };
    line.split(is_separator).filter(|word| !word.is_empty()).collect()
}

/// `None` if the rule cannot decide about a client's packet.
fn parse_rule(options: &[&str], table: &Table) -> Option<Rule> {
    let (mut words, mut conditions) = (options.iter().copied().peekable(), Vec::new());
    let verdict = loop {
        let is_negated = words.next_if_eq(&"!").is_some();
        let option = words.next()?;
        let argument = words.next_if(|word| option == "--comment" || !word.starts_with(['-', '!'])).unwrap_or_default();
        match (option, argument) {
            ("-j", "ACCEPT") => break Verdict::Accept,
            ("-j", "RETURN") => break Verdict::Return,
            ("-j", chain) if table.chains.contains_key(chain) => break Verdict::Jump(chain.to_owned()),
            ("-j", target) => break is_dropping_target(target).then_some(Verdict::Drop)?,
            ("-g", chain) => break Verdict::Goto(chain.to_owned()),
            // ufw drops this routing header, which the kernel discards anyway (RFC 5095).
            ("--rt-type", "0") if !is_negated => return None,
            ("-m", extension) if PLAIN_EXTENSIONS.contains(&extension) => {}
            ("--comment", _) => {}
            _ => {
                let field = field_of(option);
                let values = argument.split(',').map(|text| parse_value(field, text)).collect();
                conditions.push(Condition { field, values, is_negated });
            }
        }
    };
    Some(Rule { conditions, verdict })
}

fn field_of(option: &str) -> Field {
    match option {
        "-p" => Field::Protocol,
        "-s" => Field::Source,
        "-d" => Field::Destination,
        "-i" => Field::InputInterface,
        "-o" => Field::OutputInterface,
        "--sport" | "--sports" => Field::SourcePort,
        "--dport" | "--dports" => Field::DestinationPort,
        "--state" | "--ctstate" => Field::State,
        "--dst-type" => Field::DestinationType,
        _ => Field::Unknown,
    }
}

fn parse_value(field: Field, text: &str) -> Value {
    match (field, text.split_once(':')) {
        (Field::SourcePort | Field::DestinationPort, Some((first, last))) => {
            Value::between(Value::parse(field, first), Value::parse(field, last))
        }
        _ => Value::parse(field, &text.replace('+', "*")),
    }
}
