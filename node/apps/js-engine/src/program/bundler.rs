//! Bundles an app that uses packages into one module, with the developer's own esbuild.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::{Program, ProgramError, imports, is_installed};
use crate::limits::PROGRAM_BYTES_MAX;

const BUNDLE: &str = "bundle.js";
/// Prefix of the last line of esbuild's output, which holds the inline source map.
const SOURCE_MAP_PREFIX: &str = "//# sourceMappingURL=data:application/json;base64,";
const FLAGS: [&str; 13] = [
    "--bundle",
    "--format=esm",
    "--platform=browser",
    // The newest target of esbuild 0.17, which wrangler 3 installs.
    "--target=es2022",
    "--sourcemap=inline",
    "--sources-content=false",
    "--log-level=error",
    "--log-limit=3",
    "--color=false",
    "--loader:.html=text",
    "--loader:.css=text",
    "--loader:.svg=text",
    "--loader:.txt=text",
];

/// Export conditions, in order of preference. A package's Workers build comes first; if it needs unsupported Node.js
/// modules, its browser build is used.
const CONDITIONS: [&str; 2] = ["--conditions=workerd,worker,browser", "--conditions=worker,browser"];
/// Compiles `await` to `then` calls, which `node:async_hooks` can track.
const LOWER_ASYNC_FLAGS: [&str; 3] =
    ["--supported:async-await=false", "--supported:async-generator=false", "--supported:for-await=false"];
/// Released text: esbuild emits this for a `require` of an external module, which needs [`REQUIRE_SHIM`].
const DYNAMIC_REQUIRE: &str = "Dynamic require of \"";
const REQUIRE_SHIM: &str = "import { createRequire } from \"node:module\"; const require = createRequire(\"/\"); ";

/// Released text: esbuild starts each error with this.
const ERROR_PREFIX: &str = "[ERROR] ";
/// Released text: esbuild's error for a missing module.
const UNRESOLVED_PREFIX: &str = "Could not resolve \"";
/// Released text: esbuild's note for a path outside a package's `exports`.
const NOT_EXPORTED: &str = "is not exported by package";

/// Finds a path such as `node_modules/hono` in a folder or its parents.
pub fn find_upwards(folder: &Path, path: &str) -> Option<PathBuf> {
    folder.ancestors().map(|folder| folder.join(path)).find(|path| path.exists())
}

/// Finds esbuild: the project's own, then wrangler's, which pnpm hides from the project, then the one in `PATH`.
pub fn find_esbuild(folder: &Path) -> PathBuf {
    let of_wrangler = || {
        let wrangler = find_upwards(folder, "node_modules/wrangler")?.canonicalize().ok()?;
        find_upwards(&wrangler, "node_modules/esbuild/bin/esbuild")
    };
    find_upwards(folder, "node_modules/.bin/esbuild").or_else(of_wrangler).unwrap_or_else(|| "esbuild".into())
}

/// Converts `    src/a.ts:3:19:` to `src/a.ts:3:20:`, since esbuild counts columns from 0.
fn parse_location(line: &str) -> Option<String> {
    let (file_and_line, column) = line.trim().strip_suffix(':')?.rsplit_once(':')?;
    file_and_line.rsplit_once(':')?.1.parse::<u32>().ok()?;
    Some(format!("{file_and_line}:{}:", column.parse::<u32>().ok()? + 1))
}

/// Formats esbuild's errors, one per line. Its advice on missing modules does not apply to apps, so
/// `missing_message(position, specifier)` replaces it.
pub fn format_errors(stderr: &str, missing_message: fn(&str, &str) -> String) -> String {
    let errors = stderr.split(ERROR_PREFIX).skip(1).map(|error| {
        let message = error.lines().next().unwrap_or_default();
        let position = error.lines().find_map(parse_location);
        let missing = message.strip_prefix(UNRESOLVED_PREFIX).and_then(|name| name.strip_suffix('"'));
        match (position, missing) {
            (Some(position), Some(name)) if error.contains(NOT_EXPORTED) => {
                format!("{position} imports {name:?}, which the installed package does not export")
            }
            (Some(position), Some(name)) => missing_message(&position, name),
            (Some(position), None) => format!("{position} {message}"),
            (None, _) => message.to_owned(),
        }
    });
    let errors: Vec<String> = errors.collect();
    if errors.is_empty() { stderr.trim().to_owned() } else { errors.join("\n") }
}

/// Splits esbuild's output into the bundle and its source map.
fn split_source_map(code: &str) -> (String, Option<String>) {
    let Some((code, map)) = code.rsplit_once(SOURCE_MAP_PREFIX) else { return (code.to_owned(), None) };
    let map = STANDARD.decode(map.trim()).ok().and_then(|map| String::from_utf8(map).ok());
    (code.to_owned(), map)
}

/// Flags that exclude the supported Node.js modules from the bundle. An installed package with the same name takes
/// precedence.
fn external_flags(folder: &Path) -> impl Iterator<Item = String> {
    let names = imports::NODE_MODULES.iter().map(|(name, _)| *name);
    let plain = names.clone().filter(move |name| !is_installed(folder, name)).map(|name| format!("--external:{name}"));
    names.map(|name| format!("--external:node:{name}")).chain(plain)
}

/// Defines `require` in a bundle whose CommonJS packages load Node.js modules.
pub fn define_require(code: &mut String) {
    if code.contains(DYNAMIC_REQUIRE) {
        // Insert without a newline, so that the source map's line numbers stay valid.
        code.insert_str(0, REQUIRE_SHIM);
    }
}

