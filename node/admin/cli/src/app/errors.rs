//! Converts the errors of an app's sources and engines to command errors.

pub(crate) use smartnode_app_server::{app_error, workerd_error};
use smartnode_js_engine::program::{Program, ProgramError};
use smartnode_settings::error::{CliError, Exit};
use smartnode_wrangler::{FUNCTIONS_HINT, Unsupported, pages_hint};

/// Like [`app_error`], with a hint for a Pages project, which has no main module.
pub(crate) fn program_error(error: ProgramError) -> CliError {
    let hint = if let ProgramError::NoMain(folder) = &error { pages_hint(folder) } else { None };
    CliError { hint, ..app_error(error) }
}

pub(crate) fn build_error(error: smartnode_wrangler::Error) -> CliError {
    match error {
        smartnode_wrangler::Error::Program(error) => program_error(error),
        error => app_error(error),
    }
}

/// Wraps the failure of a test start on QuickJS, which runs only modules.
pub(crate) fn start_error(error: impl std::error::Error, program: &Program) -> CliError {
    let has_listener = |main: &String| main.contains("addEventListener") && !main.contains("export default");
    match program.modules.get(&program.main).is_some_and(has_listener) {
        true => app_error(error).hint("a script that uses addEventListener needs workerd: pass --engine workerd"),
        false => app_error(error),
    }
}

/// Refuses a project for the features that smartnode lacks.
pub(crate) fn unsupported_error(unsupported: &[Unsupported]) -> CliError {
    let names: Vec<String> = unsupported.iter().map(ToString::to_string).collect();
    let error =
        CliError::new(Exit::Failed, format!("unsupported bindings: {}; nothing was deployed", names.join(", ")));
    if unsupported.iter().any(Unsupported::is_pages_functions) {
        return error.hint(FUNCTIONS_HINT);
    }
    if unsupported.iter().all(Unsupported::is_binding) {
        let flags: Vec<String> = unsupported.iter().map(|it| format!("--without-binding {}", it.name)).collect();
        return error.hint(format!("if the app works without them, pass {}", flags.join(" ")));
    }
    error.hint("remove them from the wrangler file, or select an environment without them with --wrangler-env")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "creates a project")]
    fn hints_name_the_next_step() {
        let folder = tempfile::tempdir().unwrap();
        let load = || program_error(Program::load(folder.path()).unwrap_err()).hint;
        assert_eq!(load(), None);
        std::fs::create_dir(folder.path().join("functions")).unwrap();
        assert!(load().unwrap().contains("pages_build_output_dir"));

        let refuse = |name: &str, kind: &str| unsupported_error(&[Unsupported::new(name, kind)]).hint.unwrap();
        assert_eq!(refuse("functions/", "Pages Functions"), FUNCTIONS_HINT);
        assert!(refuse("AI", "ai").ends_with("pass --without-binding AI"));
        assert!(refuse("access", "access").starts_with("remove them"));

        let start = |source: &str| {
            let modules = [("a.js".to_owned(), source.to_owned())].into();
            start_error(std::fmt::Error, &Program { main: "a.js".to_owned(), modules, map: None }).hint
        };
        assert!(start("addEventListener('fetch', f)").unwrap().ends_with("--engine workerd"));
        assert_eq!(start("export default { fetch: () => socket.addEventListener() }"), None);
    }
}
