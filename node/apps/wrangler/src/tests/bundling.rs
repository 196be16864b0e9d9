use std::fs::File;
use std::time::{Duration, SystemTime};

use smartnode_js_engine::worker::ModuleKind;

use super::Fixture;
use crate::project::config_files_for_script;
use crate::{Build, Project};

const ESBUILD: &str = r#"out=${2#--outfile=}; echo "export default 'esbuild';// $*" > "$out""#;
const WRANGLER: &str = r#"cd "$6"; echo "import w from './1f-a.wasm'; export default 'wrangler';" > main.js
    echo > 1f-a.wasm; echo > README.md
    echo '{"sources": ["../../project/main.js"], "sourcesContent": ["secret"], "sourceRoot": "/x"}' > main.js.map"#;
const USES_PACKAGE: [(&str, &str); 3] = [
    ("main.js", "import { Hono } from 'hono'; export default new Hono();"),
    ("package.json", r#"{"dependencies": {"hono": "4"}}"#),
    ("node_modules/hono/index.js", ""),
];
const NODE_COMPAT: &str = "compatibility_flags = ['nodejs_compat']";

fn main_source(build: &Build) -> &str {
    &build.program.modules[&build.program.main]
}

fn with_tools(toml: &str, files: &[(&str, &str)]) -> Fixture {
    let fixture = Fixture::with_toml(toml, files);
    fixture.install("esbuild", ESBUILD);
    fixture.install("wrangler", WRANGLER);
    fixture
}

#[test]
fn plain_javascript_runs_no_tools() {
    let main = "/** @type {import('@cloudflare/workers-types').ExportedHandler} */\n\
                import { DurableObject } from 'cloudflare:workers';\nimport './lib';\nexport default {};";
    let lib = "import page from '../page.html'; import query from './a.sql'; import add from './add.wasm?module';";
    let files = [("main.js", main), ("lib/index.js", lib), ("page.html", ""), ("lib/a.sql", ""), ("lib/add.wasm", "")];
    let fixture = with_tools(&format!("{NODE_COMPAT}\nrules = [{{ type = 'Data', globs = ['**/*.html'] }}]"), &files);
    let build = fixture.build();
    assert_eq!(fixture.take_runs(), "");
    assert!(main_source(&build).contains("import './lib/index.js';") && !build.manifest.is_service_worker);
    let kinds: Vec<_> = build.manifest.modules.iter().map(|(name, module)| (name.as_str(), module.kind)).collect();
    let wasm = ("lib/add.wasm?module", ModuleKind::Wasm);
    assert_eq!(kinds, [("lib/a.sql", ModuleKind::Text), wasm, ("page.html", ModuleKind::Data)]);
}

#[test]
fn wrangler_runs_only_for_its_polyfills() {
    let fixture = with_tools("define.DEBUG = 'false'\nminify = true", &USES_PACKAGE);
    let build = fixture.build();
    assert_eq!(fixture.take_runs(), "esbuild");
    for flag in ["--define:DEBUG=false", "--minify", "--loader:.wasm=copy", "--external:cloudflare:*"] {
        assert!(main_source(&build).contains(flag), "{flag}");
    }

    let fixture = with_tools(NODE_COMPAT, &USES_PACKAGE);
    let build = fixture.build();
    assert_eq!(fixture.take_runs(), "wrangler");
    assert_eq!(build.manifest.modules.keys().collect::<Vec<_>>(), ["1f-a.wasm"]);
    assert_eq!(fixture.text(build.manifest.source_maps["main.js"]), r#"{"sources":["main.js"]}"#);
}

#[test]
fn esbuild_replaces_a_wrangler_that_cannot_run() {
    let fixture = with_tools(NODE_COMPAT, &USES_PACKAGE);
    fixture.install("wrangler", r"printf '\033[31mWrangler requires Node.js v22\033[0m\nUpgrade.' >&2; exit 1");
    let build = fixture.build();
    assert_eq!(fixture.take_runs(), "wrangler esbuild");
    assert!(main_source(&build).contains("--external:fs"));
    assert!(build.notes[0].ends_with("polyfills: Wrangler requires Node.js v22"), "{:?}", build.notes);
}

#[test]
fn bundler_errors_have_a_position_and_a_hint() {
    let fixture = Fixture::with_toml("", &USES_PACKAGE);
    fixture.install("esbuild", r#"printf '[ERROR] Could not resolve "fs"\n\n  main.js:1:7:\n' >&2; exit 1"#);
    let expected = "main.js:1:8: imports the Node.js module \"fs\"; add nodejs_compat to compatibility_flags";
    assert_eq!(fixture.error(), expected);
    assert!(Fixture::with_toml("", &USES_PACKAGE[..2]).error().ends_with("not installed; run: npm install"));
}

#[test]
fn oversized_modules_fail_before_any_tool_runs() {
    let fixture = with_tools("", &[("main.js", "import './a.wasm';")]);
    fixture.write_sparse("a.wasm", 30 << 20);
    assert!(fixture.error().ends_with("data modules exceeds the limit of 24 MiB"));
    fixture.write_sparse("main.js", 30 << 20);
    assert!(fixture.error().starts_with("the app's scripts exceed the limit of 8 MiB"));
    assert_eq!(fixture.take_runs(), "");
}

#[test]
fn service_workers_are_recognized() {
    let listener = "// export default\naddEventListener('fetch', (event) => event.respondWith(new Response()));";
    let legacy =
        [("wrangler.toml", "type = 'javascript'"), ("package.json", r#"{"main": "w.js"}"#), ("w.js", listener)];
    assert!(Fixture::new(&legacy).build().manifest.is_service_worker);
    let module = format!("{listener}export{{a as default}}");
    assert!(!Fixture::with_toml("", &[("main.js", &module)]).build().manifest.is_service_worker);
}

#[test]
fn build_command_runs_once_and_its_failure_is_reported() {
    let fixture = Fixture::with_toml("build.command = 'generate'", &[]);
    fixture.install("generate", "echo 'export default 1;' > main.js");
    assert_eq!((main_source(&fixture.build()), fixture.take_runs().as_str()), ("export default 1;\n", "generate"));
    fixture.install("generate", "exit 3");
    assert_eq!(fixture.error(), "the build command `generate` failed with exit status: 3");
}

#[test]
fn framework_is_built_when_its_output_is_missing_or_stale() {
    let package = r#"{"scripts": {"build": "vite build"}, "devDependencies": {"@cloudflare/vite-plugin": "1"}}"#;
    let fixture = Fixture::with_toml("[env.live]\n[[d1_databases]]\nbinding = 'DB'", &[("package.json", package)]);
    assert!(fixture.error().ends_with("run: npm install"));
    fixture.write("node_modules/@cloudflare/vite-plugin/index.js", b"");
    fixture.write("migrations/1.sql", b"");
    let vite = r#"mkdir -p dist/server/chunks .wrangler/deploy
        echo '{"configPath": "../../dist/server/wrangler.json"}' > .wrangler/deploy/config.json
        cd dist/server; echo 'export default {};' | tee index.js > chunks/a.js
        echo '{"main": "index.js", "no_bundle": true, "rules": [{"type": "ESModule", "globs": ["**/*.js"]}], "ai": {},
            "d1_databases": [{"binding": "DB"}], "targetEnvironment": "'$CLOUDFLARE_ENV'"}' > wrangler.json"#;
    fixture.install("npm", vite);
    let build = fixture.build();
    assert_eq!(fixture.take_runs(), "npm");
    assert_eq!(build.program.modules.keys().collect::<Vec<_>>(), ["chunks/a.js", "index.js"]);
    assert!(build.unsupported.is_empty() && format!("{:?}", build.manifest.bindings["DB"]).contains("1.sql"));
    fixture.build();
    assert_eq!(fixture.take_runs(), "");
    fixture.build_for(Some("live")).unwrap();
    assert_eq!(fixture.take_runs(), "npm");
    File::open(fixture.path("main.js")).unwrap().set_modified(SystemTime::now() + Duration::from_secs(60)).unwrap();
    fixture.build_for(Some("live")).unwrap();
    assert_eq!(fixture.take_runs(), "npm");
}

#[test]
fn limits_apply_to_the_bundle_and_not_to_its_sources() {
    let fixture = with_tools("minify = true", &[]);
    fixture.write_sparse("main.js", 9 << 20);
    assert!(main_source(&fixture.build()).contains("--minify"));

    let fixture = with_tools("", &[("main.js", "import './0.js';")]);
    (0..1000).for_each(|at| fixture.write(&format!("{at}.js"), format!("import './{}.js';", at + 1).as_bytes()));
    assert_eq!(fixture.build().program.modules.len(), 1);
}

#[test]
fn output_for_other_settings_is_refused_or_reported() {
    let redirect = (".wrangler/deploy/config.json", r#"{"configPath": "../../dist/wrangler.json"}"#);
    let fixture = Fixture::with_toml("[env.live]\n[env.test]", &[redirect, ("dist/a.js", "export default {};")]);
    let notes = |environment, rest: &str| {
        fixture.write("dist/wrangler.json", format!(r#"{{"name": "shop", "main": "a.js", {rest}}}"#).as_bytes());
        fixture.build_for(environment).map(|build| build.notes.concat()).map_err(|error| error.to_string())
    };
    let live = r#""targetEnvironment": "live""#;
    assert_eq!(notes(Some("live"), live).unwrap(), "");
    assert!(notes(Some("test"), live).unwrap_err().ends_with("build with CLOUDFLARE_ENV=test"));
    assert!(notes(None, live).unwrap_err().contains("pass --wrangler-env live"));
    assert!(notes(Some("test"), "").unwrap_err().contains(r#"lacks the settings of environment "test""#));
    assert_eq!(notes(Some("test"), r#""env": {"test": {"vars": {"STAGE": "test"}}}"#).unwrap(), "");
    assert_eq!(fixture.build_for(Some("test")).unwrap().manifest.vars["STAGE"], "test");
    assert!(notes(None, r#""userConfigPath": "/a/b.toml""#).unwrap().ends_with("b.toml, not those of wrangler.toml"));
}

#[test]
fn rules_apply_by_source_path_after_bundling() {
    let rules = "rules = [{ type = 'Text', globs = ['**/views/*'] }, { type = 'Data', globs = ['**/fonts/*'] }]";
    let main = "import 'hono'; import a from './views/shop/a.css'; import b from './fonts/b.ttf'; export default {};";
    let files = [("main.js", main), ("views/shop/a.css", ""), ("fonts/b.ttf", ""), ("views/c.js", "")];
    let output = r#"touch H-a.css H-b.ttf H-c.js H-d.svg; for file in H-*; do echo "import './$file';"; done"#;
    let kinds = |build: Build| {
        let kinds = build.manifest.modules.iter().map(|(name, module)| format!("{name} {:?}", module.kind));
        Vec::from_iter(kinds).join(", ")
    };
    let fixture = Fixture::with_toml(rules, &files);
    fixture
        .install("esbuild", &format!(r#"cd "$(dirname "${{2#--outfile=}}")"; ({output}; echo "// $*") > bundle.js"#));
    let build = fixture.build();
    assert!(["--loader:.css=copy", "--loader:.ttf=copy"].iter().all(|flag| main_source(&build).contains(flag)));
    assert_eq!(kinds(build), "H-a.css Text, H-b.ttf Data, H-d.svg Text");

    fixture.write("main.js", format!("import c from './views/c.js'; {main}").as_bytes());
    assert!(fixture.error().starts_with("wrangler is required to bundle c.js"));
    fixture.install("wrangler", &format!(r#"cd "$6"; ({output}) > main.js"#));
    assert_eq!(kinds(fixture.build()), "H-a.css Text, H-b.ttf Data, H-c.js Text, H-d.svg Text");
}

#[test]
fn script_replaces_the_main_module_of_its_project() {
    let fixture = Fixture::with_toml("vars.A = '1'", &[("w.js", "export default 'w';"), ("src/a/b.js", "")]);
    let build = Project::find(&fixture.path("w.js"), None).unwrap().unwrap().build(&fixture.out()).unwrap();
    assert!(main_source(&build) == "export default 'w';" && build.manifest.vars.contains_key("A"));

    let found_from = |current: &str| config_files_for_script(&fixture.path("src/a/b.js"), &fixture.path(current));
    assert_eq!((found_from(""), found_from("src")), (vec![fixture.path("wrangler.toml")], vec![]));
}
