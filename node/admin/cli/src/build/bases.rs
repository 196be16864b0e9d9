//! Finds the images that a Dockerfile starts from or copies from. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use smartnode_api_types::types::BUILD_BASES_MAX;

/// Resolves `$NAME`, `${NAME}` and `${NAME:-DEFAULT}`.
fn expand(text: &str, values: &BTreeMap<String, String>) -> String {
    let mut parts = text.split('$');
    let mut expanded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part.find(|it: char| !it.is_ascii_alphanumeric() && it != '_').unwrap_or(part.len());
        let (variable, rest) = part.strip_prefix('{').and_then(|it| it.split_once('}')).unwrap_or(part.split_at(end));
        let (name, default) = variable.split_once(":-").unwrap_or((variable, ""));
        expanded.push_str(values.get(name).filter(|value| !value.is_empty()).map_or(default, String::as_str));
        expanded.push_str(rest);
    }
    expanded
}

/// The first [`BUILD_BASES_MAX`] images of `FROM` and `COPY --from`. The builder itself pulls any that this misses.
pub(super) fn base_images(dockerfile: &str, args: &BTreeMap<String, String>) -> Vec<String> {
    let text = dockerfile.replace("\\\r\n", " ").replace("\\\n", " ");
    let (mut values, mut stages, mut images) = (BTreeMap::new(), BTreeSet::new(), Vec::new());
    for line in text.lines() {
        let mut words = line.split_whitespace();
        let mut image = None;
        let mut stage = None;
        match words.next().unwrap_or_default().to_ascii_uppercase().as_str() {
            "ARG" if stages.is_empty() => {
                for (name, default) in words.map(|word| word.split_once('=').unwrap_or((word, ""))) {
                    let default = || expand(default.trim_matches(['"', '\'']), &values);
                    values.insert(name.to_owned(), args.get(name).cloned().unwrap_or_else(default));
                }
            }
            "FROM" => {
                image = words.find(|word| !word.starts_with("--"));
                stage = Some(words.nth(1).unwrap_or_default().to_ascii_lowercase());
            }
            "COPY" => image = words.find_map(|word| word.strip_prefix("--from=")),
            _ => {}
        }
        let image = image.map(|it| expand(it.trim_matches('"'), &values));
        let is_stage = |it: &str| it == "scratch" || it.parse::<u32>().is_ok() || stages.contains(&it.to_lowercase());
        if let Some(image) = image.filter(|it| !it.is_empty() && !is_stage(it) && !images.contains(it)) {
            images.push(image);
        }
        stages.extend(stage);
    }
    images.truncate(BUILD_BASES_MAX);
    images
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stages_are_not_images() {
        let dockerfile = "ARG TAG=\"1\" HOST\r\nfrom --platform=$BUILDPLATFORM \\\r\n\t${HOST:-r.test}/go:$TAG as Build\n\
                          ARG TAG=2\n# FROM comment\nFROM build\nFROM node:${TAG}-slim AS node\nFROM scratch\n\
                          COPY --from=0 a b\nCOPY --chown=1 --from=tools a b\nCOPY --from=node a b\nFROM tools\n";
        assert_eq!(base_images(dockerfile, &BTreeMap::new()), ["r.test/go:1", "node:1-slim", "tools"]);
        let args = BTreeMap::from([("TAG".to_owned(), "3".to_owned()), ("HOST".to_owned(), "h.test".to_owned())]);
        assert_eq!(base_images(dockerfile, &args), ["h.test/go:3", "node:3-slim", "tools"]);
    }
}
