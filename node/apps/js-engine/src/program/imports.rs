//! Finds and resolves a module's imports. Pure.

/// Supported Node.js modules, and the library modules that implement them.
pub static NODE_MODULES: [(&str, &str); 6] = [
    ("async_hooks", ASYNC_HOOKS),
    ("buffer", "smartnode:buffer"),
    ("crypto", "smartnode:hashes"),
    ("events", "smartnode:emitter"),
    ("module", "smartnode:require"),
    ("util", "smartnode:util"),
];
/// The library module behind `node:async_hooks`. Works only in a bundle.
pub const ASYNC_HOOKS: &str = "smartnode:async";

/// Unsupported Node.js modules, and the suggested alternative for each.
const UNSUPPORTED: [(&str, &str); 24] = [
    ("assert", "throw an Error instead"),
    ("child_process", "apps cannot start processes"),
    ("cluster", "deploy more replicas instead"),
    ("dgram", "use fetch instead"),
    ("dns", "use fetch instead"),
    ("fs", "import .json, .txt and .html files to bundle them with the app"),
    ("fs/promises", "import .json, .txt and .html files to bundle them with the app"),
    ("http", "use `export default { fetch }` to handle requests and fetch() to send them"),
    ("http2", "use `export default { fetch }` to handle requests and fetch() to send them"),
    ("https", "use `export default { fetch }` to handle requests and fetch() to send them"),
    ("net", "use fetch instead"),
    ("os", "apps have no access to the host"),
    ("path", "use URL instead"),
    ("perf_hooks", "use the global performance object instead"),
    ("process", "use the handler's env argument instead"),
    ("querystring", "use URLSearchParams instead"),
    ("readline", "use split() to get the lines of a string"),
    ("stream", "use ReadableStream, WritableStream or TransformStream instead"),
    ("string_decoder", "use TextDecoder instead"),
    ("timers", "use the global setTimeout instead"),
    ("tls", "use fetch instead"),
    ("url", "use the global URL class instead"),
    ("worker_threads", "run the work in a separate app instead"),
    ("zlib", "use CompressionStream or DecompressionStream instead"),
];

/// The library module that implements a Node.js module, if it is supported.
pub fn library_module(specifier: &str) -> Option<&'static str> {
    let name = specifier.strip_prefix("node:").unwrap_or(specifier);
    NODE_MODULES.iter().find(|(builtin, _)| *builtin == name).map(|(_, module)| *module)
}

/// The error for a module that only bundles can import.
pub fn needs_bundler_message(base: &str, specifier: &str) -> String {
    format!("{base} imports {specifier:?}, which requires esbuild; run: npm install --save-dev esbuild")
}

/// The suggested alternative to an unsupported Node.js module; `None` for any other module.
pub fn suggested_alternative(specifier: &str) -> Option<&'static str> {
    let name = specifier.strip_prefix("node:").unwrap_or(specifier);
    match UNSUPPORTED.iter().find(|(builtin, _)| *builtin == name) {
        Some((_, hint)) => Some(hint),
        None => specifier.starts_with("node:").then_some("use standard web APIs instead"),
    }
}

/// Whether a specifier names a file of the app, not a package.
pub fn is_relative(specifier: &str) -> bool {
    specifier.starts_with("./") || specifier.starts_with("../") || specifier.starts_with('/')
}

/// The package name in a specifier: `hono` for `hono/cors`, `@a/b` for `@a/b/c`.
pub fn package_name(specifier: &str) -> &str {
    let parts = if specifier.starts_with('@') { 2 } else { 1 };
    specifier.match_indices('/').nth(parts - 1).map_or(specifier, |(at, _)| &specifier[..at])
}

/// The error message for a missing import, with a hint. `base` is the importing module, optionally with a location.
pub fn missing_message(base: &str, specifier: &str) -> String {
    let prefix = format!("{base} imports {specifier:?}");
    if let Some(instead) = suggested_alternative(specifier) {
        return format!("{prefix}, an unsupported Node.js module; {instead}");
    }
    if is_relative(specifier) {
        return format!("{prefix}, which was not found in the app directory");
    }
    if specifier.starts_with("cloudflare:") {
        return format!("{prefix}, which is only available on Cloudflare");
    }
    let package = package_name(specifier);
    format!("{prefix}, which is not installed; run: npm install {package}")
}

/// Specifiers of all imports in a source. This only searches the text, so it also finds imports in comments.
pub fn find_specifiers(source: &str) -> Vec<&str> {
    let mut found = Vec::new();
    for (at, quote) in source.match_indices(['"', '\'']) {
        let before = source[..at].trim_end();
        let call = before.strip_suffix('(').map_or("", str::trim_end);
        if !before.ends_with("from") && !before.ends_with("import") && !call.ends_with("import") {
            continue;
        }
        let rest = &source[at + 1..];
        let Some(end) = rest.find(quote) else { continue };
        let specifier = &rest[..end];
        if !specifier.is_empty() && !specifier.contains(['\n', '\\']) {
            found.push(specifier);
        }
    }
    found
}

