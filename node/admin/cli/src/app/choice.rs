//! Decides which app `app deploy` updates, on which engine, and with which bindings. Does no I/O.

use fabric::model::Domain;
use smartnode_api_types::types::{App, AppLimits};
use smartnode_js_engine::worker::{Binding, Manifest};

use super::args::Engine;

/// Whether the app was deployed without a manifest, as all apps were in smartnode 0.4.
pub(crate) fn is_plain(app: &App) -> bool {
    app.bindings.is_empty() && app.project.is_none() && app.engine.as_deref() != Some("none")
}

/// Whether the app already serves one of the `domains` of a deployment.
pub(crate) fn serves_domain(app: &App, domains: &[String]) -> bool {
    let served = app.url.split_once("://").map(|(_, host_path)| host_path);
    domains.iter().filter_map(|text| Domain::parse(text)).any(|domain| Some(domain.host_path().as_str()) == served)
}

/// Whether to update the app that has the directory's name, although the wrangler file has another. smartnode 0.4 named
/// all apps after their directories, but unrelated projects also share such names as `api`.
pub(crate) fn keeps_directory_name(
    project: &str,
    by_directory: &App,
    by_project: Option<&App>,
    domains: &[String],
) -> bool {
    let is_from_project = |app: &App| app.project.as_deref() == Some(project);
    let is_same_app = is_from_project(by_directory) || (is_plain(by_directory) && serves_domain(by_directory, domains));
    is_same_app && !by_project.is_some_and(is_from_project)
}

/// A wrangler file selects workerd for a new app. Deployed apps keep their engine.
pub(crate) fn engine(flag: Option<Engine>, app: Option<&App>, has_project: bool) -> Engine {
    flag.unwrap_or(match app.map(|app| app.engine.as_deref()) {
        Some(Some("workerd")) => Engine::Workerd,
        Some(Some("deno")) => Engine::Deno,
        Some(Some("bun")) => Engine::Bun,
        None | Some(Some("none")) if has_project => Engine::Workerd,
        _ => Engine::Quickjs,
    })
}

/// The limits that apply without flags. An app keeps its own, but exchanges one engine's defaults for another's.
pub(crate) fn limits(app: Option<&App>, is_workerd: bool) -> AppLimits {
    let was_workerd = app.is_some_and(|app| app.engine_version.is_some());
    let own = app.and_then(|app| app.limits).filter(|limits| *limits != AppLimits::for_engine(was_workerd));
    own.unwrap_or(AppLimits::for_engine(is_workerd))
}

/// Removes the parts of a manifest that need workerd, and returns their names.
pub(crate) fn remove_workerd_bindings(manifest: &mut Manifest) -> Vec<String> {
    let mut removed =
        remove_bindings(manifest, &|it| !matches!(it, Binding::Kv | Binding::D1 { .. } | Binding::Assets));
    removed.extend(std::mem::take(&mut manifest.consumers).into_keys().map(|queue| format!("the consumer of {queue}")));
    manifest.objects.clear();
    removed
}

/// The bindings that an engine other than the installed workerd would not serve. Each engine has `env.KV`, and none has
/// `env.ASSETS`. `lacks` selects among the other stores and databases.
pub(crate) fn unserved_bindings(mut manifest: Manifest, lacks: &dyn Fn(&Binding) -> bool) -> Vec<String> {
    manifest.bindings.retain(|name, binding| name != "KV" || !matches!(binding, Binding::Kv));
    let mut names = remove_workerd_bindings(&mut manifest);
    names.extend(remove_bindings(&mut manifest, &|it| matches!(it, Binding::Assets) || lacks(it)));
    names
}

