//! Chooses the names under which a restore stores the images of a backup. Pure.

use std::collections::BTreeMap;

use fabric::Digest;
use fabric::model::Name;
use raft_store::policies::units::{Unit, UnitKind};
use raft_store::state::State;
use raft_store::state::registry::FOLLOW_TAG_LABEL;

use super::definition::{Definition, ImageDefinition, app_version, stem};

/// Leaves space for the suffix of an alias.
const ALIAS_STEM_BYTES_MAX: usize = 44;

/// With `-from-` in its name, an image does not take over its registry reference.
pub(super) fn alias_of(image: &ImageDefinition) -> String {
    let start = image.name[..image.name.len().min(ALIAS_STEM_BYTES_MAX)].trim_end_matches('-');
    format!("{start}-from-{}", image.digest.short())
}

/// The name under which a rollback will find an earlier image. `None` if it finds the image already.
pub(super) fn earlier_image_name(
    image: &ImageDefinition,
    existing: &BTreeMap<String, Digest>,
    templates: &[Digest],
) -> Option<String> {
    if !existing.contains_key(&image.name) {
        return Some(image.name.clone());
    }
    let is_stored = existing.values().chain(templates).any(|digest| *digest == image.digest);
    (!is_stored).then(|| alias_of(image))
}

/// Whether the unit has built the image, so that no other workload relies on its name.
fn is_own_image(unit: &Unit, image: &ImageDefinition) -> bool {
    match unit.kind {
        UnitKind::App => app_version(&unit.name, &image.name).is_some(),
        _ => image.registry.is_none() && image.name.starts_with(&format!("{}-", stem(&unit.name))),
    }
}

/// Chooses a name for each image, and returns those that the tenant lacks. `existing` has the tenant's images.
///
/// A name that refers to other content is repointed only if it is the unit's own, and `may_replace` is set.
pub(super) fn choose_image_names(
    definition: &mut Definition,
    existing: &BTreeMap<String, Digest>,
    may_replace: bool,
) -> Vec<(String, Digest)> {
    let mut chosen: BTreeMap<String, Digest> = BTreeMap::new();
    let mut aliases: BTreeMap<(String, Digest), String> = BTreeMap::new();
    for image in &mut definition.images {
        let is_taken = existing.get(&image.name).is_some_and(|digest| *digest != image.digest);
        let may_repoint = may_replace && is_own_image(&definition.unit, image);
        if (is_taken && !may_repoint) || chosen.contains_key(&image.name) {
            let alias = alias_of(image);
            aliases.insert((image.name.clone(), image.digest), alias.clone());
            image.name = alias;
        }
        chosen.insert(image.name.clone(), image.digest);
    }
    for (spec, digest) in definition.specs_mut() {
        if let Some(alias) = aliases.get(&(spec.image.clone(), digest)) {
            if let Some(followed) = spec.labels.get_mut(FOLLOW_TAG_LABEL).filter(|value| *value == "true") {
                followed.clone_from(&spec.image);
            }
            spec.image.clone_from(alias);
        }
    }
    chosen.into_iter().filter(|(name, digest)| existing.get(name) != Some(digest)).collect()
}

pub(super) fn tenant_images(state: &State, tenant: &Name) -> BTreeMap<String, Digest> {
    state.images_of(tenant).map(|image| (image.name.to_string(), image.digest)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::definition::fixtures;
    use super::*;

    /// The image name in the spec, and the number of missing images.
    fn chosen(image: &str, existing: Option<u8>, may_replace: bool) -> (String, usize) {
        let mut definition = fixtures::unit(UnitKind::Project, "shop");
        let digest = Digest::default();
        definition.services.push(fixtures::service("shop-web", json!({ "machine": { "image": image } })));
        definition.images.push(ImageDefinition { name: image.to_owned(), digest, ..ImageDefinition::default() });
        let existing = existing.map(|byte| (image.to_owned(), Digest([byte; 32]))).into_iter().collect();
        let missing = choose_image_names(&mut definition, &existing, may_replace);
        (definition.services[0].spec.machine.image.clone(), missing.len())
    }

    #[test]
    fn an_earlier_image_never_repoints_a_name() {
        let (old, new) = (Digest([1; 32]), Digest([2; 32]));
        let image = ImageDefinition { name: "web".into(), digest: old, ..ImageDefinition::default() };
        let name = |existing: &[(&str, Digest)], templates: &[Digest]| {
            earlier_image_name(&image, &existing.iter().map(|it| (it.0.to_owned(), it.1)).collect(), templates)
        };
        assert_eq!(name(&[], &[]), Some("web".into()));
        assert_eq!(name(&[("web", new)], &[]), Some(format!("web-from-{}", old.short())));
        assert_eq!(name(&[("web", new)], &[old]), None);
        assert_eq!(name(&[("web", new), ("other", old)], &[]), None);
    }

    #[test]
    fn only_the_own_image_of_a_unit_is_repointed() {
        let alias = |name: &str| format!("{name}-from-{}", Digest::default().short());
        assert_eq!(chosen("tools", None, true), ("tools".into(), 1));
        assert_eq!(chosen("tools", Some(0), true), ("tools".into(), 0));
        assert_eq!(chosen("tools", Some(1), true), (alias("tools"), 1));
        assert_eq!(chosen("shop-web", Some(1), true), ("shop-web".into(), 1));
        assert_eq!(chosen("shop-web", Some(1), false), (alias("shop-web"), 1));
    }
}
