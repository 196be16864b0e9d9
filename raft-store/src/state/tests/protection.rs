//! Units, their declarations and defaults, named backup targets, and managed copy counts.

use super::*;
use crate::limits::PROTECTION_LEVEL;
use crate::policies::protection::{CopyGoal, NamedTarget, Protection, if_revision, set, set_default, set_target};
use crate::policies::units::{DRILL_LABEL, Unit};
use crate::snapshot::{CaKeys, from_records, to_records};
use crate::state::encryption::{KeyScope, POLICIES_CONTEXT, target_label};

fn world() -> World {
    World::at_level(PROTECTION_LEVEL)
}

fn unit(text: &str) -> Unit {
    Unit::parse(&name("default"), text).unwrap()
}

fn copies(count: u32) -> Protection {
    Protection { copies: Some(count), ..Protection::default() }
}

fn nightly() -> Protection {
    Protection { backup: Some(name("nightly")), ..Protection::default() }
}

fn scope() -> KeyScope {
    KeyScope::new(POLICIES_CONTEXT, target_label("nightly"))
}

fn put_target(world: &World, tenants: &[&str]) -> Command {
    let sealed = scope().encrypt(world.state.current_ca().unwrap().1, vec![42]).unwrap();
    let tenants = tenants.iter().copied().map(name).collect();
    set_target(&name("nightly"), Some(NamedTarget { location: "s3://b".into(), tenants, sealed, ..Default::default() }))
}

fn target(state: &State) -> NamedTarget {
    state.named_target(&name("nightly")).unwrap()
}

fn create_subtenant(world: &mut World) {
    world.ok(Command::CreateTenant { name: name("sub"), parent: Some(name("default")), quota: Quota::default() });
}

pub(super) fn manage_copies(volume: &str, copies: u32) -> Command {
    MaintenanceCommand::ManageCopies { tenant: name("default"), name: name(volume), copies, expected_revision: None }
        .into()
}

#[test]
fn protection_needs_level_6() {
    let mut world = World::at_level(PROTECTION_LEVEL - 1);
    world.create(1, spec_with_mounts(&["data:/data"]));
    for command in [set(&unit("machine/m1"), Some(&copies(1))), put_target(&world, &[]), manage_copies("data", 1)] {
        assert_eq!(world.err(command), Code::FeatureLevel);
    }
    world.ok(volume_command(change_copies("data", 0)));
    assert_eq!(world.state.volume_by_name(&name("default"), &name("data")).unwrap().stated_copies(), None);
}

#[test]
fn units_follow_from_labels_mounts_and_claims() {
    let mut world = world();
    let labelled = |labels: &[(&str, &str)], mount: &str| MachineSpec {
        labels: labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
        ..spec_with_mounts(&[mount])
    };
    world.create(1, labelled(&[("project", "shop"), ("aliases", "db")], "shop-db:/data"));
    world.create(2, labelled(&[("project", "shop"), ("app", "mine")], "own:/data"));
    world.create(3, labelled(&[(DRILL_LABEL, "1")], "clone:/data"));
    world.ok(create_service("web", 1));
    world.ok(empty_volume(VolumeId([1; 16]), "shop-files", 0));
    world.ok(set_origin("shop-files", OriginChange::Claim { project: "shop".into(), sources: vec!["./files".into()] }));
    world.ok(set(&unit("app/gone"), Some(&copies(1))));
    assert_eq!(
        world.state.units(&name("default")),
        ["project/shop", "app/gone", "service/web", "machine/m2"].map(unit)
    );
    let shop = world.state.unit_members(&unit("project/shop"));
    assert_eq!(shop.volumes.iter().map(|it| it.name.as_str()).collect::<Vec<_>>(), ["shop-db", "shop-files"]);
    assert_eq!(shop.machines.len(), 1);
    assert!(world.state.protected_units().is_empty(), "the declared unit has no members");
}

