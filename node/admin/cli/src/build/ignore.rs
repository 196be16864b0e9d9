//! The patterns of a `.dockerignore` file.

struct Rule {
    pattern: Vec<char>,
    /// The line starts with `!`.
    is_exception: bool,
}

#[derive(Default)]
pub(super) struct IgnoreRules(Vec<Rule>);

/// Resolves `.` and `..`, and removes redundant slashes.
fn clean(pattern: &str) -> String {
    let mut parts = Vec::new();
    for part in pattern.split('/') {
        match part {
            "" | "." => {}
            ".." if parts.last().is_some_and(|last| *last != "..") => _ = parts.pop(),
            _ => parts.push(part),
        }
    }
    parts.join("/")
}

/// Whether the content of `[...]` includes a character.
fn is_in_class(class: &[char], wanted: char) -> bool {
    match class {
        [] => false,
        [first, '-', last, rest @ ..] => (*first..=*last).contains(&wanted) || is_in_class(rest, wanted),
        ['\\', one, rest @ ..] | [one, rest @ ..] => *one == wanted || is_in_class(rest, wanted),
    }
}

/// Whether a pattern matches a path or one of its parent directories.
fn matches(pattern: &[char], path: &[char]) -> bool {
    let next = path.first().copied().filter(|next| *next != '/');
    match pattern {
        [] => next.is_none(),
        ['*', '*'] => true,
        ['*', '*', rest @ ..] => {
            let rest = rest.strip_prefix(&['/']).unwrap_or(rest);
            (0..=path.len()).any(|at| (at == 0 || path[at - 1] == '/') && matches(rest, &path[at..]))
        }
        ['*', rest @ ..] => {
            (0..=path.len()).take_while(|at| *at == 0 || path[at - 1] != '/').any(|at| matches(rest, &path[at..]))
        }
        ['?', rest @ ..] => next.is_some() && matches(rest, &path[1..]),
        ['[', rest @ ..] if rest.contains(&']') => {
            let (class, rest) = rest.split_at(rest.iter().position(|it| *it == ']').unwrap_or_default());
            let is_listed = |next| match class {
                ['^', class @ ..] => !is_in_class(class, next),
                _ => is_in_class(class, next),
            };
            next.is_some_and(is_listed) && matches(&rest[1..], &path[1..])
        }
        ['\\', literal, rest @ ..] | [literal, rest @ ..] => path.first() == Some(literal) && matches(rest, &path[1..]),
    }
}

impl IgnoreRules {
    pub(super) fn parse(text: &str) -> Self {
        let lines = text.lines().filter(|line| !line.starts_with('#')).map(str::trim);
        let rules = lines.map(|line| {
            let pattern = clean(line.strip_prefix('!').unwrap_or(line).trim());
            Rule { pattern: pattern.chars().collect(), is_exception: line.starts_with('!') }
        });
        IgnoreRules(rules.filter(|rule| !rule.pattern.is_empty()).collect())
    }

    /// `path` is relative to the context. The last matching line decides.
    pub(super) fn is_ignored(&self, path: &str) -> bool {
        let path: Vec<char> = path.chars().collect();
        self.0.iter().rfind(|rule| matches(&rule.pattern, &path)).is_some_and(|rule| !rule.is_exception)
    }

    /// Whether an exception might match something in this directory.
    pub(super) fn may_include_within(&self, directory: &str) -> bool {
        self.0.iter().filter(|rule| rule.is_exception).any(|rule| {
            let literal = rule.pattern.iter().take_while(|it| !['*', '?', '[', '\\'].contains(*it));
            literal.zip(directory.chars().chain(['/'])).all(|(expected, found)| *expected == found)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_follow_the_rules_of_docker() {
        for (text, ignored, included) in [
            ("# a\n\n/.env\n ./tmp/ ", ".env tmp tmp/a", "#_a app/.env .envrc tmp2"),
            ("*/temp*", "a/temp a/temporary/b", "temp a/b/temp"),
            ("temp?", "tempa tempb/c", "temp temp/a tempab"),
            ("**/*.go", "a.go a/b/c.go", "a.got"),
            ("a/**\nb/**/c", "a/b a/b/c b/c b/x/y/c", "a b/xc"),
            ("*.md\n!README*.md\nREADME-secret.md", "a.md README-secret.md", "README.md docs/a.md"),
            ("*\n!src", "a b/c", "src src/a"),
            ("[a-c]x\n[^a-c]y\n\\*z\n[q", "bx dy *z [q", "dx by az q"),
        ] {
            let rules = IgnoreRules::parse(text);
            ignored.split(' ').for_each(|path| assert!(rules.is_ignored(path), "{text:?} includes {path}"));
            included.split(' ').for_each(|path| assert!(!rules.is_ignored(path), "{text:?} ignores {path}"));
        }
    }

    #[test]
    fn only_directories_with_exceptions_are_searched() {
        let rules = IgnoreRules::parse("*\n!data/keep/*.txt");
        assert!(rules.may_include_within("data") && rules.may_include_within("data/keep"));
        assert!(!rules.may_include_within("data/other") && !rules.may_include_within("dat"));
    }
}
