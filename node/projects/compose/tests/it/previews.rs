//! Tests the domains that are added to a project, and the isolation of previews.

use std::collections::BTreeMap;

use proptest::prelude::*;
use smartnode_compose::bundle::FileBundle;
use smartnode_compose::plan::{Plan, Protection, Pull, VolumeOptions, plan};
use smartnode_compose::preview::{Preview, PreviewOptions};
use smartnode_compose::{LoadOptions, Project, Result, Variables, WebDomain, find_sources, load};

const DOMAIN: &str = "preview.test";

fn disk(text: &str) -> BTreeMap<String, String> {
    let files = [("/p/compose.yaml", text), ("/p/key.txt", "from the branch"), ("/p/site/index.html", "")];
    files.map(|(path, text)| (path.to_owned(), text.to_owned())).into()
}

fn load_as(name: &str, text: &str) -> Project {
    let options = LoadOptions { cwd: "/p".into(), name: Some(name.into()), ..LoadOptions::default() };
    load(&disk(text), find_sources(&disk(text), options).unwrap()).unwrap()
}

/// Plans a project as the cluster does, from its printed form.
fn plan_in_cluster(project: &Project, text: &str) -> Plan {
    let (bundle, printed) = (FileBundle::collect(&disk(text), project).unwrap(), project.to_printable());
    let printed = serde_json::to_string(&printed).unwrap();
    plan(&bundle, &bundle.load(&printed, (&project.name, "/p"), &project.planned_variables()).unwrap()).unwrap()
}

fn preview() -> Preview {
    Preview::new("shop", "feature/cart")
}

fn isolate(text: &str, web: Option<&WebDomain>, secrets: &[(&str, &str)]) -> Result<Project> {
    let secrets: Variables = secrets.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    let mut project = load_as(&preview().name, text);
    preview()
        .isolate(&mut project, PreviewOptions { domain: DOMAIN, web, secrets: &secrets, protect: &|_| {} })
        .map(|()| project)
}

fn preview_plan(text: &str, web: Option<&WebDomain>, secrets: &[(&str, &str)]) -> Plan {
    let plan = plan_in_cluster(&isolate(text, web, secrets).unwrap(), text);
    assert_eq!(plan.errors().next(), None);
    preview().check(&plan, DOMAIN).unwrap();
    plan
}

/// Each route as `SERVICE ROUTE`, with `HOST` in place of the preview's host.
fn routes(plan: &Plan) -> Vec<String> {
    let all = plan.services.iter().flat_map(|it| it.machine.domains.iter().map(|route| format!("{} {route}", it.key)));
    all.map(|route| route.replace(&preview().host(DOMAIN), "HOST")).collect()
}

fn web(service: Option<&str>, port: Option<u16>) -> WebDomain {
    WebDomain { host: "new.test".to_owned(), service: service.map(str::to_owned), port }
}

#[test]
fn domain_goes_to_the_web_service_with_its_access_rules() {
    let added = |services: &str, domain: WebDomain| {
        let text = format!("services: {{{services}}}");
        let mut project = load_as("shop", &text);
        project.add_domain(&domain).map(|()| routes(&plan_in_cluster(&project, &text)).join("; "))
    };
    for (services, expected) in [
        ("a: {image: x}", "a new.test"),
        ("a: {image: x, ports: ['5432:5432']}, b: {build: .}", "b new.test"),
        ("a: {image: x, ports: ['2222:22', '53:53/udp', '80:3000']}, b: {build: .}", "a new.test=3000"),
        ("a: {image: x, expose: [81]}, b: {build: ., expose: [82/tcp]}", "b new.test=82"),
        ("a: {image: x, labels: {domain: new.test=81}}, b: {image: x, x-domains: b.test}", "a new.test=81; b b.test"),
        (
            "a: {image: x, x-domains: ['w.test redirect=old.test', 'old.test=81 basic-auth=u:$$2y$$x']}, b: {build: .}",
            "a w.test redirect=old.test; a old.test=81 basic-auth=u:$2y$x; a new.test=81 basic-auth=u:$2y$x",
        ),
        (
            "a: {image: x, x-domains: [old.test, 'old.test/admin allow=10.0.0.0/8', other.test/x]}",
            "a old.test; a old.test/admin allow=10.0.0.0/8; a other.test/x; a new.test; a new.test/admin allow=10.0.0.0/8",
        ),
        (
            "a: {image: x, x-domains: [o.test, 'o.test/r redirect=z.test']}, b: {image: x, x-domains: [o.test/b=81]}",
            "a o.test; a o.test/r redirect=z.test; a new.test; a new.test/r redirect=z.test; b o.test/b=81; b new.test/b=81",
        ),
        (
            "a: {image: x, x-domains: ['o.test/a strip-prefix', o.test/a/b]}",
            "a o.test/a strip-prefix; a o.test/a/b; a new.test/a strip-prefix; a new.test/a/b",
        ),
    ] {
        assert_eq!(added(services, web(None, None)).unwrap(), expected, "{services}");
    }
    let ports = "a: {image: x, x-domains: [s.test=90, 'admin.s.test=80 allow=10.0.0.0/8']}";
    assert!(added(ports, web(None, Some(80))).unwrap().ends_with("; a new.test=80 allow=10.0.0.0/8"));
    let two = "a: {image: x, expose: [81]}, b: {image: x, expose: [82]}";
    assert!(added(two, web(None, None)).unwrap_err().message.ends_with("among: a, b"));
    assert_eq!(added(two, web(Some("b"), Some(9))).unwrap(), "b new.test=9");
    assert_eq!(added(two, web(Some("c"), None)).unwrap_err().message, "service c not found");
}

