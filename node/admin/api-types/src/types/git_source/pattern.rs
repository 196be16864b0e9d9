//! Matches branch names against the pattern for previews.

/// `*` matches any text, including slashes. All other characters match themselves.
pub(super) fn matches_pattern(pattern: &str, text: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == text };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = text.strip_prefix(first).and_then(|text| text.strip_suffix(last));
    let skip = |text, part| str::split_once(text, part).map(|(_, after)| after);
    inner.and_then(|inner| middle.split('*').try_fold(inner, skip)).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_asterisk_is_special_in_a_pattern() {
        for (pattern, text) in [("*", "a/b"), ("a", "a"), ("a*b*c", "abc"), ("a*-*/*z", "ax-y/z/z"), ("a**", "a")] {
            assert!(matches_pattern(pattern, text), "{pattern} {text}");
        }
        for (pattern, text) in [("a", "ab"), ("ab*ba", "aba"), ("a*b*b", "ab"), ("a.*", "ab"), ("*b*a*", "ab")] {
            assert!(!matches_pattern(pattern, text), "{pattern} {text}");
        }
    }
}
