//! The table of paths and their handlers. The OpenAPI document is made from it, too.

use std::sync::OnceLock;

use axum::Router;
use axum::extract::Request;
use axum::http::Method;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use axum::routing::get;
use fabric::rpc::Refusal;
use serde_json::Value;
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityScheme};
use utoipa::openapi::{Info, License, OpenApi, SecurityRequirement};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::description;
use super::extract::Routes;
use super::failure::{Class, Failure};
use super::gate::DOCUMENT;
use super::handlers::{
    Shared, access, apps, backup, chunks, cluster, disks, doors, history, images, kept, kv, logins, logs, machines,
    networks, nodes, projects, reach, secrets, service, sessions, sinks, streams, tenants, terminals, usage, volumes,
    walls,
};

fn table() -> OpenApiRouter<Shared> {
    of_secrets()
        .merge(of_volumes())
        .merge(of_access())
        .merge(of_deployments())
        .merge(of_console())
        .merge(of_reports())
        .merge(of_logins())
        .merge(of_networks())
        .routes(routes!(cluster::healthz))
        .routes(routes!(cluster::readyz))
        .routes(routes!(cluster::metrics_text))
        .routes(routes!(cluster::version))
        .routes(routes!(cluster::status))
        .routes(routes!(cluster::stop))
        .routes(routes!(cluster::leave))
        .routes(routes!(backup::recover))
        .routes(routes!(backup::backup, backup::schedule, backup::scheduled))
        .routes(routes!(cluster::list_tokens, cluster::create_token))
        .routes(routes!(cluster::revoke_token))
        .routes(routes!(cluster::list_operations))
        .routes(routes!(cluster::operation, cluster::cancel_operation))
        .routes(routes!(nodes::list))
        .routes(routes!(nodes::inspect, nodes::remove))
        .routes(routes!(nodes::cordon))
        .routes(routes!(nodes::uncordon))
        .routes(routes!(nodes::drain))
        .routes(routes!(nodes::balance, nodes::balance_after))
        .routes(routes!(tenants::list, tenants::create))
        .routes(routes!(tenants::inspect, tenants::update, tenants::delete))
        .routes(routes!(images::list, images::create))
        .routes(routes!(images::inspect, images::delete))
        .routes(routes!(images::pull))
        .routes(routes!(images::check))
        .routes(routes!(images::prefetch))
        .routes(routes!(images::export))
        .routes(routes!(images::import))
        .routes(routes!(machines::list, machines::create))
        .routes(routes!(machines::inspect, machines::update, machines::delete))
        .routes(routes!(machines::start))
        .routes(routes!(machines::stop))
        .routes(routes!(machines::restart))
        .routes(routes!(machines::move_machine, machines::cancel_move))
        .routes(routes!(disks::list))
        .routes(routes!(disks::delete))
        .routes(routes!(disks::restore))
        .routes(routes!(disks::abandon))
        .routes(routes!(service::list, service::create))
        .routes(routes!(service::inspect, service::update, service::delete))
        .routes(routes!(service::roll_back))
        .routes(routes!(service::resume))
        .routes(routes!(service::run))
        .routes(routes!(kv::list))
        .routes(routes!(kv::get, kv::put, kv::delete))
        .routes(routes!(doors::list))
        .routes(routes!(doors::list_certificates))
        .routes(routes!(doors::give_certificate, doors::delete_certificate))
        .routes(routes!(streams::logs))
        .routes(routes!(streams::exec, terminals::exec_by_websocket))
        .routes(routes!(streams::console, terminals::console_by_websocket))
        .routes(routes!(streams::copy))
        .routes(routes!(streams::forward))
        .routes(routes!(streams::events))
}

fn of_networks() -> OpenApiRouter<Shared> {
    OpenApiRouter::new()
        .routes(routes!(networks::list, networks::create))
        .routes(routes!(networks::inspect, networks::delete))
        .routes(routes!(networks::guard))
        .routes(routes!(networks::guard_machine))
        .routes(routes!(networks::trace))
        .routes(routes!(reach::list_clients, reach::create_client))
        .routes(routes!(reach::delete_client))
        .routes(routes!(reach::put_floating, reach::delete_floating))
        .routes(routes!(reach::set_routes))
}

fn of_volumes() -> OpenApiRouter<Shared> {
    OpenApiRouter::new()
        .routes(routes!(volumes::list, volumes::create))
        .routes(routes!(volumes::inspect, volumes::update, volumes::delete))
        .routes(routes!(volumes::restore))
        .routes(routes!(kept::list, kept::adopt))
        .routes(routes!(kept::delete))
        .routes(routes!(kept::restore))
        .routes(routes!(kept::move_volume))
        .routes(routes!(volumes::back_up))
        .routes(routes!(volumes::schedule))
        .routes(routes!(volumes::import))
}

fn of_secrets() -> OpenApiRouter<Shared> {
    OpenApiRouter::new()
        .routes(routes!(secrets::list))
        .routes(routes!(secrets::inspect, secrets::set, secrets::delete))
        .routes(routes!(secrets::rotate))
}

