//! The branches of a repository, as `git ls-remote` lists them.

use std::collections::BTreeMap;

use smartnode_api_types::types::{GitSettings, is_git_branch};

/// Limit for the branches that match the settings.
pub(super) const HEADS_MAX: usize = 10_000;
pub(super) const BRANCH_PREFIX: &str = "refs/heads/";

/// Commit IDs by branch.
pub(super) type Heads = BTreeMap<String, String>;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Listing {
    pub heads: Heads,
    /// Matching branches whose names the API does not accept.
    pub ignored: Vec<String>,
}

fn is_object_id(text: &str) -> bool {
    matches!(text.len(), 40 | 64) && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

impl Listing {
    /// Selects the followed branch and those with previews. Returns `None` if there are more than [`HEADS_MAX`].
    pub(super) fn parse(settings: &GitSettings, output: &[u8]) -> Option<Self> {
        let mut listing = Listing::default();
        for line in String::from_utf8_lossy(output).lines() {
            let Some((id, reference)) = line.split_once('\t').filter(|(id, _)| is_object_id(id)) else { continue };
            let is_wanted = |branch: &&str| *branch == settings.branch || settings.is_preview(branch);
            let Some(branch) = reference.strip_prefix(BRANCH_PREFIX).filter(is_wanted) else { continue };
            if listing.heads.len() + listing.ignored.len() == HEADS_MAX {
                return None;
            }
            // A commit's branch is trimmed, so a preview's could otherwise turn into the followed one.
            if is_git_branch(branch) && branch.trim() == branch && !branch.contains(char::REPLACEMENT_CHARACTER) {
                listing.heads.insert(branch.to_owned(), id.to_owned());
            } else {
                listing.ignored.push(branch.to_owned());
            }
        }
        Some(listing)
    }
}

#[cfg(test)]
mod tests {
    use smartnode_api_types::types::GitPreviews;

    use super::*;

    fn settings() -> GitSettings {
        let previews = Some(GitPreviews { pattern: "pr/*".to_owned(), ..GitPreviews::default() });
        GitSettings { previews, ..GitSettings::default() }
    }

    #[test]
    fn listing_keeps_hostile_names_as_text_and_ignores_unusable_ones() {
        let (id, long) = ("a".repeat(40), format!("pr/{}", "x".repeat(300)));
        let names = ["main", "other", "x/refs/heads/main", "pr/$(reboot);<b>'", &long, "pr/a\u{a0}"];
        let mut output = names.map(|name| format!("{id}\trefs/heads/{name}\n")).concat().into_bytes();
        output.extend(format!("--upload-pack=x\trefs/heads/pr/id\n{id}\trefs/heads/pr/").bytes().chain([0xff]));
        let listing = Listing::parse(&settings(), &output).unwrap();
        assert_eq!(Vec::from_iter(listing.heads.keys()), ["main", "pr/$(reboot);<b>'"]);
        assert_eq!(listing.ignored, [long.as_str(), "pr/a\u{a0}", "pr/\u{fffd}"]);
    }

    #[test]
    fn too_many_matching_branches_are_refused() {
        let lines = |count| String::from_iter((0..count).map(|n| format!("{n:040}\trefs/heads/pr/{n}\n")));
        assert_eq!(Listing::parse(&settings(), lines(HEADS_MAX).as_bytes()).unwrap().heads.len(), HEADS_MAX);
        assert_eq!(Listing::parse(&settings(), lines(HEADS_MAX + 1).as_bytes()), None);
    }
}
