//! The files `_redirects` and `_headers`. As on Cloudflare, an invalid line is skipped with a warning.

use std::collections::BTreeMap;

use hyper::StatusCode;
use hyper::header::{CONNECTION, CONTENT_LENGTH, HeaderMap, HeaderName, HeaderValue, SET_COOKIE, TRANSFER_ENCODING};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use super::pattern::{Pattern, TooManyWildcards};

const LINE_BYTES_MAX: usize = 2_000;
const EXACT_REDIRECTS_MAX: usize = 2_000;
const PATTERN_REDIRECTS_MAX: usize = 100;
const HEADER_RULES_MAX: usize = 100;
const HEADERS_PER_RULE_MAX: usize = 100;
const WARNINGS_MAX: usize = 20;
/// Browsers encode these in a path, except the backslash, which they read as a slash.
const UNSAFE_IN_URL: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`').add(b'\\');

#[derive(Debug, thiserror::Error)]
enum RuleError {
    #[error("the line is longer than {LINE_BYTES_MAX} bytes")]
    LongLine,
    #[error("expected SOURCE DESTINATION [STATUS]")]
    RedirectSyntax,
    #[error("the source must be a path without a query")]
    Source,
    #[error("the destination must be a path or an HTTP URL")]
    Destination,
    #[error("the status must be 200, 301, 302, 303, 307 or 308")]
    Status,
    #[error("the destination of status 200 must be a path")]
    ExternalRewrite,
    #[error("the rule would match its own destination; for a single-page application, set not_found_handling")]
    Loop,
    #[error("more than {0} {1}")]
    TooMany(usize, &'static str),
    #[error("expected a path or an HTTPS URL without a port")]
    HeaderPath,
    #[error("expected \"Name: value\" or \"! Name\" below a valid path")]
    HeaderSyntax,
    #[error("{0} cannot be changed")]
    Framing(HeaderName),
    #[error(transparent)]
    Pattern(#[from] TooManyWildcards),
}

/// Calls `parse` with each line that is not blank or a comment, and returns warnings for the lines that it rejects.
fn parse_lines(file: &str, text: &str, parse: &mut dyn FnMut(&str) -> Result<(), RuleError>) -> Vec<String> {
    let (mut warnings, mut rejected) = (Vec::new(), 0);
    for (number, line) in (1..).zip(text.lines().map(smartnode_text::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        if let Err(error) = parse(line) {
            rejected += 1;
            warnings.extend((rejected <= WARNINGS_MAX).then(|| format!("ignored {file}:{number}: {error}")));
        }
    }
    if rejected > WARNINGS_MAX {
        warnings.push(format!("ignored {} more lines of {file}", rejected - WARNINGS_MAX));
    }
    warnings
}

fn check_length(line: &str) -> Result<(), RuleError> {
    if line.len() > LINE_BYTES_MAX { Err(RuleError::LongLine) } else { Ok(()) }
}

pub(super) fn encode_unsafe(text: &str) -> String {
    utf8_percent_encode(text, UNSAFE_IN_URL).to_string()
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Redirect {
    /// 200 serves the destination without a redirect.
    pub status: StatusCode,
    pub destination: String,
}

#[derive(Debug, Default)]
pub(super) struct Redirects {
    /// Each with the number of patterns above it in the file, which take precedence.
    exact: BTreeMap<String, (usize, Redirect)>,
    patterns: Vec<(Pattern, Redirect)>,
}

impl Redirects {
    pub(super) fn parse(text: &str, has_html_handling: bool) -> (Self, Vec<String>) {
        let mut rules = Redirects::default();
        let warnings = parse_lines("_redirects", text, &mut |line| rules.add(line, has_html_handling));
        (rules, warnings)
    }

    fn add(&mut self, line: &str, has_html_handling: bool) -> Result<(), RuleError> {
        check_length(line)?;
        let words: Vec<&str> = line.split_whitespace().take_while(|word| !word.starts_with('#')).collect();
        let (source, destination, status) = match words[..] {
            [source, destination] => (source, destination, "302"),
            [source, destination, status] => (source, destination, status),
            _ => return Err(RuleError::RedirectSyntax),
        };
        let status = status.parse::<StatusCode>().ok();
        let status = status.filter(|code| matches!(code.as_u16(), 200 | 301..=303 | 307 | 308));
        let status = status.ok_or(RuleError::Status)?;
        let is_local = destination.starts_with('/');
        let is_index = is_local && (destination.ends_with("/index.html") || destination.ends_with("/index"));
        if source.contains("://") || source.contains('?') {
            return Err(RuleError::Source);
        } else if !is_local && !destination.starts_with("https://") && !destination.starts_with("http://") {
            return Err(RuleError::Destination);
        } else if !is_local && status == StatusCode::OK {
            return Err(RuleError::ExternalRewrite);
        } else if is_index && (source.ends_with("/*") || (source.ends_with('/') && has_html_handling)) {
            // Many projects keep Netlify's `/* /index.html 200`, which would hide all their files.
            return Err(RuleError::Loop);
        }
        let source = encode_unsafe(&format!("/{}", source.trim_start_matches('/')));
        let (pattern, redirect) = (Pattern::parse(&source)?, Redirect { status, destination: destination.to_owned() });
        if pattern.is_literal() {
            if self.exact.len() == EXACT_REDIRECTS_MAX {
                return Err(RuleError::TooMany(EXACT_REDIRECTS_MAX, "redirects without wildcards"));
            }
            self.exact.entry(source).or_insert((self.patterns.len(), redirect));
        } else if self.patterns.len() == PATTERN_REDIRECTS_MAX {
            return Err(RuleError::TooMany(PATTERN_REDIRECTS_MAX, "redirects with wildcards"));
        } else {
            self.patterns.push((pattern, redirect));
        }
        Ok(())
    }

    /// Applies the first rule that matches an encoded path.
    pub(super) fn find(&self, path: &str) -> Option<Redirect> {
        let exact = self.exact.get(path);
        let patterns = &self.patterns[..exact.map_or(self.patterns.len(), |(above, _)| *above)];
        let expanded = patterns.iter().find_map(|(pattern, redirect)| {
            Some((redirect.status, pattern.captures(path)?.expand(&redirect.destination)))
        });
        let (status, destination) =
            expanded.or_else(|| exact.map(|(_, rule)| (rule.status, rule.destination.clone())))?;
        let mut destination = encode_unsafe(&destination);
        // Browsers read `//host` as another site.
        if destination.starts_with("//") {
            destination = format!("/{}", destination.trim_start_matches('/'));
        }
        Some(Redirect { status, destination })
    }
}

#[derive(Debug)]
struct HeaderRule {
    pattern: Pattern,
    has_host: bool,
    removed: Vec<HeaderName>,
    added: Vec<(HeaderName, String)>,
}

impl HeaderRule {
    fn parse(line: &str) -> Result<Self, RuleError> {
        check_length(line)?;
        let url = line.strip_prefix("https://").map(|url| url.split_once('/').unwrap_or((url, "")));
        let has_port = |host: &str| host.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let pattern = match url {
            Some((host, path)) if !has_port(host) => format!("{}/{path}", host_pattern(host)),
            None if line.starts_with('/') => line.to_owned(),
            _ => return Err(RuleError::HeaderPath),
        };
        let pattern = Pattern::parse(&encode_unsafe(&pattern))?;
        Ok(HeaderRule { pattern, has_host: url.is_some(), removed: Vec::new(), added: Vec::new() })
    }

    fn add(&mut self, line: &str) -> Result<(), RuleError> {
        check_length(line)?;
        if self.added.len() + self.removed.len() == HEADERS_PER_RULE_MAX {
            return Err(RuleError::TooMany(HEADERS_PER_RULE_MAX, "headers in one rule"));
        }
        let (name, value) = match (line.strip_prefix('!'), line.split_once(':')) {
            (Some(name), _) => (name, None),
            (None, Some((name, value))) if HeaderValue::from_bytes(value.as_bytes()).is_ok() => {
                (name, Some(value.trim()))
            }
            _ => return Err(RuleError::HeaderSyntax),
        };
        let name = HeaderName::try_from(name.trim()).map_err(|_| RuleError::HeaderSyntax)?;
        if [CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING].contains(&name) {
            return Err(RuleError::Framing(name));
        }
        match value {
            Some(value) => self.added.push((name, value.to_owned())),
            None => self.removed.push(name),
        }
        Ok(())
    }
}

/// Lowercases a host name, except the names of its placeholders.
fn host_pattern(host: &str) -> String {
    let lowercase = |label: &str| if label.contains(':') { label.to_owned() } else { label.to_ascii_lowercase() };
    host.split('.').map(lowercase).collect::<Vec<_>>().join(".")
}

#[derive(Debug, Default)]
pub(super) struct HeaderRules(Vec<HeaderRule>);

impl HeaderRules {
    pub(super) fn parse(text: &str) -> (Self, Vec<String>) {
        let mut rules: Vec<HeaderRule> = Vec::new();
        // The headers below a rejected path must not join the previous rule.
        let mut is_in_rule = false;
        let warnings = parse_lines("_headers", text, &mut |line| {
            if !["/", "https://", "http://"].iter().any(|start| line.starts_with(start)) {
                return rules.last_mut().filter(|_| is_in_rule).ok_or(RuleError::HeaderSyntax)?.add(line);
            }
            is_in_rule = false;
            if rules.len() == HEADER_RULES_MAX {
                return Err(RuleError::TooMany(HEADER_RULES_MAX, "rules"));
            }
            rules.push(HeaderRule::parse(line)?);
            is_in_rule = true;
            Ok(())
        });
        (HeaderRules(rules), warnings)
    }

    /// Applies all rules that match, in order. Their values replace a default and are joined with each other.
    pub(super) fn apply(&self, host: &str, path: &str, headers: &mut HeaderMap) {
        if self.0.is_empty() {
            return;
        }
        let url = format!("{}{path}", host.to_ascii_lowercase());
        let mut replaced = Vec::new();
        for rule in &self.0 {
            let Some(captures) = rule.pattern.captures(if rule.has_host { &url } else { path }) else { continue };
            for name in &rule.removed {
                headers.remove(name);
            }
            for (name, template) in &rule.added {
                if !replaced.contains(&name) {
                    headers.remove(name);
                    replaced.push(name);
                }
                let mut value = captures.expand(template).into_bytes();
                if let Some(earlier) = (name != SET_COOKIE).then(|| headers.remove(name)).flatten() {
                    value = [earlier.as_bytes(), b", ", &value].concat();
                }
                if let Ok(value) = HeaderValue::from_bytes(&value) {
                    headers.append(name, value);
                }
            }
        }
    }
}
