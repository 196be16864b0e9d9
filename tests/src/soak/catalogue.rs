//! The tables in `tests/soak`: commands to draw, exempt commands and known failures.
#![expect(clippy::disallowed_methods, reason = "reads the tables")]

use super::step::rows;
use crate::project::root;

/// The prefix of a step that runs at the other site.
pub(super) const AT_PEER: &str = "peer: ";

pub(super) fn read_table(name: &str) -> String {
    let path = root().join("tests/soak").join(name);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("failed to read {}: {error}", path.display()))
}

/// Where a command runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Cluster,
    Node,
    Tenant,
    /// In a tenant, and sometimes through the site link.
    Remote,
}

/// A row of `commands.txt`.
#[derive(Debug, Clone)]
pub(super) struct Template {
    pub topic: String,
    pub weight: usize,
    pub scope: Scope,
    /// Steps with placeholders, separated by ` && `.
    pub text: String,
}

pub(super) fn templates() -> Vec<Template> {
    let (mut found, mut topic) = (Vec::new(), "");
    let table = read_table("commands.txt");
    for row in rows(&table) {
        let [weight, scope, text] = row.splitn(3, ' ').collect::<Vec<_>>()[..] else {
            topic = row.trim_matches(['[', ']']);
            continue;
        };
        let scope = match scope {
            "cluster" => Scope::Cluster,
            "node" => Scope::Node,
            "tenant" => Scope::Tenant,
            "remote" => Scope::Remote,
            _ => panic!("unknown scope in {row:?}"),
        };
        let weight = weight.parse::<std::num::NonZeroUsize>().expect("a positive weight").get();
        found.push(Template { topic: topic.into(), weight, scope, text: text.into() });
    }
    found
}

/// The topics of `commands.txt`.
pub fn topics() -> Vec<String> {
    let mut topics: Vec<String> = templates().into_iter().map(|template| template.topic).collect();
    topics.dedup();
    topics
}

/// Compares the tables with the CLI's `commands`, and returns the discrepancies.
pub fn coverage_errors(commands: &[String]) -> Vec<String> {
    let (templates, table, mut errors) = (templates(), read_table("exempt.txt"), Vec::new());
    let mut exempt = Vec::new();
    for row in rows(&table) {
        match row.split_once(" => ") {
            Some((names, _reason)) => exempt.extend(names.split(", ")),
            None => errors.push(format!("exempt.txt gives no reason for: {row}")),
        }
    }
    for command in commands {
        let mut lines = templates.iter().flat_map(|template| template.text.split(" && "));
        let is_drawn =
            lines.any(|line| format!("{} ", line.trim_start_matches(AT_PEER)).starts_with(&format!("{command} ")));
        match (is_drawn, exempt.contains(&command.as_str())) {
            (false, false) => errors.push(format!("add `{command}` to tests/soak/commands.txt or exempt.txt")),
            (true, true) => errors.push(format!("`{command}` is both drawn and exempt")),
            _ => {}
        }
    }
    let unknown = exempt.iter().filter(|name| !commands.iter().any(|command| command == *name));
    errors.extend(unknown.map(|name| format!("exempt.txt lists the unknown command `{name}`")));
    errors
}

/// Looks a failure up in the text of `known-failures.txt`, and returns its description. `history` has the commands that
/// were not refused.
pub(super) fn find_known<'a>(table: &'a str, failure: &str, history: &[&str]) -> Option<&'a str> {
    rows(table).find_map(|row| {
        let [pattern, causes, description] = row.split(" | ").collect::<Vec<_>>()[..] else {
            panic!("expected FAILURE | COMMANDS | DESCRIPTION, found {row:?}");
        };
        let has_cause = causes.split(", ").any(|cause| history.iter().any(|command| contains(command, cause)));
        (has_cause && contains(failure, pattern)).then_some(description)
    })
}

/// Whether `text` contains `pattern`, in which `*` matches anything.
fn contains(text: &str, pattern: &str) -> bool {
    pattern.split('*').try_fold(text, |rest, part| Some(rest.split_once(part)?.1)).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_failure_needs_both_its_symptom_and_its_cause() {
        let table = "lost usage*fra | recover, remove*--force | A bill falls";
        assert_eq!(find_known(table, "lost usage: at fra", &["node remove n1 --force"]), Some("A bill falls"));
        assert_eq!(find_known(table, "lost usage: at fra", &["node remove n1"]), None);
        assert_eq!(find_known(table, "lost logs: at fra", &["recover"]), None);
        assert_eq!(find_known(&read_table("known-failures.txt"), "", &[]), None);
    }

    #[test]
    fn command_in_neither_table_is_reported() {
        let errors = coverage_errors(&["volume shred".into(), "volume grow".into()]).join("\n");
        assert!(errors.contains("add `volume shred`") && !errors.contains("volume grow"), "{errors}");
    }
}
