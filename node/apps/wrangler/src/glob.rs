//! Glob patterns, and ignore files in the syntax of `.gitignore`. Pure.
//!
//! The globset and ignore crates match bytes instead of characters, and expand braces. With them, the rules
//! `entw?rfe` and `b[äa]r` would not match `entwürfe` and `bär`, and those files would be published.

/// Matches a sequence against a pattern, in which a star matches any run of items. Backtracks only to the last star,
/// so the time is at most quadratic.
fn matches_sequence(
    (pattern_length, length): (usize, usize),
    is_star: &dyn Fn(usize) -> bool,
    matches_item: &dyn Fn(usize, usize) -> bool,
) -> bool {
    let (mut part, mut item, mut last_star) = (0, 0, None);
    while item < length {
        if part < pattern_length && is_star(part) {
            part += 1;
            last_star = Some((part, item));
        } else if part < pattern_length && matches_item(part, item) {
            (part, item) = (part + 1, item + 1);
        } else if let Some((after_star, start)) = last_star {
            (part, item) = (after_star, start + 1);
            last_star = Some((part, item));
        } else {
            return false;
        }
    }
    (part..pattern_length).all(is_star)
}

#[derive(Debug, Clone, PartialEq)]
enum Token {
    Star,
    /// One character inside or outside some ranges.
    One {
        ranges: Vec<(char, char)>,
        is_negated: bool,
    },
}

/// Parses the inside of `[a-z_]` or `[!0-9]`.
fn parse_class(class: &str) -> Token {
    let members: Vec<char> = class.strip_prefix(['!', '^']).unwrap_or(class).chars().collect();
    let (mut ranges, mut rest) = (Vec::new(), members.as_slice());
    while let [first, '-', last, after @ ..] | [first @ last, after @ ..] = rest {
        ranges.push((*first, *last));
        rest = after;
    }
    Token::One { ranges, is_negated: class.starts_with(['!', '^']) }
}

fn parse_segment(segment: &str) -> Vec<Token> {
    let (mut tokens, mut chars) = (Vec::new(), segment.chars());
    let literal = |c| Token::One { ranges: vec![(c, c)], is_negated: false };
    while let Some(c) = chars.next() {
        tokens.push(match c {
            '*' => Token::Star,
            '?' => Token::One { ranges: Vec::new(), is_negated: true },
            '\\' => literal(chars.next().unwrap_or(c)),
            '[' => chars.as_str().split_once(']').map_or(literal(c), |(class, rest)| {
                chars = rest.chars();
                parse_class(class)
            }),
            c => literal(c),
        });
    }
    tokens
}

fn matches_segment(tokens: &[Token], name: &[char]) -> bool {
    let matches_char = |part: usize, item: usize| match &tokens[part] {
        Token::Star => true,
        Token::One { ranges, is_negated } => {
            ranges.iter().any(|(first, last)| (*first..=*last).contains(&name[item])) != *is_negated
        }
    };
    matches_sequence((tokens.len(), name.len()), &|part| tokens[part] == Token::Star, &matches_char)
}

/// A pattern for relative paths, with `*`, `**`, `?` and `[a-z]`.
#[derive(Debug, Clone)]
pub(crate) struct Glob(Vec<Vec<Token>>);

impl Glob {
    pub(crate) fn new(pattern: &str) -> Self {
        // `a/**` matches the contents of `a`, but not `a` itself.
        let contents = pattern.ends_with("/**").then_some("*");
        Glob(pattern.split('/').filter(|part| !matches!(*part, "" | ".")).chain(contents).map(parse_segment).collect())
    }

    pub(crate) fn matches(&self, path: &str) -> bool {
        let names: Vec<Vec<char>> = path.split('/').map(|name| name.chars().collect()).collect();
        let is_star = |part: usize| self.0[part] == [Token::Star, Token::Star];
        matches_sequence((self.0.len(), names.len()), &is_star, &|part, item| {
            matches_segment(&self.0[part], &names[item])
        })
    }
}

#[derive(Debug)]
struct IgnoreRule {
    glob: Glob,
    is_negated: bool,
    is_for_directories: bool,
}

/// The rules of an ignore file. Case is ignored, as in wrangler.
#[derive(Debug)]
pub(crate) struct IgnoreList(Vec<IgnoreRule>);

impl IgnoreList {
    pub(crate) fn parse(text: &str) -> Self {
        let rule = |line: &str| {
            let pattern = line.strip_prefix('!').unwrap_or(line).trim_end_matches('/').to_lowercase();
            let glob = Glob::new(&if pattern.contains('/') { pattern } else { format!("**/{pattern}") });
            IgnoreRule { glob, is_negated: line.starts_with('!'), is_for_directories: line.ends_with('/') }
        };
        let lines = text.split(['\n', '\r']).map(str::trim);
        IgnoreList(lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(rule).collect())
    }

    /// Whether the path or one of its parent directories is ignored.
    pub(crate) fn ignores(&self, path: &str, is_directory: bool) -> bool {
        let path = path.to_lowercase();
        let ignores = |path: &str, is_directory: bool| {
            let applies = |rule: &&IgnoreRule| (is_directory || !rule.is_for_directories) && rule.glob.matches(path);
            self.0.iter().rfind(applies).is_some_and(|rule| !rule.is_negated)
        };
        path.match_indices('/').any(|(at, _)| ignores(&path[..at], true)) || ignores(&path, is_directory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn globs_match_by_segment() {
        for (pattern, path, expected) in [
            ("**/*.js", "a.js", true),
            ("**/*.js", "a/b/c.js", true),
            ("**/*.js", "a.json", false),
            ("*.js", "a/b.js", false),
            ("./a/**", "a/b/c", true),
            ("a/**", "a", false),
            ("a/**/z", "a/z", true),
            ("v[0-9_]?", "v1ü", true),
            ("b[äa]r", "bär", true),
            ("{a,b}.txt", "{a,b}.txt", true),
            ("v[!0-9]", "v1", false),
            (r"\[id\].js", "[id].js", true),
            ("*a*a*a*a*a*a*a*a*a*b", &"a".repeat(200), false),
        ] {
            assert_eq!(Glob::new(pattern).matches(path), expected, "{pattern} on {path}");
        }
    }

    #[test]
    fn ignore_lists_follow_gitignore() {
        let list = IgnoreList::parse("# maps\r\n*.MAP \r\n!keep.map\r\n/top\r\ndrafts/\r\n!drafts/a\r\n");
        for path in ["a.map", "x/a.Map", "top", "top/a", "x/drafts/b", "drafts/a"] {
            assert!(list.ignores(path, false), "{path}");
        }
        for path in ["keep.map", "x/top", "drafts", "# maps"] {
            assert!(!list.ignores(path, false), "{path}");
        }
    }
}
