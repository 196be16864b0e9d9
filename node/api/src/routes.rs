//! The table of paths and their handlers.

use axum::Router;
use axum::routing::MethodRouter;

use super::handlers::{
    ApiState, access, apps, backup, ca, chunks, cluster, connectivity, disks, history, images, ingress, kv, lifecycle,
    logins, logs, machines, networks, nodes, projects, retained, secrets, service, sessions, sinks, sites, streams,
    tenant_policy, tenants, terminals, usage, volume_backups, volumes,
};

macro_rules! routes {
    ($($path:literal => $($method:ident($module:ident::$handler:ident)),+;)+) => {
        pub(crate) fn route_table() -> Router<ApiState> {
            let routes = [$(($path, MethodRouter::new()$(.$method($module::$handler))+)),+];
            routes.into_iter().fold(Router::new(), |mut router, (path, methods)| {
                if let Some((alias, _)) = crate::openapi::ALIASES.iter().find(|(_, documented)| *documented == path) {
                    router = router.route(alias, methods.clone());
                }
                router.route(path, methods)
            })
        }

        /// The handlers' OpenAPI annotations. Panics if a method or path differs from the table.
        #[cfg(test)]
        pub(crate) fn annotations() -> utoipa::openapi::OpenApi {
            use utoipa_axum::router::{OpenApiRouter, UtoipaMethodRouter};
            let routes: &[fn() -> UtoipaMethodRouter<ApiState>] = &[$($(|| {
                let route = utoipa_axum::routes!($module::$handler);
                let agrees = route.1.paths.get($path).is_some_and(|item| item.$method.is_some());
                assert!(agrees, concat!("wrong annotation for ", stringify!($method), " {}"), $path);
                route
            }),+),+];
            routes.iter().fold(OpenApiRouter::new(), |router, route| router.routes(route())).into_openapi()
        }
    };
}

