//! A project's services and jobs as a standby and as a primary.

use fabric::model::Job;
use fabric::{ClusterId, MoveId, TokenId};

use super::*;
use crate::command::{Ownership, Phase, SiteAction, SiteLink, SiteUnit};
use crate::policies::sites::{link_key, site_command, unit_key};
use crate::policies::units::{Unit, UnitKind};

fn shop() -> Unit {
    Unit::new(&name("default"), UnitKind::Project, "shop")
}

fn set_phase(world: &mut World, phase: Phase) {
    let record = SiteUnit {
        id: MoveId([7; 16]),
        site: name("ams"),
        is_home: false,
        ownership: Ownership { generation: 1, phase, attempt: 0 },
        groups: Vec::new(),
        running: vec![name("web"), name("cron")],
        confirmed_ms: 0,
    };
    let revision = world.state.site_unit(&shop()).map_or(0, |it| it.revision);
    world.ok(site_command(&unit_key(&shop()), SiteAction::set_unit(Some(record), revision)));
}

fn create_member(service: &str, job: Option<Job>) -> Command {
    let mut spec = ServiceSpec { job, ..service_spec(1) };
    if spec.job.is_some() {
        spec.machine.restart = fabric::model::Restart::Never;
    }
    spec.machine
        .labels
        .extend([("project", "shop"), ("aliases", service)].map(|(key, value)| (key.into(), value.into())));
    service_command(service, ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false })))
}

fn linked() -> World {
    let mut world = World::at_level(6);
    let link = SiteLink {
        id: TokenId::default(),
        own_name: name("fra"),
        cluster: Some(ClusterId([200; 16])),
        sealed: Vec::new(),
        invite_expires_ms: None,
        addresses: Vec::new(),
        reported_addresses: Vec::new(),
        grant: Default::default(),
        peer_grant: Default::default(),
        created_ms: 0,
    };
    world.ok(site_command(&link_key("ams"), SiteAction::set_link(Some(link), 0)));
    world
}

#[test]
fn a_primary_with_the_most_services_can_step_down() {
    let mut world = linked();
    set_phase(&mut world, Phase::Primary);
    for number in 0..SiteUnit::WORKLOADS_MAX {
        world.ok(create_member(&format!("{}{number:03}", "a".repeat(48)), None));
    }
    assert_eq!(world.err(create_member("web", None)), Code::Limit);
    set_phase(&mut world, Phase::Standby);
    assert_eq!(world.state.site_unit(&shop()).unwrap().value.running.len(), SiteUnit::WORKLOADS_MAX);
}

#[test]
fn services_and_jobs_run_only_at_the_primary() {
    let mut world = linked();
    set_phase(&mut world, Phase::Standby);
    world.ok(create_member("web", None));
    world.ok(create_member("spare", None));
    world.ok(create_member("cron", Some(Job { schedule: Some("0 3 * * *".into()), ..Job::default() })));
    world.ok(create_service("other", 1));
    let runs = |world: &World| {
        ["web", "spare", "cron", "other"]
            .map(|it| !world.state.service(&name("default"), &name(it)).unwrap().options.stopped)
    };
    assert_eq!(runs(&world), [false, false, false, true]);
    assert_eq!(world.err(change_service("web", ServiceChange::Start)), Code::InUse);
    assert_eq!(world.err(change_service("cron", ServiceChange::Run)), Code::InUse);

    set_phase(&mut world, Phase::Primary);
    assert_eq!(runs(&world), [true, false, true, true]);
    world.ok(change_service("spare", ServiceChange::Start));
    set_phase(&mut world, Phase::Stopping);
    assert_eq!(runs(&world), [false, false, false, true]);
    assert_eq!(world.state.site_unit(&shop()).unwrap().value.running.len(), 3);
}
