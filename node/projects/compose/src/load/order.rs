//! Sorts services by their dependencies.

use std::collections::{BTreeMap, BTreeSet};

/// Services, each with its dependencies.
pub type DependencyGraph = BTreeMap<String, BTreeSet<String>>;

/// Sorts names topologically, breaking ties alphabetically. Unknown dependencies are ignored.
///
/// # Errors
/// The names in a cycle, with the first repeated at the end.
pub(crate) fn topological_order(graph: &DependencyGraph) -> Result<Vec<String>, Vec<String>> {
    let mut remaining: DependencyGraph = graph.clone();
    for deps in remaining.values_mut() {
        deps.retain(|name| graph.contains_key(name));
    }
    let mut dependents: BTreeMap<&String, Vec<&String>> = BTreeMap::new();
    for (name, deps) in graph {
        deps.iter().for_each(|dependency| dependents.entry(dependency).or_default().push(name));
    }
    let mut ready: BTreeSet<String> =
        remaining.iter().filter(|(_, deps)| deps.is_empty()).map(|(name, _)| name.clone()).collect();
    let mut ordered = vec![];
    while let Some(name) = ready.pop_first() {
        remaining.remove(&name);
        for dependent in dependents.get(&name).into_iter().flatten() {
            let Some(deps) = remaining.get_mut(*dependent) else { continue };
            if deps.remove(&name) && deps.is_empty() {
                ready.insert((*dependent).clone());
            }
        }
        ordered.push(name);
    }
    if remaining.is_empty() { Ok(ordered) } else { Err(find_cycle(&remaining)) }
}

/// Finds a cycle among the names that could not be sorted. Each depends on another such name, so following dependencies
/// from any of them reaches a cycle.
fn find_cycle(remaining: &DependencyGraph) -> Vec<String> {
    let mut path: Vec<&String> = remaining.keys().take(1).collect();
    while let Some(next) = path.last().and_then(|last| remaining.get(*last)).and_then(BTreeSet::first) {
        if let Some(at) = path.iter().position(|name| *name == next) {
            path.push(next);
            return path[at..].iter().map(|name| (*name).clone()).collect();
        }
        path.push(next);
    }
    vec![]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn graph(all: &[(&str, &[&str])]) -> DependencyGraph {
        let set = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        all.iter().map(|(name, names)| ((*name).to_owned(), set(names))).collect()
    }

    #[test]
    fn dependents_come_after_their_dependencies() {
        let all = graph(&[("a", &["c", "gone"]), ("b", &[]), ("c", &["d"]), ("d", &[])]);
        assert_eq!(topological_order(&all).unwrap(), ["b", "d", "c", "a"]);
    }

    #[test]
    fn cycle_is_reported() {
        let all = graph(&[("a", &["b"]), ("b", &["c"]), ("c", &["d"]), ("d", &["b"]), ("e", &[])]);
        assert_eq!(topological_order(&all).unwrap_err(), ["b", "c", "d", "b"]);
        assert_eq!(topological_order(&graph(&[("a", &["a"])])).unwrap_err(), ["a", "a"]);
    }
}
