//! Chooses the name under which a login is saved, so that it does not overwrite another identity's token.

use fabric::ApiToken;
use smartnode_api_types::failure::Class;
use smartnode_api_types::ops;
use smartnode_api_types::types::WhoAmI;
use smartnode_settings::error::{CliError, Exit, Result};

use crate::context::saved::Login;
use crate::context::{directory, load_all};
use crate::flags::Global;
use crate::output;
use crate::session::{Session, read_token_file};

/// Leaves space for a number within the length limit of context names.
const STEM_CHARS_MAX: usize = 58;

/// Whether two callers are the same person, or tokens with the same name and rights.
fn is_same_identity(old: &WhoAmI, new: &WhoAmI) -> bool {
    match (&old.token, &new.token) {
        _ if old.user_id.is_some() || new.user_id.is_some() => old.user_id == new.user_id,
        (Some(old), Some(new)) if old.member.is_none() && new.member.is_none() => {
            old.tenant == new.tenant && old.role == new.role && old.name == new.name && old.services == new.services
        }
        _ => old.subject == new.subject,
    }
}

/// Whether `login` renews the existing context `name`. That context's token is sent only to its own address.
async fn is_renewal(global: &Global, name: &str, login: &Login, me: &WhoAmI) -> bool {
    let context = Some(name.to_owned());
    let flags = Global { context, admin: None, ca: None, token_file: None, tenant: None, ..global.clone() };
    let Ok(mut old) = Session::new(flags) else { return false };
    let is_same_address = old.client.address().to_string() == login.admin;
    let Some(Ok(token)) = old.global.token_file.as_deref().map(read_token_file) else { return false };
    if token == login.token {
        return true;
    }
    let is_same_cluster = match (token.parse::<ApiToken>(), login.token.parse::<ApiToken>()) {
        (Ok(old), Ok(new)) => old.cluster_prefix == new.cluster_prefix,
        _ => is_same_address,
    };
    is_same_cluster
        && match old.client.call(ops::WhoAmI::at()).await {
            Ok(previous) => is_same_identity(&previous, me),
            Err(failure) => failure.class == Class::Unauthenticated && old.global.tenant == login.tenant,
        }
}

pub(crate) struct Choice {
    pub name: String,
    /// Whether the context exists with the same identity and address.
    pub keeps_settings: bool,
}

/// Returns `wanted` or, if another identity uses it, a name with the tenant appended.
///
/// # Errors
/// `conflict` if another identity uses a name that the user chose (`is_explicit`), and `--yes` is not given.
pub(crate) async fn choose(
    global: &Global,
    wanted: &str,
    is_explicit: bool,
    login: &Login,
    me: &WhoAmI,
) -> Result<Choice> {
    let existing = load_all(&directory()?)?;
    let stem = format!("{wanted}-{}", me.tenant.as_deref().unwrap_or("cluster"));
    let stem: String = stem.chars().take(STEM_CHARS_MAX).collect();
    let (mut name, mut attempt) = (wanted.to_owned(), 0);
    let is_forced = is_explicit && global.yes;
    while let Some(old) = existing.get(&name) {
        let is_same_address = old.admin.as_ref() == Some(&login.admin);
        // Ask only once: an expired token counts as a failed authentication.
        let renews = (is_same_address || !is_forced) && is_renewal(global, &name, login, me).await;
        if is_forced || renews {
            if !global.quiet {
                output::print_diagnostic(&format!("replacing the saved token of context {name}"));
            }
            return Ok(Choice { name, keeps_settings: renews && is_same_address });
        }
        if is_explicit {
            return Err(CliError::new(Exit::Conflict, format!("context {name} already holds a different login"))
                .hint("choose another --name, or pass --yes to replace the context and its token"));
        }
        attempt += 1;
        name = if attempt == 1 { stem.clone() } else { format!("{stem}-{attempt}") };
    }
    if name != wanted {
        output::print_diagnostic(&format!("context {wanted} holds a different login; saving this one as {name}"));
    }
    Ok(Choice { name, keeps_settings: false })
}
