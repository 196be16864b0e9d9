//! The files as they are served, and the views in QuickJS, with answers that are made from the API's description.

use rquickjs::loader::{BuiltinLoader, ImportAttributes, Resolver};
use rquickjs::{CatchResultExt, Context, Ctx, Module, Runtime};

use super::*;

/// Compressed bytes of the first view.
const FIRST_VIEW_BYTES_MAX: usize = 150_000;
const API: &str = include_str!("../../openapi.v1.json");

/// All modules lie in one directory.
struct Beside;

impl Resolver for Beside {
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

/// Runs a module that throws when something is wrong.
fn run(test: &str) {
    let runtime = Runtime::new().unwrap();
    let samples = BuiltinLoader::default().with_module("samples.js", include_str!("../tests/samples.js"));
    let add = |loader: BuiltinLoader, (name, bytes): &(&str, &[u8])| loader.with_module(*name, decompress(bytes));
    let loader = MODULES.iter().fold(samples, add);
    runtime.set_loader(Beside, loader.with_module("api.json", format!("export default {API}")));
    runtime.set_max_stack_size(1 << 20);
    Context::full(&runtime).unwrap().with(|context| {
        let ended = Module::evaluate(context.clone(), "test", test).and_then(|promise| promise.finish::<()>());
        if let Err(error) = ended.catch(&context) {
            panic!("{error}");
        }
    });
}

#[test]
fn every_page_and_form_fits_the_description_of_the_api() {
    run(include_str!("../tests/views.js"));
}

#[test]
fn forms_send_what_they_have_shown() {
    run(include_str!("../tests/forms.js"));
}

#[test]
fn what_people_type_is_read_and_what_they_copy_is_quoted() {
    run(include_str!("../tests/words.js"));
}

#[test]
fn the_first_view_is_small_and_has_every_module_that_it_imports() {
    let bytes: usize = FIRST.iter().map(|file| file.packed.len()).sum();
    assert!(bytes <= FIRST_VIEW_BYTES_MAX, "{bytes}");
    for (name, bytes) in MODULES {
        for imported in decompress(bytes).split("from './").skip(1).filter_map(|rest| rest.split('\'').next()) {
            assert!(MODULES.iter().any(|(name, _)| *name == imported), "{name} imports {imported}");
        }
    }
}

#[test]
fn files_are_compressed_for_those_who_ask_and_sent_once() {
    let with = |name, value: &str| answer("/", &HeaderMap::from_iter([(name, value.parse().unwrap())])).unwrap();
    let packed = with(ACCEPT_ENCODING, "br, gzip");
    assert_eq!(packed.headers()[CONTENT_ENCODING], "gzip");
    assert!(!with(ACCEPT, "*/*").headers().contains_key(CONTENT_ENCODING));
    assert_eq!(with(IF_NONE_MATCH, packed.headers()[ETAG].to_str().unwrap()).status(), StatusCode::NOT_MODIFIED);
    for path in ["/console/", "/console/../Cargo.toml", "/v1/status", "/app.js"] {
        assert!(answer(path, &HeaderMap::new()).is_none(), "{path}");
    }
}
