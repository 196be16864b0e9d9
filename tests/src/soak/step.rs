//! One line of a command list: `PLACE TENANT: COMMAND => CLAUSE; CLAUSE`.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, bail, ensure};

use crate::tenants::words;

/// The tenant of steps and resources that belong to the whole cluster.
pub(super) const NO_TENANT: &str = "-";

/// `KIND/NAME[:FIELD[=VALUE]]`. A kind or name that ends with `*` is a prefix, and a field is a dotted JSON path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Target {
    pub kind: String,
    pub name: String,
    pub field: String,
    pub value: Option<String>,
}

impl Target {
    pub(super) fn matches(&self, kind: &str, name: &str) -> bool {
        let fits =
            |pattern: &str, text: &str| pattern.strip_suffix('*').map_or(pattern == text, |it| text.starts_with(it));
        fits(&self.kind, kind) && fits(&self.name, name)
    }
}

impl FromStr for Target {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (path, value) = text.split_once('=').map_or((text, None), |(path, value)| (path, Some(value.to_owned())));
        let (resource, field) = path.split_once(':').unwrap_or((path, ""));
        let (kind, name) = resource.split_once('/').with_context(|| format!("expected KIND/NAME, found {text:?}"))?;
        Ok(Target { kind: kind.into(), name: name.into(), field: field.into(), value })
    }
}

/// An effect of a command that exits with 0. docs/development/testing.md describes each.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Clause {
    Has(Target),
    Sets(Target),
    May(Target),
    Deletes(Target),
    Prints { text: String, command: String, is_present: bool },
    Serves { variable: String, file: String },
    Copies { from: Target, to: Target },
    Discards(Target),
    Retains(Target),
    Forces,
}

impl FromStr for Clause {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        Ok(match words(text)[..] {
            ["has", target] => Clause::Has(target.parse()?),
            ["sets", target] => Clause::Sets(target.parse()?),
            ["may", target] => Clause::May(target.parse()?),
            ["deletes", target] => Clause::Deletes(target.parse()?),
            [verb @ ("shows" | "hides"), text, "in", ref command @ ..] => {
                Clause::Prints { text: text.into(), command: command.join(" "), is_present: verb == "shows" }
            }
            ["serves", variable, file] => Clause::Serves { variable: variable.into(), file: file.into() },
            ["copies", from, to] => Clause::Copies { from: from.parse()?, to: to.parse()? },
            ["discards", target] => Clause::Discards(target.parse()?),
            ["retains", target] => Clause::Retains(target.parse()?),
            ["forces"] => Clause::Forces,
            _ => bail!("unknown clause {text:?}"),
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// A site, or the node on which the command runs.
    pub(super) place: String,
    pub(super) tenant: String,
    pub(super) command: String,
    pub(super) clauses: Vec<Clause>,
    line: String,
}

impl Step {
    /// Builds a step that the test itself has written.
    pub(super) fn new(place: &str, tenant: &str, text: &str) -> Self {
        format!("{place} {tenant}: {text}").parse().expect("a valid step")
    }

    /// Whether the command is forwarded to the other site.
    pub(super) fn is_forwarded(&self) -> bool {
        self.command.starts_with("--site ")
    }

    /// The first two words of the command.
    pub(super) fn verb(&self) -> String {
        let start = if self.is_forwarded() { 2 } else { 0 };
        self.command.split(' ').skip(start).take(2).collect::<Vec<_>>().join(" ")
    }
}

pub(super) fn host_index(name: &str) -> Option<usize> {
    name.strip_prefix('n')?.parse::<usize>().ok()?.checked_sub(1).filter(|at| *at < smartnode_lab::HOSTS_MAX)
}

impl FromStr for Step {
    type Err = anyhow::Error;

    fn from_str(line: &str) -> anyhow::Result<Self> {
        let line = words(line).join(" ");
        let parts = line.split_once(": ").and_then(|(head, rest)| Some((head.split_once(' ')?, rest)));
        let ((place, tenant), rest) = parts.context("expected PLACE TENANT: COMMAND")?;
        ensure!(crate::sites::SITE_NAMES.contains(&place) || host_index(place).is_some(), "unknown place {place:?}");
        let (command, clauses) = rest.split_once(" => ").unwrap_or((rest, ""));
        let clauses = clauses.split_terminator(';').map(str::parse).collect::<Result<_, _>>()?;
        Ok(Step { place: place.into(), tenant: tenant.into(), command: command.into(), clauses, line })
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.line)
    }
}

/// The lines of a text, without comments and empty lines.
pub(super) fn rows(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Parses a command list.
pub fn parse_list(text: &str) -> anyhow::Result<Vec<Step>> {
    rows(text).map(|line| line.parse().with_context(|| format!("invalid step {line:?}"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_steps_parse_again_and_malformed_ones_are_rejected() {
        let steps =
            parse_list("# note\nfra acme: --site ams volume copies a 1 => sets volume/a:copies=1; forces").unwrap();
        assert_eq!((steps[0].verb().as_str(), steps[0].clauses.len()), ("volume copies", 2));
        assert_eq!(parse_list(&steps[0].to_string()).unwrap(), steps);
        for line in ["leave", "n0 -: leave", "fra -: leave => sets a", "fra -: leave => unknown"] {
            assert!(parse_list(line).is_err(), "{line}");
        }
    }
}