#[test]
fn each_rule_comes_from_the_nearest_record() {
    let mut world = world();
    create_subtenant(&mut world);
    let db = Unit::parse(&name("sub"), "service/db").unwrap();
    assert!(!world.state.has_protection());
    world.ok(set_default(None, Some(&Protection { copies: Some(1), ..nightly() })));
    world.ok(set_default(Some(&name("default")), Some(&copies(2))));
    assert_eq!(world.state.effective_protection(&db), Protection { copies: Some(2), ..nightly() });
    assert_eq!(world.state.protection_source(&db).unwrap().tenant, Some(name("default")));
    world.ok(set(&db, Some(&Protection { no_backup: true, ..Protection::default() })));
    assert_eq!(world.state.effective_protection(&db), Protection { no_backup: true, ..copies(2) });
}

#[test]
fn a_stated_count_overrides_a_default_and_a_declaration_raises_it() {
    let mut world = world();
    world.create(1, spec_with_mounts(&["data:/data"]));
    let counts = |world: &World| {
        let volume = world.state.volume_by_name(&name("default"), &name("data")).unwrap();
        (volume.desired_copies, volume.stated_copies(), world.state.copy_goal(&unit("machine/m1"), volume))
    };
    let goal = |copies, is_promised| Some(CopyGoal { copies, is_promised });
    assert_eq!(counts(&world), (0, None, None));
    world.ok(set_default(None, Some(&copies(1))));
    world.ok(manage_copies("data", 1));
    assert_eq!(counts(&world), (1, None, goal(1, false)));
    world.ok(volume_command(change_copies("data", 0)));
    assert_eq!(counts(&world), (0, Some(0), goal(0, true)));
    world.ok(set(&unit("machine/m1"), Some(&copies(2))));
    world.ok(manage_copies("data", 2));
    world.ok(volume_command(change_copies("data", 1)));
    assert_eq!(counts(&world), (2, Some(1), goal(2, true)));
    world.ok(set(&unit("machine/m1"), None));
    world.ok(manage_copies("data", 1));
    assert_eq!(counts(&world), (1, Some(1), goal(1, true)));
}

#[test]
fn only_operators_set_targets_and_the_default_of_the_cluster() {
    let mut world = world();
    let member = || Actor { node: node_id(1), subject: "token 1".into(), tenant: Some(name("default")) };
    for command in [put_target(&world, &[]), set_target(&name("nightly"), None), set_default(None, Some(&copies(1)))] {
        assert_eq!(world.apply_as(member(), None, command).unwrap_err().code, Code::Denied);
    }
    world.apply_as(member(), None, set(&unit("project/shop"), Some(&copies(1)))).unwrap();
}

#[test]
fn a_change_from_an_outdated_revision_is_refused() {
    let (mut world, shop) = (world(), unit("project/shop"));
    world.ok(if_revision(set(&shop, Some(&copies(1))), 0));
    let revision = world.state.declared_protection(&shop).unwrap().revision;
    assert_eq!(world.err(if_revision(set(&shop, Some(&copies(2))), 0)), Code::Revision);
    assert_eq!(world.err(if_revision(set(&shop, None), revision + 1)), Code::Revision);
    assert_eq!(world.state.effective_protection(&shop), copies(1));
    world.ok(if_revision(set(&shop, None), revision));
    assert!(!world.state.has_protection());
}

#[test]
fn a_target_stays_while_it_is_used_and_closes_with_its_last_tenant() {
    let mut world = world();
    create_subtenant(&mut world);
    world.ok(put_target(&world, &["sub"]));
    world.ok(set_default(Some(&name("sub")), Some(&nightly())));
    assert!(world.state.may_use_target(&name("sub"), &target(&world.state)));
    assert_eq!(world.err(set_target(&name("nightly"), None)), Code::InUse);
    world.ok(Command::DeleteTenant { name: name("sub"), expected_revision: None });
    create_subtenant(&mut world);
    assert!(!world.state.may_use_target(&name("sub"), &target(&world.state)) && !world.state.has_protection());
    world.ok(set_target(&name("nightly"), None));
}

#[test]
fn credentials_follow_the_ca_and_stay_out_of_the_feed() {
    let mut world = world();
    world.ok(put_target(&world, &[]));
    world.ok(CaCommand::Rotate(ca(7)).into());
    assert_eq!(scope().decrypt(world.state.current_ca().unwrap().1, &target(&world.state).sealed), Some(vec![42]));
    assert!(target(&from_records(to_records(&world.state, CaKeys::Without)).unwrap()).sealed.is_empty());
    world.state.start_backup_lineage("1".into());
    assert!(target(&world.state).is_paused);
}
