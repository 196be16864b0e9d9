use super::*;
use crate::limits::FEATURE_LEVEL;

const HOST: &str = "shop.example.org";

pub(super) fn world() -> World {
    let mut world = World::at_level(FEATURE_LEVEL);
    world.ok(Command::CreateTenant { name: name("other"), parent: None, quota: Quota::default() });
    world.ok(put_image("other", "shell", 1));
    world
}

fn with_domains(domains: &[&str]) -> MachineSpec {
    let domains = domains.iter().map(|domain| (*domain).to_owned()).collect();
    MachineSpec { options: MachineOptions { domains, ..MachineOptions::default() }, ..spec(GIB) }
}

#[test]
fn domain_is_used_by_one_tenant_at_a_time() {
    let mut world = world();
    world.create(1, with_domains(&[HOST]));
    world.create(2, with_domains(&["shop.example.org/api=8080", "www.example.org"]));
    assert_eq!(world.state.machines_with_domains().count(), 2);
    assert_eq!(world.err(create_in("other", 3, with_domains(&["shop.example.org/other"]))), Code::Exists);
    world.ok(create_in("other", 3, with_domains(&["example.org"])));
    let revision = world.machine(3).revision;
    assert_eq!(world.err(update(3, with_domains(&["www.example.org"]), revision)), Code::Exists);

    let revision = world.machine(2).revision;
    world.ok(update(2, with_domains(&[]), revision));
    let revision = world.machine(3).revision;
    world.ok(update(3, with_domains(&["www.example.org"]), revision));
    assert_eq!(world.err(create_in("other", 4, with_domains(&["Not.One.Form"]))), Code::Invalid);
}

#[test]
fn a_service_without_machines_keeps_its_domain() {
    let mut world = world();
    let scaled_to_zero =
        ServiceSpec { machine: with_domains(&[HOST]), scaling: Some(Scaling::between(0, 2, 60)), ..service_spec(0) };
    let request = |spec| Box::new(ServiceSpecUpdate { spec, pull: false });
    world.ok(service_command("web", ServiceCommand::Create(request(scaled_to_zero.clone()))));
    let replicas =
        |world: &World| world.state.scale_to_zero_services_at(HOST).map(ServiceRecord::replicas).collect::<Vec<_>>();
    assert_eq!(replicas(&world), [0]);
    assert_eq!(world.err(create_in("other", 1, with_domains(&[HOST]))), Code::Exists);

    // An update scales up to one machine to test the new template, even without requests.
    let machine = MachineSpec { command: vec!["/bin/other".into()], ..with_domains(&[HOST]) };
    world.ok(change_service("web", ServiceChange::Spec(request(ServiceSpec { machine, ..scaled_to_zero }))));
    assert_eq!(replicas(&world), [1]);
    world.ok(service_command("web", ServiceCommand::Delete { expected_revision: None }));
    world.ok(create_in("other", 1, with_domains(&[HOST])));
}

#[test]
fn rollback_to_published_ports_keeps_one_replica() {
    let mut world = world();
    let request = |spec| Box::new(ServiceSpecUpdate { spec, pull: false });
    let publish = vec![Publish { ip: None, host_port: 8080, machine_port: 80 }];
    let published = ServiceSpec { machine: MachineSpec { publish, ..with_domains(&[HOST]) }, ..service_spec(1) };
    world.ok(service_command("web", ServiceCommand::Create(request(published))));
    let scaling = Some(Scaling::between(0, 2, 60));
    let scaled_to_zero = ServiceSpec { machine: with_domains(&["www.example.org"]), scaling, ..service_spec(0) };
    world.ok(change_service("web", ServiceChange::Spec(request(scaled_to_zero))));
    let replicas = |world: &World| world.state.service(&name("default"), &name("web")).map(ServiceRecord::replicas);
    assert_eq!(replicas(&world), Some(0));

    let roll_back = || change_service("web", ServiceChange::RollBack(None));
    world.ok(create_in("other", 1, with_domains(&[HOST])));
    assert_eq!(world.err(roll_back()), Code::Exists, "the domain is another tenant's by now");
    world.ok(set_desired(1, Desired::Deleted));
    world.ok(roll_back());
    assert_eq!(replicas(&world), Some(1), "a published port cannot trigger a scale-up");
}

