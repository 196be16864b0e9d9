//! Decides which branches get previews.

use smartnode_api_types::types::GitSettings;

/// `*` matches any text, including slashes. All other characters match themselves.
pub(crate) fn matches_pattern(pattern: &str, text: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == text };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = text.strip_prefix(first).and_then(|text| text.strip_suffix(last));
    let skip = |text, part| str::split_once(text, part).map(|(_, after)| after);
    inner.and_then(|inner| middle.split('*').try_fold(inner, skip)).is_some()
}

pub(crate) fn is_preview(settings: &GitSettings, branch: &str) -> bool {
    branch != settings.branch && settings.previews.as_ref().is_some_and(|it| matches_pattern(&it.pattern, branch))
}
