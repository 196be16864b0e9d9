//! Decides whether a compose file can be stored as written, for later editing.

use crate::budget::Budget;
use crate::bundle::FileBundle;
use crate::load::{NAME_VARIABLE, Project};
use crate::variables::Variables;
use crate::yaml::{self, Node};

/// Limit for a stored compose file together with its variables.
const ORIGINAL_BYTES_MAX: usize = 64 << 10;

/// Collects the variables that a document interpolates, or passes through by name. Comments do not count.
fn collect_names<'a>(node: &'a Node, names: &mut Vec<&'a str>) {
    for part in node.text().unwrap_or_default().split("$$") {
        for reference in part.split('$').skip(1) {
            let is_end = |letter: char| !letter.is_ascii_alphanumeric() && letter != '_';
            names.extend(reference.trim_start_matches('{').split(is_end).next());
        }
    }
    names.extend(node.items("environment").iter().filter_map(Node::text));
    names.extend(node.entries("environment").filter(|(_, it)| it.text().is_none()).map(|(name, _)| name.as_str()));
    for child in node.list().iter().chain(node.map().into_iter().flat_map(|map| map.values())) {
        collect_names(child, names);
    }
}

impl Project {
    /// Returns the variables with which `text` alone resolves to this project, without those that supply secrets.
    /// Returns `None` if the project also depends on other input, such as an override file, or is too large.
    pub fn variables_to_reproduce(&self, text: &str) -> Option<Variables> {
        let mut bytes_left = ORIGINAL_BYTES_MAX.checked_sub(text.len())?;
        let documents = yaml::parse("compose.yaml", text, &Budget::default()).ok()?;
        let (mut names, mut used) = (Vec::new(), Variables::new());
        documents.iter().for_each(|document| collect_names(document, &mut names));
        let secrets = self.sources_of("secrets").1;
        for name in names.into_iter().filter(|name| *name != NAME_VARIABLE && !secrets.contains(*name)) {
            if let Some(value) = self.variables.get(name).filter(|_| !used.contains_key(name)) {
                bytes_left = bytes_left.checked_sub(name.len() + value.len())?;
                used.insert(name.to_owned(), value.clone());
            }
        }
        let reloaded = FileBundle::default().load(text, (&self.name, &self.folder), &used).ok()?;
        (reloaded.to_printable() == self.to_printable()).then_some(used)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored_names(deployed: &str, text: &str) -> Option<Vec<String>> {
        let variables = ["TAG", "PASSED", "HOME", "KEY"].map(|name| (name.to_owned(), "1".to_owned())).into();
        let project = FileBundle::default().load(deployed, ("shop", "/shop"), &variables).unwrap();
        project.variables_to_reproduce(text).map(|used| used.into_keys().collect())
    }

    #[test]
    fn only_used_variables_without_secrets_are_stored() {
        let text = "# $HOME\nservices: {web: {image: 'a:${TAG:-2}', environment: [PASSED, A=$$HOME], secrets: [s]}}\n\
                    secrets: {s: {environment: KEY}}";
        assert_eq!(stored_names(text, text).unwrap(), ["PASSED", "TAG"]);
        assert_eq!(stored_names(&text.replace("'a:", "'b:"), text), None, "an override changed the project");
        assert_eq!(stored_names(text, &format!("{text}\n#{}", "x".repeat(ORIGINAL_BYTES_MAX))), None);
    }
}