#[test]
fn only_one_ingress_node_orders_a_certificate_at_a_time() {
    let mut world = world();
    let order = || {
        certificate_command("default", HOST, CertificateCommand::Order { thumbprint: "t".into(), timeout_ms: 60_000 })
    };
    let deliver = || certificate_command("default", HOST, CertificateCommand::Issued(Box::new(certificate(1))));
    let fail = || {
        certificate_command("default", HOST, CertificateCommand::Fail { reason: "no way".into(), back_off_ms: 5_000 })
    };
    assert_eq!(world.err(deliver()), Code::TooEarly, "no order exists");
    world.ok_from(2, order());
    assert_eq!([world.err_from(3, order()), world.err_from(3, fail())], [Code::TooEarly, Code::TooEarly]);
    world.ok_from(2, fail());
    assert_eq!(world.err_from(3, order()), Code::TooEarly);
    world.at_ms += 5_000;
    world.ok_from(3, order());
    // The order has timed out.
    world.at_ms += 60_000;
    world.ok_from(2, order());
    assert_eq!(world.err_from(3, deliver()), Code::TooEarly);
    world.ok_from(2, deliver());
    let record = world.state.certificate_for(&name("default"), HOST).unwrap();
    assert!(record.certificate.is_some() && record.order.is_none() && record.failures == 0 && !record.is_uploaded);
}

#[test]
fn uploaded_certificate_is_not_renewed_by_acme() {
    let mut world = world();
    let upload =
        |domain: &str| certificate_command("default", domain, CertificateCommand::Upload(Box::new(certificate(1))));
    world.ok(upload("*.example.org"));
    assert_eq!(world.err(upload("example.org/path")), Code::Invalid);
    assert!(world.state.certificate_for(&name("default"), HOST).is_some_and(|record| record.is_uploaded));
    assert!(world.state.certificate_for(&name("other"), HOST).is_none(), "it is another tenant's");
    let order = CertificateCommand::Order { thumbprint: "t".into(), timeout_ms: 1 };
    assert_eq!(world.err(certificate_command("default", "*.example.org", order.clone())), Code::TooEarly);

    let token = Actor { node: node_id(1), subject: "token".into(), tenant: Some(name("default")) };
    let result = world.apply_as(token.clone(), None, certificate_command("default", HOST, order));
    assert_eq!(result.unwrap_err().code, Code::Denied, "only ingress nodes can order certificates");
    let delete = |expected_revision| {
        let (tenant, domain) = (name("default"), "*.example.org".to_owned());
        let command =
            IngressCommand::Certificate { tenant, domain, command: CertificateCommand::Delete, expected_revision };
        Command::Ingress { command: Box::new(command) }
    };
    assert_eq!(world.err(delete(Some(1))), Code::Revision);
    world.apply_as(token, None, delete(None)).unwrap();
    assert_eq!(world.err(delete(None)), Code::NotFound);
}

#[test]
fn postponed_orders_wait_without_adding_failures() {
    let mut world = World::at_level(6);
    let send = |command| certificate_command("default", HOST, command);
    let order = || send(CertificateCommand::Order { thumbprint: "t".into(), timeout_ms: 60_000 });
    let postpone = || send(CertificateCommand::Postpone { reason: "busy".into(), back_off_ms: 5_000 });
    assert_eq!(postpone().needs_level(), 6);
    for _ in 0..3 {
        world.ok_from(2, order());
        assert_eq!(world.err_from(3, postpone()), Code::TooEarly);
        world.ok_from(2, postpone());
        assert_eq!(world.err_from(3, order()), Code::TooEarly);
        world.at_ms += 5_000;
    }
    assert_eq!(world.state.certificate_for(&name("default"), HOST).unwrap().failures, 1);
}
