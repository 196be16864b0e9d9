//! Contexts: named connection settings for remote clusters, so that users need not repeat the address, CA, token file
//! and tenant.
//!
//! A context is either a table in `contexts.toml` in the user's configuration directory, or was saved by `context
//! login` (see [`saved`]). Flags and their environment variables override the context.

pub(crate) mod binding;
pub(crate) mod endpoints;
pub(crate) mod saved;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use smartnode_api_types::client::Address;
use smartnode_settings::config::{is_member, text};
use smartnode_settings::error::{CliError, Exit};

use super::flags::Global;

/// The user-edited contexts file.
const CONTEXTS_FILE: &str = "contexts.toml";
const FILE_BYTES_MAX: u64 = 64 * 1024;

/// The `ca` value that selects the system trust store instead of a file.
pub(crate) const SYSTEM_CAS: &str = "system";

/// The settings of one context, as stored in TOML.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Context {
    /// URL of the admin port.
    pub admin: Option<String>,
    /// Other URLs of the same cluster, tried in order when `admin` is unavailable.
    #[serde(default)]
    pub fallbacks: Vec<String>,
    ca: Option<PathBuf>,
    #[serde(alias = "token-file")]
    token_file: Option<PathBuf>,
    /// The default tenant for commands.
    pub tenant: Option<String>,
}

/// The directory with this user's contexts.
pub(crate) fn directory() -> Result<PathBuf, CliError> {
    let from_env = std::env::var_os("XDG_CONFIG_HOME").filter(|value| !value.is_empty()).map(PathBuf::from);
    let directory = from_env.or_else(|| Some(text::home_dir()?.join(".config")));
    let directory = directory.map(|directory| directory.join("smartnode"));
    directory.ok_or_else(|| CliError::new(Exit::Usage, "failed to locate contexts: HOME is not set"))
}

