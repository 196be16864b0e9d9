//! Names for an image or secret whose own name must keep its content at the other site. Pure.

use fabric::Digest;
use fabric::limits::NAME_BYTES_MAX;
use fabric::model::Name;

/// The other site's users can take over an alias too.
const SUFFIXES: [&str; 4] = ["", "-2", "-3", "-4"];
const CHECKSUM_CHARS: usize = 8;

/// `NAME-from-SITE`, then its numbered variants. A long name is cut, and ends with a checksum.
pub(crate) fn aliases(name: &Name, site: &str) -> Vec<Name> {
    let alias = |suffix: &str| -> Option<Name> {
        let text = format!("{name}-from-{site}{suffix}");
        if text.len() <= NAME_BYTES_MAX {
            return text.parse().ok();
        }
        let digest = Digest::of(text.as_bytes());
        let checksum = u32::from_be_bytes(*digest.0.first_chunk()?);
        let prefix = text.get(..NAME_BYTES_MAX - CHECKSUM_CHARS - "-from-".len())?;
        format!("{prefix}-from-{checksum:08x}").parse().ok()
    };
    SUFFIXES.into_iter().filter_map(alias).collect()
}

/// The names to try at the peer, in order. `in_use` is the name in the peer's copy of the spec. It comes first if it
/// stands for the same resource, so that a failback restores the original name.
pub(super) fn candidates(name: &Name, in_use: Option<&Name>, own_site: &str, peer_site: &str) -> Vec<Name> {
    let mut names = aliases(name, own_site);
    names.insert(0, name.clone());
    if let Some(in_use) = in_use.filter(|it| names.contains(it) || aliases(it, peer_site).contains(name)) {
        names.retain(|it| it != in_use);
        names.insert(0, in_use.clone());
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    #[test]
    fn a_spec_keeps_its_name_for_the_same_resource() {
        for (local, in_use, expected) in [
            ("pw", None, ["pw", "pw-from-fra"]),
            ("pw", Some("other"), ["pw", "pw-from-fra"]),
            ("pw", Some("pw-from-fra"), ["pw-from-fra", "pw"]),
            ("pw-from-ams", Some("pw"), ["pw", "pw-from-ams"]),
        ] {
            let names = candidates(&name(local), in_use.map(name).as_ref(), "fra", "ams");
            assert_eq!(names[..2], expected.map(name));
        }
    }

    #[test]
    fn long_names_have_distinct_aliases() {
        let names = ["a", "b"].map(|last| name(&format!("{}{last}", "x".repeat(NAME_BYTES_MAX - 1))));
        let all: std::collections::BTreeSet<Name> = names.iter().flat_map(|it| aliases(it, "fra")).collect();
        assert_eq!(all.len(), 2 * SUFFIXES.len());
    }
}