/// Bundles a main module with everything that it imports.
pub(crate) fn bundle(folder: &Path, main: &str) -> Result<Program, ProgramError> {
    let [first, second] = CONDITIONS;
    let (code, conditions) = match run_esbuild(folder, main, &[first]) {
        // If the browser builds fail too, report the errors of the first attempt.
        Err(ProgramError::Bundler(message)) => match run_esbuild(folder, main, &[second]) {
            Err(ProgramError::Bundler(_)) => return Err(ProgramError::Bundler(message)),
            result => (result?, second),
        },
        result => (result?, first),
    };
    let uses_async_hooks = code.contains("async_hooks\"");
    let code = if uses_async_hooks {
        run_esbuild(folder, main, &[&[conditions][..], &LOWER_ASYNC_FLAGS].concat())?
    } else {
        code
    };
    if code.len() > 2 * PROGRAM_BYTES_MAX {
        return Err(ProgramError::TooLarge { what: "bytes, including packages", max: PROGRAM_BYTES_MAX });
    }
    let (mut code, map) = split_source_map(&code);
    if code.len() > PROGRAM_BYTES_MAX {
        return Err(ProgramError::TooLarge { what: "bytes, including packages", max: PROGRAM_BYTES_MAX });
    }
    define_require(&mut code);
    Ok(Program { main: BUNDLE.to_owned(), modules: [(BUNDLE.to_owned(), code)].into(), map })
}

/// Runs esbuild, and returns its output.
fn run_esbuild(folder: &Path, main: &str, flags: &[&str]) -> Result<String, ProgramError> {
    let mut command = Command::new(find_esbuild(folder));
    command.arg(format!("./{main}")).args(FLAGS).args(flags).args(external_flags(folder));
    command.current_dir(folder).stdin(Stdio::null());
    let Ok(output) = command.output() else { return Err(ProgramError::NoBundler(main.to_owned())) };
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(ProgramError::Bundler(format_errors(&stderr, imports::missing_message)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Bundles an app with this shell script in place of esbuild.
    fn bundle_with(script: &str) -> Result<String, String> {
        let folder = tempfile::tempdir().unwrap();
        let esbuild = folder.path().join("node_modules/.bin/esbuild");
        fs::create_dir_all(esbuild.parent().unwrap()).unwrap();
        fs::write(&esbuild, format!("#!/bin/sh\n{script}")).unwrap();
        fs::set_permissions(&esbuild, Permissions::from_mode(0o755)).unwrap();
        let app = bundle(folder.path(), "main.js").map_err(|error| error.to_string())?;
        Ok(app.modules[BUNDLE].clone())
    }

    #[test]
    fn esbuild_flags_adapt_to_the_packages() {
        let failing = "echo 'x [ERROR] needs node:stream' >&2; exit 1";
        let for_browsers = format!("case \"$*\" in *workerd*) {failing};; esac; echo 'plain();'");
        assert_eq!(bundle_with(&for_browsers).as_deref(), Ok("plain();\n"));
        assert_eq!(bundle_with(failing), Err("needs node:stream".to_owned()));
        let async_hooks =
            "case \"$*\" in *async-await=false*) echo 'then();';; *) echo 'import \"node:async_hooks\"';; esac";
        assert_eq!(bundle_with(async_hooks).as_deref(), Ok("then();\n"));
        let required = bundle_with("echo \"Error('Dynamic require of \\\"')\"").unwrap();
        assert!(required.starts_with(REQUIRE_SHIM) && required.contains(DYNAMIC_REQUIRE), "{required}");
        let flags = bundle_with("echo \"$*\"").unwrap();
        assert!(flags.contains("--external:node:crypto") && flags.contains("--external:events"), "{flags}");
        assert!(flags.contains("--target=es2022"), "{flags}");
    }

    #[test]
    fn errors_are_reported_with_locations() {
        // The Node.js wrapper around esbuild appends its own stack trace.
        let stderr = "x [ERROR] Could not resolve \"fs\"\n\n    node_modules/old/index.js:3:19:\n      3 | require(\"fs\")\n\n  \
                     The package \"fs\" wasn't found on the file system but is built into node.\n\n\
                     x [ERROR] Expected \")\" but found \";\"\n\n    main.ts:5:1:\n      5 | };\n\n\
                     node:child_process:930\n    throw err;\n    ^\n";
        let format_errors = |stderr| format_errors(stderr, imports::missing_message);
        let errors = format_errors(stderr);
        let (first, second) = errors.split_once('\n').unwrap();
        assert!(
            first.starts_with("node_modules/old/index.js:3:20: imports \"fs\"") && first.contains(".json"),
            "{errors}"
        );
        assert_eq!(second, "main.ts:5:2: Expected \")\" but found \";\"");
        let hidden = "x [ERROR] Could not resolve \"worktop/cfw\"\n\n    main.js:1:7:\n\n  \
                      The path \"./cfw\" is not exported by package \"worktop\":\n\n    node_modules/worktop/package.json:1:46:\n";
        assert!(format_errors(hidden).ends_with("\"worktop/cfw\", which the installed package does not export"));
        assert_eq!(format_errors("x [ERROR] Could not read\n"), "Could not read");
        assert_eq!(format_errors("no such program\n"), "no such program");
    }

    #[test]
    fn the_source_map_is_taken_from_the_end() {
        assert_eq!(
            split_source_map(&format!("code;\n{SOURCE_MAP_PREFIX}e30=\n")),
            ("code;\n".to_owned(), Some("{}".to_owned()))
        );
        assert_eq!(split_source_map("code;\n"), ("code;\n".to_owned(), None));
    }
}