/// Removes the matching bindings, and returns their names.
pub(crate) fn remove_bindings(manifest: &mut Manifest, matches: &dyn Fn(&Binding) -> bool) -> Vec<String> {
    manifest.bindings.extract_if(.., |_, binding| matches(binding)).map(|(name, _)| format!("env.{name}")).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn app(engine: &str, project: Option<&str>) -> App {
        App { engine: Some(engine.to_owned()), project: project.map(str::to_owned), ..App::default() }
    }

    #[test]
    fn deployed_apps_keep_their_engine() {
        for (running, has_project, expected) in [
            (None, false, Engine::Quickjs),
            (None, true, Engine::Workerd),
            (Some("quickjs"), true, Engine::Quickjs),
            (Some("workerd"), false, Engine::Workerd),
            (Some("none"), true, Engine::Workerd),
            (Some("deno"), true, Engine::Deno),
        ] {
            assert_eq!(engine(None, running.map(|it| app(it, None)).as_ref(), has_project), expected, "{running:?}");
        }
        assert_eq!(engine(Some(Engine::Quickjs), Some(&app("workerd", None)), true), Engine::Quickjs);
        assert_eq!(engine(None, Some(&App::default()), true), Engine::Quickjs, "nodes of 0.4 report no engine");
    }

    #[test]
    fn directory_name_is_kept_only_for_the_same_project() {
        let (plain, own, other) = (app("quickjs", None), app("quickjs", Some("shop")), app("workerd", Some("blog")));
        let plain = App { url: "https://shop.test/a".to_owned(), ..plain };
        let keeps = |by_directory: &App, by_project: Option<&App>, domain: &str| {
            keeps_directory_name("shop", by_directory, by_project, &[domain.to_owned()])
        };
        assert!(keeps(&plain, None, "shop.test/a=8080") && keeps(&own, Some(&plain), "chat.test"));
        assert!(!keeps(&plain, None, "chat.test=8080") && !keeps_directory_name("shop", &plain, None, &[]));
        assert!(!keeps(&other, None, "shop.test/a") && !keeps(&plain, Some(&own), "shop.test/a"));
    }

    #[test]
    fn quickjs_keeps_stores_and_databases() {
        let bindings = json!({ "KV": { "type": "kv" }, "FILES": { "type": "r2", "bucket": "files" } });
        let manifest = json!({ "bindings": bindings, "objects": { "Room": { "key": "Room", "has_sql": true } } });
        let mut manifest: Manifest = serde_json::from_value(manifest).unwrap();
        assert_eq!(remove_workerd_bindings(&mut manifest), ["env.FILES"]);
        assert!(manifest.bindings.contains_key("KV") && !manifest.needs_volume());
    }

    #[test]
    fn bindings_that_a_fallback_would_lose_are_listed() {
        let (kv, files) = (json!({ "type": "kv" }), json!({ "type": "r2", "bucket": "files" }));
        let bindings = json!({ "KV": kv, "MORE": kv, "FILES": files, "ASSETS": { "type": "assets" } });
        let manifest: Manifest = serde_json::from_value(json!({ "bindings": bindings })).unwrap();
        assert_eq!(unserved_bindings(manifest.clone(), &|_| false), ["env.FILES", "env.ASSETS"]);
        assert_eq!(unserved_bindings(manifest, &|_| true), ["env.FILES", "env.ASSETS", "env.MORE"]);
    }

    #[test]
    fn apps_keep_their_limits_except_for_another_engines_defaults() {
        let (small, large) = (AppLimits::for_engine(false), AppLimits::for_engine(true));
        let own = AppLimits { cpu_ms: 50, ..small };
        let next = |current, version: Option<&str>, is_workerd| {
            let app = App { limits: Some(current), engine_version: version.map(str::to_owned), ..App::default() };
            limits(Some(&app), is_workerd)
        };
        assert_eq!([limits(None, true), next(small, None, true), next(large, Some("1"), true)], [large; 3]);
        assert_eq!([limits(None, false), next(small, Some("1"), true), next(large, Some("1"), false)], [small; 3]);
        assert_eq!(next(own, None, true), own);
        assert!(2 * large.memory_bytes > 10_000 * (270 << 10), "10,000 idle objects fit");
    }
}
