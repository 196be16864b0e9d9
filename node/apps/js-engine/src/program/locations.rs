//! Maps bundle locations to source locations.

use swc_sourcemap::SourceMap;

use super::Program;

/// The source map of an app's bundle, if it has one.
pub struct LocationMap {
    /// The name of the bundle, followed by a colon.
    bundle_prefix: String,
    map: Option<SourceMap>,
}

/// Splits off the number at the beginning of a text.
fn split_number(text: &str) -> Option<(u32, &str)> {
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    Some((text[..end].parse().ok()?, &text[end..]))
}

impl LocationMap {
    /// Reads an app's source map. Without one, locations are left unchanged.
    pub fn new(program: &Program) -> Self {
        let map = program.map.as_ref().and_then(|map| SourceMap::from_slice(map.as_bytes()).ok());
        LocationMap { bundle_prefix: format!("{}:", program.main), map }
    }

    /// Maps a leading `LINE:COLUMN` to its source location. Also returns the remaining text.
    fn map_leading_location<'a>(&self, location: &'a str) -> Option<(String, &'a str)> {
        let (line, rest) = split_number(location)?;
        let (column, rest) = split_number(rest.strip_prefix(':')?)?;
        let token = self.map.as_ref()?.lookup_token(line.checked_sub(1)?, column.checked_sub(1)?)?;
        let source = token.get_source()?.trim_start_matches("./");
        let (line, column) = token.get_src();
        Some((format!("{source}:{}:{}", line.checked_add(1)?, column.checked_add(1)?), rest))
    }

    /// Replaces all bundle locations in `text` with source locations.
    pub fn map_locations(&self, text: &str) -> String {
        let (mut mapped, mut rest) = (String::with_capacity(text.len()), text);
        while let Some(at) = rest.find(&self.bundle_prefix).filter(|_| self.map.is_some()) {
            let (before, location) = rest.split_at(at);
            mapped.push_str(before);
            let location = &location[self.bundle_prefix.len()..];
            match self.map_leading_location(location) {
                Some((source, after)) => {
                    mapped.push_str(&source);
                    rest = after;
                }
                None => {
                    mapped.push_str(&self.bundle_prefix);
                    rest = location;
                }
            }
        }
        mapped + rest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bundle_locations_are_mapped_to_sources() {
        // The third line of the bundle comes from the first of src/a.ts, shifted by two columns.
        let map = r#"{"version":3,"sources":["./src/a.ts"],"names":[],"mappings":";;EAAA"}"#;
        let program = Program { main: "bundle.js".into(), map: Some(map.into()), ..Program::default() };
        let locations = LocationMap::new(&program);
        let text = "bundle.js:3:3: Error: no\n    at f (bundle.js:3:3)\n    at bundle.js: here";
        assert_eq!(
            locations.map_locations(text),
            "src/a.ts:1:1: Error: no\n    at f (src/a.ts:1:1)\n    at bundle.js: here"
        );
        assert_eq!(LocationMap::new(&Program { map: None, ..program }).map_locations(text), text);
    }
}
