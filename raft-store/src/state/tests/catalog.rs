//! The sources of the catalog.

use super::*;
use crate::policies::catalog::{CatalogSource, set_source};

fn put(source: &str, branch: Option<&str>) -> Command {
    let url = "https://git.example/catalog".to_owned();
    set_source(&name(source), Some(CatalogSource { url, branch: branch.map(str::to_owned) }))
}

#[test]
fn catalog_sources_need_level_6() {
    let mut world = World::at_level(5);
    for command in [put("acme", None), set_source(&name("acme"), None)] {
        assert_eq!(world.err(command), Code::FeatureLevel);
    }
}

#[test]
fn catalog_sources_are_limited_replaced_and_deleted() {
    let mut world = World::at_level(6);
    for number in 0..16 {
        world.ok(put(&format!("s{number}"), None));
    }
    assert_eq!(world.err(put("more", None)), Code::Limit);
    world.ok(put("s0", Some("stable")));
    let first = world.state.catalog_sources().next().map(|(name, source)| (name, source.branch.as_deref()));
    assert_eq!(first, Some(("s0", Some("stable"))));
    world.ok(set_source(&name("s0"), None));
    assert_eq!(world.err(set_source(&name("s0"), None)), Code::NotFound);
    assert_eq!(world.state.catalog_sources().count(), 15);
}