routes! {
    "/healthz" => get(cluster::healthz);
    "/metrics" => get(cluster::metrics_text);
    "/readyz" => get(cluster::readyz);
    "/v1/alarms" => get(sinks::alarms);
    "/v1/alarms/mute" => post(sinks::mute);
    "/v1/alerts/acknowledge" => post(sinks::acknowledge);
    "/v1/api-tokens" => get(access::list_tokens), post(access::create_token);
    "/v1/api-tokens/{id}" => delete(access::revoke_token);
    "/v1/audit" => get(tenant_policy::export_audit);
    "/v1/audit/denied" => get(tenant_policy::list_denied);
    "/v1/backup" => post(backup::backup), put(backup::set_schedule), get(backup::get_schedule),
        patch(backup::update_schedule);
    "/v1/backup/lineage" => get(backup::lineage);
    "/v1/balance" => post(nodes::balance), put(nodes::set_auto_balance);
    "/v1/disks" => get(disks::list);
    "/v1/disks/{id}" => delete(disks::delete);
    "/v1/disks/{id}/restore" => post(disks::restore);
    "/v1/events" => get(streams::events);
    "/v1/history" => get(history::for_cluster);
    "/v1/kept-volumes" => get(retained::list), post(retained::adopt);
    "/v1/kept-volumes/{id}" => delete(retained::delete);
    "/v1/kept-volumes/{id}/restore" => post(retained::restore);
    "/v1/login" => get(logins::methods);
    "/v1/login/begin" => post(logins::begin);
    "/v1/login/finish" => post(logins::finish);
    "/v1/nodes" => get(nodes::list);
    "/v1/nodes/{node}" => get(nodes::inspect), patch(nodes::update), delete(nodes::remove);
    "/v1/nodes/{node}/cordon" => post(nodes::cordon);
    "/v1/nodes/{node}/drain" => post(nodes::drain);
    "/v1/nodes/{node}/history" => get(history::for_node);
    "/v1/nodes/{node}/role" => put(nodes::set_role);
    "/v1/nodes/{node}/tenant" => put(tenant_policy::dedicate);
    "/v1/nodes/{node}/uncordon" => post(nodes::uncordon);
    "/v1/relocate" => post(nodes::relocate);
    "/v1/operations" => get(cluster::list_operations);
    "/v1/operations/{id}" => get(cluster::operation), delete(cluster::cancel_operation);
    "/v1/prices" => put(usage::set_prices);
    "/v1/ca" => get(ca::ca_status);
    "/v1/ca/retire" => post(ca::retire_ca);
    "/v1/ca/rotate" => post(ca::rotate_ca);
    "/v1/secrets/rotate" => post(secrets::rotate);
    "/v1/self/leave" => post(cluster::leave);
    "/v1/self/recover" => post(backup::recover);
    "/v1/self/stop" => post(cluster::stop);
    "/v1/session" => post(sessions::begin), delete(sessions::end);
    "/v1/session/codes" => post(sessions::create_code);
    "/v1/sinks" => get(sinks::list);
    "/v1/sinks/{name}" => put(sinks::put), delete(sinks::delete);
    "/v1/sinks/{name}/test" => post(sinks::test);
    "/v1/sites" => get(sites::list);
    "/v1/sites/{site}" => get(sites::inspect), patch(sites::update), delete(sites::unlink);
    "/v1/sites/{site}/invite" => post(sites::invite);
    "/v1/sites/{site}/link" => post(sites::link);
    "/v1/sso" => get(logins::get_sso), put(logins::set_sso), delete(logins::delete_sso);
    "/v1/status" => get(cluster::status);
    "/v1/tenants" => get(tenants::list), post(tenants::create);
    "/v1/tenants/{tenant}" => get(tenants::inspect), patch(tenants::update), delete(tenants::delete);
    "/v1/tenants/{tenant}/app-engines" => get(apps::list_engines);
    "/v1/tenants/{tenant}/app-engines/workerd" => put(apps::install_engine);
    "/v1/tenants/{tenant}/apps" => get(apps::list);
    "/v1/tenants/{tenant}/apps/{name}" => get(apps::inspect), put(apps::put), delete(apps::delete);
    "/v1/tenants/{tenant}/apps/{name}/logs" => get(apps::logs);
    "/v1/tenants/{tenant}/apps/{name}/rollback" => post(apps::roll_back);
    "/v1/tenants/{tenant}/apps/{name}/schedules" => put(apps::set_schedules);
    "/v1/tenants/{tenant}/apps/{name}/secrets/{key}" => put(apps::set_secret), delete(apps::delete_secret);
    "/v1/tenants/{tenant}/apps/{name}/traffic" => put(apps::set_traffic);
    "/v1/tenants/{tenant}/archives" => post(images::import);
    "/v1/tenants/{tenant}/budget" => put(usage::set_budget), delete(usage::delete_budget);
    "/v1/tenants/{tenant}/certificates" => get(ingress::list_certificates);
    "/v1/tenants/{tenant}/certificates/{domain}" =>
        get(ingress::get_certificate), put(ingress::put_certificate), delete(ingress::delete_certificate);
    "/v1/acme-dns" => get(ingress::get_acme_dns), put(ingress::set_acme_dns), delete(ingress::delete_acme_dns);
    "/v1/tenants/{tenant}/chunks" => post(chunks::list_missing);
    "/v1/tenants/{tenant}/chunks/{digest}" => put(chunks::put);
    "/v1/tenants/{tenant}/domains" => get(ingress::list);
    "/v1/tenants/{tenant}/domains/{domain}/login" => put(logins::set_ingress_login);
    "/v1/tenants/{tenant}/domains/{domain}/sites" => get(sites::domain_sites), put(sites::set_domain_sites);
    "/v1/tenants/{tenant}/floating/{name}" => put(connectivity::put_floating), delete(connectivity::delete_floating);
    "/v1/tenants/{tenant}/history" => get(history::for_tenant);
    "/v1/tenants/{tenant}/images" => get(images::list), post(images::create);
    "/v1/tenants/{tenant}/images/{name}" => get(images::inspect), delete(images::delete);
    "/v1/tenants/{tenant}/images/{name}/archive" => get(images::export);
    "/v1/tenants/{tenant}/images/{name}/check" => post(images::check);
    "/v1/tenants/{tenant}/images/{name}/import" => post(chunks::import);
    "/v1/tenants/{tenant}/images/{name}/prefetch" => post(images::prefetch);
    "/v1/tenants/{tenant}/images/{name}/pull" => post(images::pull);
    "/v1/tenants/{tenant}/kv/{name}" => get(kv::list);
    "/v1/tenants/{tenant}/kv/{name}/value" => get(kv::get), put(kv::put), delete(kv::delete);
    "/v1/tenants/{tenant}/log-retention" => get(logs::get_retention), put(logs::set_retention);
    "/v1/tenants/{tenant}/logs" => get(logs::search);
    "/v1/tenants/{tenant}/machines" => get(machines::list), post(machines::create);
    "/v1/tenants/{tenant}/machines/{name}" => get(machines::inspect), patch(machines::update), delete(machines::delete);
    "/v1/tenants/{tenant}/machines/{name}/abandon-disk" => post(disks::abandon);
    "/v1/tenants/{tenant}/machines/{name}/console" => post(streams::console), get(terminals::console_by_websocket);
    "/v1/tenants/{tenant}/machines/{name}/copy" => post(streams::copy);
    "/v1/tenants/{tenant}/machines/{name}/exec" => post(streams::exec), get(terminals::exec_by_websocket);
    "/v1/tenants/{tenant}/machines/{name}/firewall" => put(networks::set_machine_firewall);
    "/v1/tenants/{tenant}/machines/{name}/forward" => post(streams::forward);
    "/v1/tenants/{tenant}/machines/{name}/history" => get(history::for_machine);
    "/v1/tenants/{tenant}/machines/{name}/logs" => get(streams::logs);
    "/v1/tenants/{tenant}/machines/{name}/move" => post(machines::move_machine), delete(machines::cancel_move);
    "/v1/tenants/{tenant}/machines/{name}/restart" => post(machines::restart);
    "/v1/tenants/{tenant}/machines/{name}/start" => post(machines::start);
    "/v1/tenants/{tenant}/machines/{name}/stop" => post(machines::stop);
    "/v1/tenants/{tenant}/machines/{name}/trace" => get(networks::trace);
    "/v1/tenants/{tenant}/members" => get(access::list_members);
    "/v1/tenants/{tenant}/members/{name}" => put(access::put_member), delete(access::remove_member);
    "/v1/tenants/{tenant}/networks" => get(networks::list), post(networks::create);
    "/v1/tenants/{tenant}/networks/{name}" => get(networks::inspect), delete(networks::delete);
    "/v1/tenants/{tenant}/networks/{name}/firewall" => put(networks::set_firewall);
    "/v1/tenants/{tenant}/networks/{name}/routes" => put(connectivity::set_routes);
    "/v1/tenants/{tenant}/owned-domains" => get(tenant_policy::list_domains);
    "/v1/tenants/{tenant}/owned-domains/{domain}" => put(tenant_policy::claim), delete(tenant_policy::release);
    "/v1/tenants/{tenant}/projects" => get(projects::list);
    "/v1/tenants/{tenant}/projects/{name}" => get(projects::inspect), put(projects::put), delete(projects::delete);
    "/v1/tenants/{tenant}/projects/{name}/down" => post(projects::down);
    "/v1/tenants/{tenant}/projects/{name}/logs" => get(projects::logs);
    "/v1/tenants/{tenant}/projects/{name}/rollback" => post(projects::roll_back);
    "/v1/tenants/{tenant}/projects/{name}/versions/{version}" => get(projects::version_file);
    "/v1/tenants/{tenant}/projects/{name}/restart" => post(lifecycle::restart_project);
    "/v1/tenants/{tenant}/projects/{name}/start" => post(lifecycle::start_project);
    "/v1/tenants/{tenant}/projects/{name}/stop" => post(lifecycle::stop_project);
    "/v1/tenants/{tenant}/prune-images" => post(images::prune);
    "/v1/tenants/{tenant}/purge" => post(tenants::purge);
    "/v1/tenants/{tenant}/registries" => get(images::list_logins);
    "/v1/tenants/{tenant}/registries/{registry}" => put(images::set_login), delete(images::delete_login);
    "/v1/tenants/{tenant}/secrets" => get(secrets::list);
    "/v1/tenants/{tenant}/secrets/{name}" => get(secrets::inspect), put(secrets::set), delete(secrets::delete);
    "/v1/tenants/{tenant}/services" => get(service::list), post(service::create);
    "/v1/tenants/{tenant}/services/{name}" => get(service::inspect), patch(service::update), delete(service::delete);
    "/v1/tenants/{tenant}/services/{name}/history" => get(history::for_service);
    "/v1/tenants/{tenant}/services/{name}/logs" => get(streams::service_logs);
    "/v1/tenants/{tenant}/services/{name}/resume" => post(service::resume);
    "/v1/tenants/{tenant}/services/{name}/rotate-token" => post(service::rotate_token);
    "/v1/tenants/{tenant}/services/{name}/rollback" => post(service::roll_back);
    "/v1/tenants/{tenant}/services/{name}/run" => post(service::run);
    "/v1/tenants/{tenant}/services/{name}/restart" => post(lifecycle::restart_service);
    "/v1/tenants/{tenant}/services/{name}/start" => post(lifecycle::start_service);
    "/v1/tenants/{tenant}/services/{name}/stop" => post(lifecycle::stop_service);
    "/v1/tenants/{tenant}/site-deployments" => get(sites::list_deployments);
    "/v1/tenants/{tenant}/site-deployments/{kind}/{name}" => get(sites::inspect_deployment), put(sites::put_deployment);
    "/v1/tenants/{tenant}/standbys" => get(sites::list_standbys);
    "/v1/tenants/{tenant}/standbys/{name}" => get(sites::inspect_standby), put(sites::put_standby), delete(sites::delete_standby);
    "/v1/tenants/{tenant}/standbys/{name}/promote" => post(sites::promote_standby);
    "/v1/tenants/{tenant}/volumes" => get(volumes::list), post(volumes::create);
    "/v1/tenants/{tenant}/volumes/{name}" => get(volumes::inspect), patch(volumes::update), delete(volumes::delete);
    "/v1/tenants/{tenant}/volumes/{name}/backup" => post(volumes::back_up);
    "/v1/tenants/{tenant}/volumes/{name}/backups" =>
        get(volume_backups::list_backups), post(volume_backups::create_backup);
    "/v1/tenants/{tenant}/volumes/{name}/backups/restore" => post(volume_backups::restore_backup);
    "/v1/tenants/{tenant}/volumes/{name}/content" => post(volumes::import);
    "/v1/tenants/{tenant}/volumes/{name}/move" => post(retained::move_volume);
    "/v1/tenants/{tenant}/volumes/{name}/accept-loss" => post(volumes::accept_loss);
    "/v1/tenants/{tenant}/volumes/{name}/repair" => post(volumes::repair);
    "/v1/tenants/{tenant}/volumes/{name}/restore" => post(volumes::restore);
    "/v1/tenants/{tenant}/volumes/{name}/schedule" =>
        post(volumes::set_backup_schedule), patch(volume_backups::update_schedule);
    "/v1/tenants/{tenant}/vpn-clients" => get(connectivity::list_clients), post(connectivity::create_client);
    "/v1/tenants/{tenant}/vpn-clients/{name}" => delete(connectivity::delete_client);
    "/v1/tokens" => get(cluster::list_tokens), post(cluster::create_token);
    "/v1/tokens/{id}" => delete(cluster::revoke_token);
    "/v1/usage" => get(usage::report);
    "/v1/version" => get(cluster::version);
    "/v1/whoami" => get(access::who_am_i);
    "/v1/whoami/can" => get(access::can_i);
}