fn of_deployments() -> OpenApiRouter<Shared> {
    OpenApiRouter::new()
        .routes(routes!(projects::list))
        .routes(routes!(projects::inspect, projects::put, projects::delete))
        .routes(routes!(projects::roll_back))
        .routes(routes!(projects::down))
        .routes(routes!(projects::logs))
        .routes(routes!(apps::list))
        .routes(routes!(apps::inspect, apps::put, apps::delete))
        .routes(routes!(apps::roll_back))
        .routes(routes!(apps::traffic))
        .routes(routes!(apps::schedules))
        .routes(routes!(apps::set_secret, apps::delete_secret))
        .routes(routes!(apps::logs))
        .routes(routes!(chunks::missing))
        .routes(routes!(chunks::put))
        .routes(routes!(chunks::import))
}

fn of_console() -> OpenApiRouter<Shared> {
    OpenApiRouter::new()
        .routes(routes!(sessions::begin, sessions::end))
        .routes(routes!(sessions::make_code))
        .routes(routes!(streams::service_logs))
        .routes(routes!(history::of_cluster))
        .routes(routes!(history::of_node))
        .routes(routes!(history::of_tenant))
        .routes(routes!(history::of_service))
        .routes(routes!(history::of_machine))
}

fn of_reports() -> OpenApiRouter<Shared> {
    OpenApiRouter::new()
        .routes(routes!(sinks::list))
        .routes(routes!(sinks::put, sinks::delete))
        .routes(routes!(sinks::test))
        .routes(routes!(sinks::alarms))
        .routes(routes!(sinks::mute))
        .routes(routes!(usage::report))
        .routes(routes!(usage::set_prices))
        .routes(routes!(usage::set_budget, usage::delete_budget))
        .routes(routes!(logs::search))
        .routes(routes!(logs::retention, logs::set_retention))
}

fn of_logins() -> OpenApiRouter<Shared> {
    OpenApiRouter::new()
        .routes(routes!(logins::ways))
        .routes(routes!(logins::begin))
        .routes(routes!(logins::finish))
        .routes(routes!(logins::sso, logins::set_sso, logins::delete_sso))
        .routes(routes!(logins::set_door))
}

fn of_access() -> OpenApiRouter<Shared> {
    OpenApiRouter::new()
        .routes(routes!(walls::owned))
        .routes(routes!(walls::own, walls::release))
        .routes(routes!(walls::dedicate))
        .routes(routes!(walls::audit))
        .routes(routes!(access::list_members))
        .routes(routes!(access::put_member, access::remove_member))
        .routes(routes!(access::list_tokens, access::create_token))
        .routes(routes!(access::revoke_token))
        .routes(routes!(access::who_am_i))
        .routes(routes!(access::can_i))
}

/// The OpenAPI 3.1 document.
pub fn openapi() -> &'static Value {
    static DOCUMENT: OnceLock<Value> = OnceLock::new();
    DOCUMENT.get_or_init(|| description::complete(&described()))
}

impl Routes for Shared {
    fn query_parameters(method: &Method, path: &str) -> Vec<&'static str> {
        description::query_parameters(openapi(), method, path)
    }
}

/// The document as the handlers describe themselves.
fn described() -> OpenApi {
    let (_, mut api) = table().split_for_parts();
    let mut info = Info::new("smartnode", "v1");
    info.description = Some(
        "The admin API of a smartnode. Any node answers for the whole cluster. Errors are RFC 9457 problems.".into(),
    );
    let mut license = License::new("MIT OR Apache-2.0");
    license.identifier = Some("MIT OR Apache-2.0".into());
    info.license = Some(license);
    api.info = info;
    let bearer = SecurityScheme::Http(HttpBuilder::new().scheme(HttpAuthScheme::Bearer).build());
    api.components.get_or_insert_default().add_security_scheme("token", bearer);
    api.security = Some(vec![SecurityRequirement::new("token", Vec::<String>::new())]);
    api
}

/// The document as it is checked in and served.
pub fn openapi_json() -> &'static str {
    static JSON: OnceLock<String> = OnceLock::new();
    JSON.get_or_init(|| {
        let mut text = serde_json::to_string_pretty(openapi()).unwrap_or_default();
        text.push('\n');
        text
    })
}

async fn document() -> impl IntoResponse {
    ([(CONTENT_TYPE, "application/json")], openapi_json())
}

async fn no_such_path(request: Request) -> Failure {
    let path = request.uri().path().to_owned();
    Failure::new("no-such-path", format!("there is no path {path}")).hint("the paths are described in /v1/openapi.json")
}

async fn no_such_method(request: Request) -> Failure {
    let words = format!("{} is not possible at {}", request.method(), request.uri().path());
    let refusal = Refusal::new("no-such-method", words).hint("the methods are described in /v1/openapi.json");
    Failure { class: Class::Method, refusal: Box::new(refusal) }
}

/// The whole service.
pub fn router(shared: Shared) -> Router {
    static ROUTES: OnceLock<Router<Shared>> = OnceLock::new();
    let routes = ROUTES.get_or_init(|| {
        let (router, _) = table().split_for_parts();
        router.route(DOCUMENT, get(document)).method_not_allowed_fallback(no_such_method).fallback(no_such_path)
    });
    routes.clone().with_state(shared)
}
