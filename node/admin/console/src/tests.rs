//! Tests the served files, and runs the views in QuickJS with responses generated from the OpenAPI document.

use rquickjs::loader::{BuiltinLoader, ImportAttributes, Resolver};
use rquickjs::{CatchResultExt, Context, Ctx, Module, Runtime};

use super::*;

/// Size budget for the gzipped files of the initial page load.
const INITIAL_LOAD_BYTES_MAX: usize = 150_000;
const API: &str = include_str!("../../../openapi.v1.json");

/// Resolves all modules in a single directory.
struct FlatResolver;

impl Resolver for FlatResolver {
    fn resolve<'js>(
        &mut self,
        _: &Ctx<'js>,
        _: &str,
        name: &str,
        _: Option<ImportAttributes<'js>>,
    ) -> rquickjs::Result<String> {
        Ok(name.trim_start_matches("./").to_owned())
    }
}

/// Runs a test module, which throws on failure.
fn run(test: &str) {
    let runtime = Runtime::new().unwrap();
    let samples = BuiltinLoader::default().with_module("samples.js", include_str!("../tests/samples.js"));
    let add = |loader: BuiltinLoader, (name, bytes): &(&str, &[u8])| loader.with_module(*name, decompress(bytes));
    let loader = MODULES.iter().fold(samples, add);
    runtime.set_loader(FlatResolver, loader.with_module("api.json", format!("export default {API}")));
    runtime.set_max_stack_size(1 << 20);
    Context::full(&runtime).unwrap().with(|context| {
        let result = Module::evaluate(context.clone(), "test", test).and_then(|promise| promise.finish::<()>());
        if let Err(error) = result.catch(&context) {
            panic!("{error}");
        }
    });
}

#[test]
fn pages_and_forms_match_the_openapi_document() {
    run(include_str!("../tests/views.js"));
}

#[test]
fn forms_submit_the_displayed_values() {
    run(include_str!("../tests/forms.js"));
}

#[test]
fn overview_and_alerts_page_show_the_same_alerts() {
    run(include_str!("../tests/alerts.js"));
}

#[test]
fn diffs_links_secrets_and_bills_show_the_right_values() {
    run(include_str!("../tests/daily-work.js"));
}

#[test]
fn releases_health_drains_and_removals_show_their_true_state() {
    run(include_str!("../tests/releases.js"));
}

#[test]
fn selected_site_limits_views_and_its_data_stays_text() {
    run(include_str!("../tests/sites.js"));
}

#[test]
fn protection_pages_show_risks_and_confirm_forced_promotions() {
    run(include_str!("../tests/protection.js"));
}

#[test]
fn new_projects_and_git_sources_send_and_show_the_right_values() {
    run(include_str!("../tests/new-project.js"));
}

#[test]
fn input_is_parsed_and_copied_text_is_quoted() {
    run(include_str!("../tests/words.js"));
    run(include_str!("../tests/routes.js"));
}

#[test]
fn initial_load_is_small_and_includes_all_imports() {
    let bytes: usize = INITIAL_LOAD_FILES.iter().map(|file| file.gzipped.len()).sum();
    assert!(bytes <= INITIAL_LOAD_BYTES_MAX, "{bytes}");
    for (name, bytes) in MODULES {
        for imported in decompress(bytes).split("from './").skip(1).filter_map(|rest| rest.split('\'').next()) {
            assert!(MODULES.iter().any(|(name, _)| *name == imported), "{name} imports {imported}");
        }
    }
}

#[test]
fn files_support_gzip_and_etag_revalidation() {
    let with = |name, value: &str| serve("/", &HeaderMap::from_iter([(name, value.parse().unwrap())])).unwrap();
    let gzipped = with(ACCEPT_ENCODING, "br, gzip");
    assert_eq!(gzipped.headers()[CONTENT_ENCODING], "gzip");
    assert!(!with(ACCEPT, "*/*").headers().contains_key(CONTENT_ENCODING));
    assert_eq!(with(IF_NONE_MATCH, gzipped.headers()[ETAG].to_str().unwrap()).status(), StatusCode::NOT_MODIFIED);
    for path in ["/console/", "/console/../Cargo.toml", "/v1/status", "/app.js"] {
        assert!(serve(path, &HeaderMap::new()).is_none(), "{path}");
    }
}