#[derive(Debug, thiserror::Error)]
enum ContextError {
    #[error(transparent)]
    Syntax(#[from] text::TomlError),
    #[error("context {name:?} not found (available: {names})")]
    NotFound { name: String, names: String },
    #[error(transparent)]
    Address(#[from] smartnode_api_types::client::AddressError),
    #[error(transparent)]
    Fallbacks(CliError),
}

fn invalid_file_error(path: &Path, error: &dyn std::error::Error) -> CliError {
    CliError::new(Exit::Usage, format!("{}: {error}", path.display()))
}

/// All contexts of this user by name.
pub(crate) fn load_all(directory: &Path) -> Result<BTreeMap<String, Context>, CliError> {
    let path = directory.join(CONTEXTS_FILE);
    let mut all = match text::read(&path, FILE_BYTES_MAX) {
        Ok(text) => {
            text::parse::<BTreeMap<String, Context>>(&text).map_err(|error| invalid_file_error(&path, &error))?
        }
        Err(_) => BTreeMap::new(),
    };
    for name in saved::names(directory) {
        if let Some((path, text)) = saved::read(directory, &name)? {
            all.insert(name, text::parse(&text).map_err(|error| invalid_file_error(&path, &error))?);
        }
    }
    Ok(all)
}

/// The context that a command uses: the one named by a flag, else the directory's, else the default. Returns `None` if
/// a flag selects a node. On a cluster member, the local node replaces the default.
///
/// # Errors
/// `usage` if the directory's binding is invalid or names an unknown context.
pub(crate) fn current(global: &Global) -> Result<Option<String>, CliError> {
    let selects_node = global.admin.is_some() || global.place.data_dir.is_some() || global.place.config.is_some();
    if global.context.is_some() || selects_node {
        return Ok(global.context.clone());
    }
    let Ok((data_dir, _)) = global.place.resolve() else { return Ok(None) };
    let is_node = is_member(&data_dir);
    let here = binding::find(Path::new("."));
    let bound = global.compose_directory.as_deref().and_then(binding::find).or_else(|| here.clone());
    if let Some(path) = bound.filter(|_| !(is_node && global.prefers_local_node)) {
        let name = bound_context(&path, &directory()?)?;
        if here != Some(path) {
            crate::hints::set_context(&name);
        }
        return Ok(Some(name));
    }
    Ok(directory().ok().filter(|_| !is_node).and_then(|directory| saved::current(&directory)))
}

/// The context that the binding at `path` names, which must be one of those in `directory`.
fn bound_context(path: &Path, directory: &Path) -> Result<String, CliError> {
    let name = binding::read(path)?;
    if load_all(directory)?.contains_key(&name) {
        return Ok(name);
    }
    Err(CliError::new(Exit::Usage, format!("context {name:?} not found, but {} requires it", path.display()))
        .hint(format!("smartnode context login https://HOST --name {name}, or select another with --context NAME")))
}

/// Fills in unset flags from the context.
///
/// # Errors
/// `usage` if the context does not exist or the file is invalid.
pub(crate) fn apply(global: Global) -> Result<Global, CliError> {
    let Some(name) = current(&global)? else { return Ok(global) };
    let global = Global { context: Some(name.clone()), ..global };
    let directory = directory()?;
    if let Some((path, text)) = saved::read(&directory, &name)? {
        let context = text::parse(&text)
            .map_err(ContextError::Syntax)
            .and_then(|context| fill_unset_flags(global, &path, context));
        return context.map_err(|error| invalid_file_error(&path, &error));
    }
    let path = directory.join(CONTEXTS_FILE);
    let text = text::read(&path, FILE_BYTES_MAX).map_err(|error| {
        let message = match error.kind() {
            std::io::ErrorKind::NotFound => format!("context {name:?} not found in {}", path.display()),
            _ => format!("failed to read contexts from {}: {error}", path.display()),
        };
        CliError::new(Exit::Usage, message).hint(format!(
            "smartnode context login https://HOST --name {name}, or add a table [{name}] with the keys admin, ca and token_file"
        ))
    })?;
    apply_from_toml(global, &name, &path, &text).map_err(|error| invalid_file_error(&path, &error))
}

/// Guards commands that act on the connected node, where failover could affect the wrong node.
///
/// # Errors
/// `usage` if the context has fallback addresses.
pub(crate) fn require_single_address(global: &Global) -> Result<(), CliError> {
    let (Some(admin), [_, ..]) = (&global.admin, &global.fallbacks[..]) else { return Ok(()) };
    Err(CliError::new(Exit::Usage, "this command acts on one node, but the context has several addresses")
        .hint(format!("select the node, for example: --context NAME --admin {admin}")))
}

fn apply_from_toml(global: Global, name: &str, path: &Path, text: &str) -> Result<Global, ContextError> {
    let mut contexts: BTreeMap<String, Context> = text::parse(text)?;
    let names = match contexts.is_empty() {
        true => "none".to_owned(),
        false => contexts.keys().cloned().collect::<Vec<_>>().join(", "),
    };
    let context = contexts.remove(name).ok_or_else(|| ContextError::NotFound { name: name.to_owned(), names })?;
    fill_unset_flags(global, path, context)
}

/// Fills in unset flags. Paths are relative to the context's file.
fn fill_unset_flags(mut global: Global, path: &Path, context: Context) -> Result<Global, ContextError> {
    let admin = context.admin.map(|text| match text.strip_prefix("unix:") {
        Some(socket) => format!("unix:{}", text::resolve_path(path, socket.into()).display()),
        None => text,
    });
    let admin = admin.map(|text| text.parse::<Address>()).transpose()?;
    let mut fallbacks = Vec::new();
    for text in context.fallbacks {
        fallbacks.push(text.parse::<Address>()?);
    }
    endpoints::check_fallbacks(admin.as_ref(), &fallbacks).map_err(ContextError::Fallbacks)?;
    // The context's CA and token do not apply if the user selected a different admin address.
    if global.admin.as_ref().is_none_or(|value| admin.as_ref() == Some(value) || fallbacks.contains(value)) {
        let resolve = |value: Option<PathBuf>| {
            value.map(|value| if value == Path::new(SYSTEM_CAS) { value } else { text::resolve_path(path, value) })
        };
        if global.admin.is_none() {
            (global.admin, global.fallbacks) = (admin, fallbacks);
        }
        global.ca = global.ca.or(resolve(context.ca));
        global.token_file = global.token_file.or(resolve(context.token_file));
    }
    global.tenant = global.tenant.or(context.tenant);
    Ok(global)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TEXT: &str = "[lab]\nadmin = \"https://10.0.0.1:7421\"\nca = \"/ca.pem\"\ntenant = \"acme\"\n[other]\n";

    fn global(flags: &[&str]) -> Global {
        Global::from_flags(flags)
    }

    fn merge(global: Global, name: &str, text: &str) -> Result<Global, String> {
        super::apply_from_toml(global, name, Path::new("/home/ann/contexts.toml"), text)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn context_fills_in_unset_flags() {
        let merged = merge(global(&[]), "lab", TEXT).unwrap();
        assert_eq!(merged.admin, Some(Address::Tls("10.0.0.1:7421".into())));
        assert_eq!((merged.ca, merged.tenant.as_deref()), (Some("/ca.pem".into()), Some("acme")));
        let merged = merge(global(&["--tenant", "t", "--admin", "unix:/a"]), "lab", TEXT).unwrap();
        assert_eq!((merged.ca, merged.tenant.as_deref()), (None, Some("t")));
    }

    #[test]
    fn binding_to_an_unknown_context_fails_unless_a_flag_overrides_it() {
        let project = tempfile::tempdir().unwrap();
        let path = binding::write(project.path(), "production").unwrap();
        assert!(bound_context(&path, project.path()).unwrap_err().cause.contains("\"production\" not found"));
        let bound = |flags: &[&str]| Global { compose_directory: Some(project.path().into()), ..global(flags) };
        assert_eq!(current(&bound(&["--context", "lab"])).unwrap().as_deref(), Some("lab"));
        assert_eq!(current(&bound(&["--admin", "unix:/a"])).unwrap(), None);
    }

    #[test]
    fn unknown_context_error_lists_the_defined_ones() {
        assert!(merge(global(&[]), "none", TEXT).unwrap_err().contains("lab, other"));
        assert!(merge(global(&[]), "lab", "[lab]\nadmn = \"x\"").unwrap_err().contains("admn"));
        assert!(merge(global(&[]), "lab", "[lab]\nadmin = \"x\"").unwrap_err().contains("https://"));
        assert!(merge(global(&[]), "lab", "").unwrap_err().ends_with("(available: none)"));
    }

    #[test]
    fn paths_resolve_against_context_file_and_home() {
        let text = "[lab]\nadmin = \"https://n1\"\nca = \"lab/ca.pem\"\ntoken-file = \"~/lab.token\"";
        let merged = merge(global(&[]), "lab", text).unwrap();
        assert_eq!(merged.admin, Some(Address::Tls("n1:7421".into())));
        assert_eq!(merged.ca, Some("/home/ann/lab/ca.pem".into()));
        assert_eq!(merged.token_file, Some(text::home_dir().unwrap().join("lab.token")));
        let merged = merge(global(&[]), "lab", "[lab]\nadmin = \"unix:lab/admin.sock\"").unwrap();
        assert_eq!(merged.admin, Some(Address::Unix("/home/ann/lab/admin.sock".into())));
    }

    #[test]
    fn context_can_use_the_system_trust_store() {
        let merged = merge(global(&[]), "lab", "[lab]\nadmin = \"https://n1\"\nca = \"system\"").unwrap();
        assert_eq!(merged.ca.as_deref(), Some(Path::new(SYSTEM_CAS)));
    }

    #[test]
    fn admin_flag_selects_one_of_several_addresses() {
        let text = "[lab]\nadmin = 'https://n1'\nfallbacks = ['https://n2']\nca = '/ca.pem'";
        let merged = merge(global(&[]), "lab", text).unwrap();
        assert_eq!(merged.fallbacks, [Address::Tls("n2:7421".into())]);
        assert!(require_single_address(&merged).is_err());
        let merged = merge(global(&["--admin", "https://n2"]), "lab", text).unwrap();
        assert!(require_single_address(&merged).is_ok() && merged.ca.is_some());
    }

    #[test]
    fn invalid_fallbacks_are_rejected() {
        let too_many = format!("admin = 'https://n1'\nfallbacks = {:?}", ["https://n2"; 16]);
        for (keys, message) in [
            ("fallbacks = ['https://n2']", "`admin` is missing"),
            ("admin = 'https://n1'\nfallbacks = ['http://n2']", "all https://"),
            (too_many.as_str(), "16 fallback addresses exceed the limit of 15"),
        ] {
            assert!(merge(global(&[]), "lab", &format!("[lab]\n{keys}")).unwrap_err().contains(message), "{keys}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_file_does_not_panic(text in "(?s)(\\[lab\\]\n)?.{0,100}") {
            let _ = merge(global(&[]), "lab", &text);
        }
    }
}