/// Resolves a specifier imported by the module `base` to a path relative to the app's folder. `None` if the path is
/// outside that folder.
fn join_specifier(base: &str, specifier: &str) -> Option<String> {
    let mut parts: Vec<&str> = match specifier.starts_with('/') {
        true => vec![],
        false => base.split('/').collect(),
    };
    parts.pop();
    for part in specifier.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop()?;
            }
            part => parts.push(part),
        }
    }
    Some(parts.join("/"))
}

/// Resolves a relative specifier: tries the exact name, then the suffixes that bundlers and TypeScript would try.
pub fn resolve(base: &str, specifier: &str, exists: impl Fn(&str) -> bool) -> Option<String> {
    let path = join_specifier(base, specifier)?;
    let typed = path.strip_suffix(".js").or_else(|| path.strip_suffix(".mjs")).map(|stem| format!("{stem}.ts"));
    let suffixes = [".ts", ".js", ".mjs", ".tsx", ".jsx", "/index.ts", "/index.js", "/index.tsx", "/index.jsx"];
    let guesses = suffixes.iter().map(|suffix| format!("{path}{suffix}"));
    let mut candidates = std::iter::once(path.clone()).chain(typed).chain(guesses);
    candidates.find(|name| exists(name))
}

/// Rewrites the relative imports of the module `base` to the module names that `target` returns for them.
pub fn rewrite(base: &str, source: &str, target: &dyn Fn(&str) -> Option<String>) -> String {
    let (mut output, mut copied) = (String::with_capacity(source.len()), 0);
    for specifier in find_specifiers(source).into_iter().filter(|specifier| is_relative(specifier)) {
        let start = specifier.as_ptr() as usize - source.as_ptr() as usize;
        let Some(name) = target(specifier).filter(|_| start >= copied) else { continue };
        if specifier.starts_with('/') || join_specifier(base, specifier).as_ref() != Some(&name) {
            output.push_str(&source[copied..start]);
            output.push_str(&format!("./{}{name}", "../".repeat(base.matches('/').count())));
            copied = start + specifier.len();
        }
    }
    output + &source[copied..]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imports_are_found_in_all_their_forms() {
        let source = "import a from './a.js';\nimport \"./b.js\";\nexport { c } from\n  \"../c.ts\"\n\
                      const d = await import( './d.js' );\nconst from = 'no import', e = \"./e.js\";\nimport x from 'hono/cors'";
        assert_eq!(find_specifiers(source), ["./a.js", "./b.js", "../c.ts", "./d.js", "hono/cors"]);
        assert_eq!(find_specifiers("import a from './open"), [""; 0]);
    }

    #[test]
    fn specifier_resolves_to_an_existing_file() {
        let files = ["main.ts", "lib/a.ts", "lib/index.js", "page.html"];
        let find = |base, specifier| resolve(base, specifier, |name| files.contains(&name));
        assert_eq!(find("main.ts", "./lib/a.ts").as_deref(), Some("lib/a.ts"));
        assert_eq!(find("main.ts", "./lib/a.js").as_deref(), Some("lib/a.ts"));
        assert_eq!(find("main.ts", "./lib").as_deref(), Some("lib/index.js"));
        assert_eq!(find("lib/a.ts", "../page.html").as_deref(), Some("page.html"));
        assert_eq!(find("lib/a.ts", "/main.ts").as_deref(), Some("main.ts"));
        assert_eq!(find("lib/a.ts", "../../main.ts"), None);
        assert_eq!(find("main.ts", "./none.js"), None);
    }

    #[test]
    fn missing_import_error_has_a_hint() {
        for (specifier, hint) in [
            ("node:fs", "Node.js module; import .json"),
            ("cloudflare:workers", "only available on Cloudflare"),
            ("./x.js", "not found in the app directory"),
            ("hono/cors", "npm install hono"),
        ] {
            let message = missing_message("main.ts", specifier);
            assert!(message.starts_with("main.ts imports \"") && message.contains(hint), "{message}");
        }
    }

    #[test]
    fn packages_are_distinguished_from_node_modules() {
        assert_eq!(
            (package_name("hono/cors"), package_name("@a/b/c"), package_name("@a/b"), package_name("x")),
            ("hono", "@a/b", "@a/b", "x")
        );
        assert!(
            suggested_alternative("node:fs").is_some()
                && suggested_alternative("fs").is_some()
                && suggested_alternative("node:sqlite").is_some()
        );
        assert_eq!(suggested_alternative("hono"), None);
        assert_eq!(
            (library_module("node:events"), library_module("events")),
            (Some("smartnode:emitter"), Some("smartnode:emitter"))
        );
        assert!(
            library_module("fs").is_none()
                && NODE_MODULES.iter().all(|(name, _)| suggested_alternative(name).is_none())
        );
        assert!(is_relative("../a") && !is_relative("a/b"));
    }
}
