//! Placement constraints on a node's zone and labels.

use crate::limits::LABEL_KEY_BYTES_MAX;
use crate::model::Labels;
use crate::model::check::rule::{Invalid, check_at_most, check_list, is_name_byte};
use crate::reason;

/// Maximum required constraints, and maximum preferred ones.
const CONSTRAINTS_MAX: usize = 16;
const CONSTRAINT_BYTES_MAX: usize = 512;

/// A parsed `zone==VALUES` or `labels.KEY!=VALUES`. As in Docker, a `node.` prefix and spaces are allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Constraint<'a> {
    /// The label's key; `None` for the zone.
    pub label: Option<&'a str>,
    is_negated: bool,
    /// Comma-separated alternatives.
    values: &'a str,
}

impl<'a> Constraint<'a> {
    pub fn parse(text: &'a str) -> Option<Self> {
        if text.len() > CONSTRAINT_BYTES_MAX || text.contains(char::is_control) {
            return None;
        }
        let (left, right) = text.split_once('=')?;
        let (subject, values, is_negated) = match left.strip_suffix('!') {
            Some(subject) => (subject.trim(), right, true),
            None => (left.trim(), right.strip_prefix('=').unwrap_or(right), false),
        };
        let is_name = |name: &str| (1..=LABEL_KEY_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_name_byte);
        let label = match subject.strip_prefix("node.").unwrap_or(subject) {
            "zone" if values.split(',').map(str::trim).all(is_name) => None,
            other => Some(other.strip_prefix("labels.").filter(|key| is_name(key))?),
        };
        (!values.starts_with('=')).then_some(Constraint { label, is_negated, values })
    }

    /// The value of `arch==amd64` or `arch==arm64`, which only machines can have. Also accepts Docker's spelling,
    /// `node.platform.arch == x86_64`.
    pub fn architecture(text: &'a str) -> Option<&'a str> {
        let (subject, value) = text.split_once("==").filter(|_| text.len() <= CONSTRAINT_BYTES_MAX)?;
        let name = crate::model::node_architecture(value.trim_matches(' '));
        let is_subject = matches!(subject.trim_matches(' '), "arch" | "node.platform.arch");
        (is_subject && matches!(name, "amd64" | "arm64")).then_some(name)
    }

    /// Whether a node with this zone and these labels matches. A missing label differs from every value.
    pub fn matches(&self, zone: &str, labels: &Labels) -> bool {
        let actual = self.label.map_or(Some(zone), |key| labels.get(key).map(String::as_str));
        self.values.split(',').any(|value| Some(value.trim()) == actual) != self.is_negated
    }
}

/// Validates the required and preferred constraints of a volume.
pub fn check_constraints(required: &[String], preferred: &[String]) -> Result<(), Invalid> {
    check_lists(required, preferred, |text| Constraint::parse(text).is_some())
}

pub(super) fn check_machine_constraints(required: &[String], preferred: &[String]) -> Result<(), Invalid> {
    check_lists(required, preferred, |text| {
        Constraint::parse(text).is_some() || Constraint::architecture(text).is_some()
    })
}

fn check_lists(required: &[String], preferred: &[String], is_valid: fn(&str) -> bool) -> Result<(), Invalid> {
    for (field, list) in [("constraints", required), ("preferences", preferred)] {
        check_at_most(field, list.len(), CONSTRAINTS_MAX, "entries")?;
        check_list(field, list, reason!(ConstraintSyntax), is_valid)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constraints_compare_zones_and_labels() {
        let labels = Labels::from([("disk".into(), "ssd".into()), ("gpu".into(), String::new())]);
        let matches = |text| Constraint::parse(text).map(|constraint| constraint.matches("home", &labels));
        for text in ["zone=home", "zone==a, home", "node.labels.disk == ssd", "labels.x!=y", "labels.gpu=="] {
            assert_eq!(matches(text), Some(true), "{text}");
        }
        for text in ["zone!=a,home", "labels.disk==SSD", "labels.x=="] {
            assert_eq!(matches(text), Some(false), "{text}");
        }
        for text in ["", "zone", "zone==", "zone==a b", "disk==ssd", "labels.==a", "labels.a!==b", "labels.a==\n"] {
            assert_eq!(matches(text), None, "{text}");
        }
        assert_eq!(check_constraints(&[], &vec!["zone==a".to_owned(); 17]).unwrap_err().field, "preferences");
    }
}