const REACHES_PRODUCTION: &str = "
name: shop
x-protect: {backup: nightly, copies: 2}
services:
  web:
    build: .
    image: shop-web
    ports: ['80:8000']
    labels: {domain: shop.test, app: shop, follow-tag: 'true'}
    deploy: {labels: {git-source: shop}}
    networks: {back: {ipv4_address: 10.5.0.7}, outer: }
    volumes: [data:/data, old:/old, ./site:/site, /cache, {type: volume, source: _, target: /x, x-copies: 2}]
    secrets: [key, token, named]
  db: {image: postgres, pull_policy: always, x-copies: 1, volumes_from: [web]}
networks:
  default: {name: shop_default}
  back: {ipam: {config: [{subnet: 10.5.0.0/24}]}}
  outer: {external: {name: default}}
volumes:
  data: {name: shop_data, x-size: 1GiB, x-copies: 1, x-replication: sync, x-snapshots: {every: 1h}}
  old: {external: true}
  _:
secrets:
  key: {file: key.txt, name: shop_key}
  token: {external: true, name: git-shop-credential}
  named: {environment: NAMED}
";

#[test]
fn preview_shares_nothing_with_its_source() {
    let unchanged = plan(&disk(REACHES_PRODUCTION), &load_as(&preview().name, REACHES_PRODUCTION)).unwrap();
    assert!(preview().check(&unchanged, DOMAIN).is_err());
    let plan = preview_plan(REACHES_PRODUCTION, None, &[]);
    assert_eq!((routes(&plan), &plan.protection), (vec!["web HOST".to_owned()], &Protection::default()));
    assert_eq!((plan.networks.len(), plan.volumes.len(), plan.secrets.len()), (3, 6, 3));
    assert!(plan.networks.iter().all(|it| preview().owns(&it.name) && !it.external && it.subnets.is_empty()));
    assert!(plan.secrets.iter().all(|it| preview().owns(&it.name) && !it.external));
    for volume in &plan.volumes {
        assert!(preview().owns(&volume.name) && !volume.external, "{volume:?}");
        let size_bytes = volume.name.ends_with("-data").then_some(1 << 30);
        assert_eq!(volume.wanted, VolumeOptions { size_bytes, ..VolumeOptions::default() });
    }
    for service in &plan.services {
        assert_eq!(Vec::from_iter(service.machine.labels.keys()), ["aliases", "preview-of", "project"]);
        assert!(service.pull == Pull::Missing && service.machine.networks.iter().all(|it| it.addresses.is_empty()));
    }
}

#[test]
fn check_refuses_each_kind_of_foreign_resource() {
    for (service, rest, foreign) in [
        ("ports: ['81:80']", "", "port 81"),
        ("x-domains: shop.test", "", "shop.test"),
        ("volumes: ['a:/a']", "volumes: {a: {name: shop_a}}", "shop-a"),
        ("secrets: [a]", "secrets: {a: {external: true}}", "a"),
        ("networks: [a]", "networks: {a: {name: default}}", "default"),
    ] {
        let text = format!("services: {{web: {{image: x, {service}}}}}\n{rest}");
        let error = preview().check(&plan(&disk(&text), &load_as(&preview().name, &text)).unwrap(), DOMAIN);
        assert!(error.unwrap_err().message.ends_with(&format!("may not use {foreign}")), "{service}");
    }
}

