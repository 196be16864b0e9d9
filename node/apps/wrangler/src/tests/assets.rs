use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt, symlink};

use smartnode_js_engine::worker::{NotFoundHandling, WorkerFirst};

use super::Fixture;
use crate::{Build, Project};

fn published(build: &Build) -> Vec<&str> {
    build.manifest.assets.as_ref().unwrap().files.keys().map(String::as_str).collect()
}

#[test]
fn secrets_are_not_published_from_the_project_root() {
    let fixture = Fixture::new(&[
        ("wrangler.toml", "assets.directory = '.'"),
        (".assetsignore", "\u{feff}drafts/\r\n!.dev.vars\r\n"),
        ("_headers", "/*\n  X: y"),
        ("index.html", "page"),
        ("a b/ü.html", "page"),
        (".well-known/security.txt", "contact"),
    ]);
    let private =
        ".dev.vars .dev.vars.staging a/.ENV.local .git/config .smartnode/app.sqlite drafts/a node_modules/a/b";
    private.split(' ').for_each(|name| fixture.write(name, b"secret"));
    let out = fixture.path("bundle");
    let build = Project::find(&fixture.path(""), None).unwrap().unwrap().build(&out).unwrap();
    assert_eq!(published(&build), ["/.well-known/security.txt", "/a b/ü.html", "/index.html"]);
    assert_eq!(std::fs::read_to_string(out.join("worker.bin")).unwrap(), "pagecontact");
    assert!(build.manifest.is_static);
    assert_eq!(build.manifest.assets.unwrap().headers, "/*\n  X: y");
}

#[test]
fn files_of_secrets_and_exports_are_not_published() {
    let fixture = Fixture::new(&[("wrangler.toml", "pages_build_output_dir = '.'"), ("index.html", "")]);
    ["secrets.env", "a/secrets.json", "keys.json"].iter().for_each(|name| fixture.write(name, b"secret"));
    for (name, mode) in [("wrangler.toml", 0o644), ("index.html", 0o644), ("keys.json", 0o600)] {
        std::fs::set_permissions(fixture.path(name), Permissions::from_mode(mode)).unwrap();
    }
    let mut project = Project::find(&fixture.path(""), None).unwrap().unwrap();
    project.set_secrets_file(Some(&fixture.path("secrets.env")));
    let build = project.build(&fixture.out()).unwrap();
    assert_eq!(published(&build), ["/index.html"]);
    assert!(build.notes.contains(&"skipped the asset keys.json: only its owner can read it".to_owned()), "{build:?}");
    assert!(build.publishes_project);
    fixture.write(".assetsignore", b"");
    assert!(!fixture.build().publishes_project);
}

#[test]
fn secrets_file_among_the_assets_is_refused_unless_it_is_ignored() {
    let fixture = Fixture::with_toml("assets.directory = 'public'", &[("public/a/keys.txt", ""), ("keys.txt", "")]);
    let build = |secrets_file: &str| {
        let mut project = Project::find(&fixture.path(""), None).unwrap().unwrap();
        project.set_secrets_file(Some(&fixture.path(secrets_file)));
        project.build(&fixture.out())
    };
    assert!(matches!(build("public/a/../a/keys.txt"), Err(crate::Error::PublicSecretsFile(_))));
    build("keys.txt").unwrap();
    fixture.write("public/.assetsignore", b"a/");
    assert!(published(&build("public/a/keys.txt").unwrap()).is_empty());
}

