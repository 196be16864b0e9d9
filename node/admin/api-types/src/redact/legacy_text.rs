//! Phrase matching for text that versions up to 0.5 send or have stored. Add no phrase here: declare the type of the
//! parameter in the catalogue of `fabric::ReasonCode` instead.

/// (marker, replacement) pairs. The marker and all text after it are replaced, since they reveal node counts or free
/// capacity.
///
/// Released text: the markers must not change, because nodes of versions 0.4 and 0.5 write them.
const CAPACITY_MARKERS: [(&str, &str); 9] = [
    (", the freest node", ", but no node has enough capacity"),
    ("; the freest node", ""),
    ("no node takes new machines", "no node is available for new machines"),
    ("no node that takes new machines", "no node is available for new machines"),
    (", where only", ", which is nearly full"),
    (" more guaranteed, its node ", " more, but its node is nearly full"),
    ("disk full: stopped", "disk full: stopped; starts when space is freed"),
    ("disk full: not started", "disk full: not started; starts when space is freed"),
    (AFTER_FIGURES_MARKER, " insufficient capacity"),
];
/// The only marker that comes after the numbers to hide, as in "has only 1 CPU and 2 GiB free of the".
const AFTER_FIGURES_MARKER: &str = " free of the ";

/// Removes node counts and capacity figures from a message.
pub(super) fn strip_capacity(text: &str) -> String {
    let first =
        CAPACITY_MARKERS.into_iter().filter_map(|(mark, replacement)| Some((text.find(mark)?, replacement))).min();
    let Some((at, replacement)) = first else { return text.to_owned() };

    let at = text[..at]
        .rfind(" has ")
        .filter(|_| text[at..].starts_with(AFTER_FIGURES_MARKER))
        .map_or(at, |has| has + " has".len());
    format!("{}{replacement}", &text[..at])
}

/// The words that follow `tenant`, as in "the quota of tenant corp is exceeded".
pub(super) fn named_tenants(text: &str) -> impl Iterator<Item = &str> {
    text.match_indices("tenant ").filter_map(move |(at, mark)| {
        let word = text[at + mark.len()..].split(|c| !is_word_char(c)).next()?;
        Some(word.trim_end_matches(['.', ':']))
    })
}

/// Whether `c` can be part of a name or an address.
pub(super) fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || matches!(c, '-' | '.' | ':' | '_')
}