#[test]
fn preview_routes_keep_their_paths_and_access_rules() {
    let text = "
services:
  admin: {image: x, x-domains: [{domain: admin.shop.test=81, allow: 10.0.0.0/8}, admin.other.test]}
  api: {image: x, x-domains: Shop.test/api=82 strip-prefix}
  web: {image: x, x-domains: [shop.test, www.shop.test redirect=shop.test]}";
    let expected =
        ["admin admin-HOST=81 allow=\"10.0.0.0/8\"", "admin 2-admin-HOST", "api HOST/api=82 strip-prefix", "web HOST"];
    assert_eq!(routes(&preview_plan(text, None, &[])), expected);
    let two = "services: {a: {image: x, ports: ['80:81']}, b: {image: x, ports: ['90:82']}}";
    assert_eq!(routes(&preview_plan(two, Some(&web(Some("b"), None)), &[])), ["b HOST=82"]);
    assert!(isolate(two, None, &[]).is_err());
}

#[test]
fn invalid_access_rule_still_stops_a_preview() {
    for route in ["'a.test basic-auth=user:plain'", "{domain: a.test, allow: []}"] {
        let text = format!("services: {{web: {{image: x, x-domains: [{route}]}}}}");
        assert_eq!(plan(&disk(&text), &isolate(&text, None, &[]).unwrap()).unwrap().errors().count(), 1, "{route}");
    }
}

#[test]
fn supplied_secret_values_precede_those_of_the_branch() {
    let values = |secrets: &[(&str, &str)]| {
        let plan = preview_plan(REACHES_PRODUCTION, None, secrets);
        let value = |it: smartnode_compose::plan::Secret| it.missing.is_none().then(|| String::from_utf8(it.content));
        Vec::from_iter(plan.secrets.into_iter().map(|it| value(it).map_or("(none)".to_owned(), |it| it.unwrap())))
    };
    assert_eq!(values(&[]), ["from the branch", "(none)", "(none)"]);
    assert_eq!(values(&[("key", "a$b"), ("NAMED", "c"), ("token", "d")]), ["a$b", "c", "d"]);
}

#[test]
fn only_volumes_that_the_source_mounts_are_cloned() {
    let text = "
services:
  db: {image: x, scale: 2, volumes: [renamed:/data, bank:/bank, ./site:/site, ./uploads:/uploads]}
volumes: {renamed: , bank: {name: bank_data}}";
    let mounts =
        ["shop-data:/data", "shop-site:/site", "shop-uploads:/uploads:ro", "shop-db-at-log-#:/log", "shop-gone:/gone"];
    let mounts = [("shop-db".to_owned(), mounts.map(str::to_owned).to_vec())].into();
    let clones = preview().clones(&preview_plan(text, None, &[]), &mounts);
    let clones = clones.iter().map(|it| format!("{} {}", it.from, it.to.replace(&preview().name, "P")));
    let expected = [
        "shop-data P-renamed",
        "shop-uploads P-uploads",
        "shop-db-at-log-1 P-db-at-log-1",
        "shop-db-at-log-2 P-db-at-log-2",
    ];
    assert_eq!(Vec::from_iter(clones), expected);
}

#[test]
fn similar_branches_get_separate_previews() {
    let (one, other) = (Preview::new("shop", "feature/cart"), Preview::new("shop", "feature-cart"));
    assert!(one.name.starts_with("shop-feature-cart--") && one.host(DOMAIN).starts_with("feature-cart-"));
    assert!(one.name != other.name && one.host(DOMAIN) != other.host(DOMAIN));
    let longer = Preview::new("shop", &format!("{}-x", one.name.trim_start_matches("shop-")));
    assert!([longer.name.as_str(), "shop", "shop-data", "app-shop-1"].iter().all(|name| !one.owns(name)));
    assert!(one.owns(&format!("app-{}-1", one.name)));
}

proptest! {
    #[test]
    fn any_branch_gives_valid_names(source in "[a-z0-9][a-z0-9_-]{0,62}", branch in ".{0,200}", key in ".{0,80}") {
        let preview = Preview::new(&source, &branch);
        let is_label = |text: &str, bytes_max| {
            let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
            text.len() <= bytes_max && text.bytes().all(is_allowed) && text.trim_matches('-') == text
        };
        prop_assert!(is_label(&preview.name, 40), "{}", preview.name);
        prop_assert!(is_label(preview.host("").trim_end_matches('.'), 40));
        prop_assert!(preview.owns(&preview.resource(&key)));
    }
}