#[test]
fn pages_hint_never_proposes_the_project_root() {
    let hint = crate::pages_hint(&Fixture::new(&[("index.html", "")]).path("")).unwrap();
    assert!(hint.contains(r#""pages_build_output_dir": "public""#) && hint.ends_with("files to public"), "{hint}");
}

#[test]
fn links_are_followed_only_to_published_files() {
    let files = [("public/docs/a.txt", "a"), ("public/.env", "secret"), ("public/other/b.txt", "b")];
    let fixture = Fixture::with_toml("assets.directory = 'public'", &files);
    let links = [("latest", "docs"), ("outside", "../main.js"), ("hidden", ".env"), ("loop", "."), ("broken", "none")];
    for (name, target) in links {
        symlink(target, fixture.path("public").join(name)).unwrap();
    }
    let build = fixture.build();
    assert_eq!(published(&build), ["/docs/a.txt", "/latest/a.txt", "/other/b.txt"]);
    assert_eq!(build.notes.len(), 4, "{:?}", build.notes);
    assert_eq!(build.notes[3], "skipped the asset outside: symbolic link to a path outside the assets directory");
}

#[test]
fn missing_and_oversized_assets_are_errors() {
    let fixture = Fixture::with_toml("assets.directory = 'public'", &[]);
    assert!(fixture.error().starts_with("the assets directory "));
    let project = Project::find(&fixture.path(""), None).unwrap().unwrap();
    assert_eq!(project.check_assets().unwrap_err().to_string(), fixture.error());
    let described = project.describe(&fixture.out()).unwrap();
    assert_eq!(described.notes, ["the assets directory public does not exist"]);
    fixture.write_sparse("public/film.mp4", 26 << 20);
    assert!(fixture.error().ends_with("public/film.mp4 exceeds the limit of 25 MiB"));
}

#[test]
fn pages_output_becomes_a_worker_with_assets() {
    let toml = ("wrangler.toml", "pages_build_output_dir = 'dist'");
    let fixture = Fixture::new(&[toml, ("dist/index.html", ""), ("functions/api.js", "")]);
    let build = fixture.build();
    assert_eq!(build.unsupported[0].to_string(), "functions/ (Pages Functions)");
    let assets = build.manifest.assets.unwrap();
    assert!(assets.is_pages && assets.not_found_handling == NotFoundHandling::SinglePageApplication);

    fixture.write("dist/_worker.js/index.js", b"export default {};");
    fixture.write("dist/_routes.json", br#"{"include": ["/*"], "exclude": ["/img/*"]}"#);
    let build = fixture.build();
    assert_eq!(published(&build), ["/index.html"]);
    assert!(build.unsupported.is_empty() && build.manifest.bindings.contains_key("ASSETS"));
    let patterns = WorkerFirst::Patterns(vec!["/*".into(), "!/img/*".into(), "!/img".into()]);
    assert_eq!(build.manifest.assets.unwrap().run_worker_first, patterns);
}

#[test]
fn pages_hint_names_only_the_missing_steps() {
    let fixture = Fixture::new(&[("README.md", "")]);
    let hint = || crate::pages_hint(&fixture.path(""));
    assert_eq!(hint(), None);
    fixture.write("public/index.html", b"");
    let for_site = hint().unwrap();
    fixture.write("functions/api.js", b"");
    assert_eq!(hint().unwrap(), format!("{for_site}; {}", crate::FUNCTIONS_HINT));
    fixture.install("wrangler", "");
    assert_eq!(hint().unwrap(), for_site);

    fixture.write("wrangler.toml", b"name = 'site'");
    assert!(hint().unwrap().ends_with("in wrangler.toml to the directory to publish, such as \"public\""));

    let suggested = &for_site[for_site.find('{').unwrap()..=for_site.find('}').unwrap()];
    let build = Fixture::new(&[("wrangler.json", suggested), ("public/index.html", "")]).build();
    assert!(published(&build) == ["/index.html"] && build.notes.is_empty(), "{build:?}");
}

#[test]
fn wrangler_files_of_any_name_are_not_published() {
    let fixture = Fixture::new(&[("live.toml", "assets.directory = '.'"), ("index.html", "")]);
    ["wrangler.staging.jsonc", "wrangler.test.toml", "live.dev.vars"].iter().for_each(|name| fixture.write(name, b""));
    let build = Project::find(&fixture.path("live.toml"), None).unwrap().unwrap().build(&fixture.out()).unwrap();
    assert_eq!(published(&build), ["/index.html"]);
}

#[test]
fn empty_directory_setting_does_not_publish_the_project() {
    for key in ["assets.directory", "pages_build_output_dir"] {
        let error = Fixture::with_toml(&format!("{key} = ''"), &[]).error();
        assert!(error.starts_with(&format!("wrangler.toml:4: {key} is empty")), "{error}");
    }
    let notes = Fixture::with_toml("assets.binding = 'ASSETS'", &[]).build().notes;
    assert_eq!(notes, ["no static assets are published: assets.directory is not set"]);
}

#[test]
fn ignore_file_is_applied_or_refused() {
    let fixture = Fixture::with_toml("assets.directory = 'public'", &[("public/a", ""), (".assetsignore", "a")]);
    assert!(fixture.error().ends_with("move it to the assets directory public"));
    fixture.write("public/.AssetsIgnore", b"a");
    fixture.write("public/_HEADERS", b"# a\r/*\r  X: y");
    let build = fixture.build();
    assert!(published(&build).is_empty() && build.notes.is_empty());
    assert_eq!(build.manifest.assets.unwrap().headers, "# a\n/*\n  X: y");
    symlink("none", fixture.path("public/.assetsignore")).unwrap();
    assert!(fixture.error().starts_with("failed to read "));
}

#[test]
fn pages_functions_are_not_published_and_unused_settings_are_reported() {
    let toml = "compatibility_date = '2025-06-01'\npages_build_output_dir = '.'\nenv.production.vars.A = 1";
    let build = Fixture::new(&[("wrangler.toml", toml), ("index.html", ""), ("functions/api.js", "")]).build();
    assert_eq!(published(&build), ["/index.html"]);
    assert!(build.notes[0].ends_with("pass --wrangler-env production"));
}

#[test]
fn production_settings_of_pages_keep_the_name() {
    let toml = "name = 'site'\npages_build_output_dir = '.'\nvars.STAGE = 'local'\nenv.production.vars.STAGE = 'live'";
    let fixture = Fixture::new(&[("wrangler.toml", toml)]);
    let find = |environment| Project::find(&fixture.path(""), environment).unwrap().unwrap();
    let mut project = find(None);
    assert!(project.has_unused_production() && !find(Some("production")).has_unused_production());
    project.select_production().unwrap();
    let build = project.build(&fixture.out()).unwrap();
    assert!(build.name.as_deref() == Some("site") && build.manifest.vars["STAGE"] == "live", "{build:?}");

    fixture.write(".wrangler/deploy/config.json", br#"{"configPath": "../../generated.toml"}"#);
    fixture.write("generated.toml", toml.replace("live", "generated").as_bytes());
    assert_eq!(project.build(&fixture.out()).unwrap().manifest.vars["STAGE"], "generated");
}

#[test]
fn pages_functions_are_compiled_by_the_installed_wrangler() {
    let toml = ("wrangler.toml", "pages_build_output_dir = 'dist'\ncompatibility_flags = ['nodejs_compat']");
    let fixture = Fixture::new(&[toml, ("dist/index.html", ""), ("functions/api.js", "")]);
    let script = r#"echo "$@" > .arguments
        echo 'import text from "./1-a.txt"; export default {};' > "$8/index.js"
        echo text > "$8/1-a.txt"
        echo '{"include": ["/api/*", "/hello"]}' > "${11}""#;
    fixture.install("wrangler", script);
    let routes = |build: Build| serde_json::json!(build.manifest.assets.unwrap().run_worker_first);
    let build = fixture.build();
    assert!(build.unsupported.is_empty() && !build.manifest.is_static, "{build:?}");
    assert!(build.manifest.bindings.contains_key("ASSETS") && build.manifest.modules.contains_key("1-a.txt"));
    assert_eq!(published(&build), ["/index.html"]);
    assert_eq!(routes(build), serde_json::json!(["/api/*", "/api", "/hello", "/hello/"]));
    let arguments = std::fs::read_to_string(fixture.path(".arguments")).unwrap();
    assert!(arguments.starts_with("pages functions build ") && arguments.ends_with("flags=nodejs_compat\n"));

    fixture.write("dist/_routes.json", br#"{"include": ["/*"]}"#);
    assert_eq!(routes(fixture.build()), serde_json::json!(["/*"]));
    fixture.install("wrangler", "echo 'Unexpected end of file' >&2; exit 1");
    assert!(fixture.error().contains("Unexpected end of file"), "{}", fixture.error());
}
