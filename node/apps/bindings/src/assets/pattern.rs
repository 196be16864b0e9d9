//! URL patterns with `*` and `:name`, as in `_headers`, `_redirects` and `run_worker_first`.

/// Bounds the time and memory that a match takes.
const WILDCARDS_MAX: usize = 16;

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("the pattern has more than {WILDCARDS_MAX} wildcards and placeholders")]
pub(super) struct TooManyWildcards;

#[derive(Debug)]
enum Token {
    Literal(String),
    /// Any text, even none.
    Splat,
    /// At least one character, and none of `separators`.
    Placeholder {
        name: String,
        separators: &'static [u8],
    },
}

#[derive(Debug)]
pub(super) struct Pattern(Vec<Token>);

/// The text that each placeholder matched. The name of `*` is `splat`.
#[derive(Debug, Default)]
pub(super) struct Captures<'a>(Vec<(&'a str, &'a str)>);

/// The name of the placeholder at the start of `text`.
fn placeholder(text: &str) -> Option<&str> {
    let rest = text.strip_prefix(':').filter(|rest| rest.starts_with(|first: char| first.is_ascii_alphabetic()))?;
    rest.split(|next: char| !next.is_ascii_alphanumeric() && next != '_').next()
}

impl Pattern {
    /// Parses a path, or a host name followed by a path.
    pub(super) fn parse(text: &str) -> Result<Self, TooManyWildcards> {
        let pattern = Pattern::tokenize(text, true);
        let wildcards = pattern.0.iter().filter(|token| !matches!(token, Token::Literal(_))).count();
        if wildcards > WILDCARDS_MAX { Err(TooManyWildcards) } else { Ok(pattern) }
    }

    /// A pattern in which only `*` is special.
    pub(super) fn glob(text: &str) -> Self {
        Pattern::tokenize(text, false)
    }

    fn tokenize(mut text: &str, has_placeholders: bool) -> Self {
        let (mut tokens, mut is_host) = (Vec::new(), true);
        while let Some(next) = text.chars().next() {
            is_host &= next != '/';
            if let Some(name) = placeholder(text).filter(|_| has_placeholders) {
                tokens
                    .push(Token::Placeholder { name: name.to_owned(), separators: if is_host { b"./" } else { b"/" } });
                text = &text[1 + name.len()..];
                continue;
            }
            match (next, tokens.last_mut()) {
                ('*', _) => tokens.push(Token::Splat),
                (_, Some(Token::Literal(literal))) => literal.push(next),
                _ => tokens.push(Token::Literal(next.into())),
            }
            text = &text[next.len_utf8()..];
        }
        Pattern(tokens)
    }

    pub(super) fn is_literal(&self) -> bool {
        matches!(self.0[..], [Token::Literal(_)])
    }

    /// Matches the whole of `text`. Earlier wildcards take as much as they can.
    pub(super) fn captures<'a>(&'a self, text: &'a str) -> Option<Captures<'a>> {
        match &self.0[..] {
            [Token::Literal(all)] => return (text == all).then(Captures::default),
            [Token::Literal(prefix), ..] if !text.starts_with(prefix) => return None,
            [Token::Literal(prefix), Token::Splat] => return Some(Captures(vec![("splat", &text[prefix.len()..])])),
            _ => {}
        }
        let matches = self.suffix_matches(text.as_bytes());
        if !matches[0][0] {
            return None;
        }
        let (mut captures, mut at) = (Vec::new(), 0);
        for (token, rest_matches) in self.0.iter().zip(&matches[1..]) {
            let (name, separators) = match token {
                Token::Literal(literal) => {
                    at += literal.len();
                    continue;
                }
                Token::Splat => ("splat", &[][..]),
                Token::Placeholder { name, separators } => (name.as_str(), *separators),
            };
            let longest = text.as_bytes()[at..].iter().take_while(|byte| !separators.contains(byte)).count();
            let end = (at..=at + longest).rfind(|end| rest_matches[*end])?;
            captures.push((name, text.get(at..end)?));
            at = end;
        }
        Some(Captures(captures))
    }

    /// Element `[t][i]` says whether the tokens from `t` match the text from `i`. Backtracking would let a long path
    /// take exponential time.
    fn suffix_matches(&self, text: &[u8]) -> Vec<Vec<bool>> {
        let mut table = vec![vec![false; text.len() + 1]; self.0.len() + 1];
        table[self.0.len()][text.len()] = true;
        for (index, token) in self.0.iter().enumerate().rev() {
            for at in (0..=text.len()).rev() {
                let (own, rest) = (&table[index], &table[index + 1]);
                table[index][at] = match token {
                    Token::Literal(literal) => text[at..].starts_with(literal.as_bytes()) && rest[at + literal.len()],
                    Token::Splat => rest[at] || (at < text.len() && own[at + 1]),
                    Token::Placeholder { separators, .. } => {
                        text.get(at).is_some_and(|byte| !separators.contains(byte)) && (rest[at + 1] || own[at + 1])
                    }
                };
            }
        }
        table
    }
}

impl Captures<'_> {
    /// Replaces the placeholders in `template`. Inserted text is not scanned again.
    pub(super) fn expand(&self, mut template: &str) -> String {
        let mut expanded = String::new();
        while let Some(colon) = template.find(':') {
            expanded.push_str(&template[..colon]);
            let name = placeholder(&template[colon..]);
            let (name, value) = self.0.iter().find(|capture| Some(capture.0) == name).unwrap_or(&("", ":"));
            expanded.push_str(value);
            template = &template[colon + 1 + name.len()..];
        }
        expanded + template
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_capture_text() {
        let cases = [
            ("/a/*", "/a/b/c", Some("b/c|:id|:id2")),
            ("/a/*", "/a/", Some("|:id|:id2")),
            ("/a/*", "/a", None),
            ("/*.js", "/a.js/b.js", Some("a.js/b|:id|:id2")),
            ("/:id/:id2", "/:id2/x", Some(":splat|:id2|x")),
            ("/:id", "/a/b", None),
            ("/:id", "/", None),
            ("/:id.json", "/a.b.json", Some(":splat|a.b|:id2")),
            (":id.example.org/*", "www.example.org/x", Some("x|www|:id2")),
            (":id.example.org/*", "a.b.example.org/x", None),
        ];
        for (pattern, text, expected) in cases {
            let found = Pattern::parse(pattern).unwrap().captures(text).map(|found| found.expand(":splat|:id|:id2"));
            assert_eq!(found.as_deref(), expected, "{pattern} on {text}");
        }
        assert!(Pattern::glob("/:id/*").captures("/a/b").is_none());
    }

    #[test]
    fn ambiguous_patterns_take_linear_time() {
        let pattern = Pattern::parse(&format!("/{}b", "*a".repeat(WILDCARDS_MAX))).unwrap();
        assert!(pattern.captures(&format!("/{}", "a".repeat(16_000))).is_none());
        assert!(Pattern::parse(&"/:a".repeat(WILDCARDS_MAX + 1)).is_err());
    }
}
