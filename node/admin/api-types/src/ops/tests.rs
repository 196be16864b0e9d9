use std::collections::BTreeMap;

use super::*;
use crate::types;

#[test]
fn calls_encode_path_fields_and_query_values() {
    let call = ListMachines::at("a/b").full_page().with_each(ListOptions::LABEL, ["x=1", "y z"]).linearizable();
    let query = "limit=1000&label=x%3D1&label=y%20z&consistency=linearizable";
    assert_eq!(call.target(), format!("/v1/tenants/a%2Fb/machines?{query}"));
    assert_eq!(tenant_target("a%2Fb", call.target_in_tenant().unwrap()), call.target());
    assert_eq!(GetStatus::at().target_in_tenant(), None);
}

#[test]
fn parameters_take_borrowed_and_optional_values() {
    let (verb, tenant) = ("see".to_owned(), Some("acme".to_owned()));
    let call = CanI::at().with(CanIQuery::VERB, &verb).with_each(CanIQuery::TENANT, tenant.as_deref());
    assert_eq!(call.with_each(CanIQuery::RESOURCE, None).target(), "/v1/whoami/can?verb=see&tenant=acme");
    let list: Call<Any<ListOptions>> = ListVolumes::at("acme").accepting();
    assert_eq!(list.labels(&[verb]).after("a").target(), "/v1/tenants/acme/volumes?label=see&cursor=a");
}

#[test]
fn timeouts_are_rounded_up_to_milliseconds() {
    for (nanos, millis) in [(0, 0), (1, 1), (1_000_000, 1), (1_000_001, 2)] {
        let call = GetMachine::at("acme", "web").timeout(std::time::Duration::from_nanos(nanos));
        assert_eq!(call.target(), format!("/v1/tenants/acme/machines/web?timeout_ms={millis}"));
    }
}

#[test]
fn only_reads_are_sent_without_a_body() {
    assert_eq!(GetMachine::at("acme", "web").http_body(), "");
    let stop = StopMachine::at("acme", "web").with(StopMachineQuery::FORCE, true).dry_run(true);
    assert_eq!(stop.target(), "/v1/tenants/acme/machines/web/stop?force=true&dry_run=true");
    assert_eq!((stop.given_body(), &stop.http_body()[..]), (None, &b"{}"[..]));
    let restore = RestoreDisk::at("0a").dry_run(false).body(&types::RestoreDisk { to: Some("web".into()) });
    assert_eq!((restore.target(), &restore.http_body()[..]), ("/v1/disks/0a/restore", &br#"{"to":"web"}"#[..]));
}

#[test]
fn operations_with_the_same_verb_and_kind_have_the_same_roles() {
    let mut roles = BTreeMap::new();
    for Permission { verb, kind, roles: own, .. } in all().filter_map(|spec| spec.permission.as_ref()) {
        assert_eq!(*roles.entry((verb, kind)).or_insert(own), own, "{verb} {kind}");
    }
}

#[test]
fn service_url_names_the_gateway_and_the_service() {
    let url = ServiceUrl::parse("http://10.0.0.1:7421/v1/tenants/acme/services/db").unwrap();
    assert_eq!(url.node, "http://10.0.0.1:7421");
    assert_eq!(url.import_path(5432), "/v1/tenants/acme/services/db/import/5432");
    assert!(ServiceUrl::parse("").is_none());
}
