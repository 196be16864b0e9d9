//! Registry credentials. They are stored in the user's configuration, as with `docker login`, or in the cluster.

use std::io::{self, IsTerminal, Write};

use clap::Args;
use fabric::human::with_causes;
use serde_json::json;
use smartnode_api_types::ops;
use smartnode_api_types::types::{RegistryLogin, StoredRegistryLogin};
use smartnode_image_store::registry::{self, Credentials, ImportError, Reference, RegistryError, credentials};
use smartnode_settings::error::{CliError, Exit, Result};

use crate::output::Row;
use crate::session::Session;
use crate::stdin::{prompt_hidden, read_all, read_stdin_line};

/// Large, because some registries use a whole key file as the password.
const PASSWORD_BYTES_MAX: u64 = 64 * 1024;

#[derive(Debug, Args)]
pub struct LoginArgs {
    /// Registry host, such as ghcr.io
    #[arg(default_value = "docker.io")]
    registry: String,
    /// User name [default: prompt]
    #[arg(short, long, value_name = "USER")]
    username: Option<String>,
    /// Read the password or access token from standard input instead of prompting
    #[arg(long)]
    password_stdin: bool,
    /// Store the login in the cluster, for every pull by this tenant
    #[arg(long)]
    cluster: bool,
}

impl Row for StoredRegistryLogin {
    const COLUMNS: &'static [&'static str] = &["registry", "user", "tls"];
    fn cells(&self, _: u64) -> Vec<String> {
        vec![self.registry.clone(), self.user.clone(), if self.plain_http { "optional" } else { "required" }.to_owned()]
    }
}

/// Loads the user's credentials for an image's registry. If they cannot be read, warns and continues anonymously, since
/// the image may be public.
pub(crate) fn login_for_reference(session: &Session, reference: &Reference) -> RegistryLogin {
    match credentials::load(reference.registry()) {
        Ok(Credentials::Anonymous) => RegistryLogin::default(),
        Ok(Credentials::Password { user, password }) => {
            RegistryLogin { user: Some(user), password: Some(password), identity_token: None }
        }
        Ok(Credentials::IdentityToken(token)) => {
            RegistryLogin { identity_token: Some(token), ..RegistryLogin::default() }
        }
        Err(error) => {
            session.info(&format!(
                "warning: accessing {} without credentials: {}",
                reference.registry(),
                with_causes(&error)
            ));
            RegistryLogin::default()
        }
    }
}

/// Parses `text` as an image reference and loads the user's credentials for its registry, if any.
pub(crate) fn login_for_image(session: &Session, text: &str) -> Option<RegistryLogin> {
    Some(login_for_reference(session, &text.parse().ok()?)).filter(|login| !login.is_empty())
}

fn parse_registry(registry: &str) -> Result<Reference> {
    Reference::for_registry(registry).ok_or_else(|| {
        CliError::new(Exit::Usage, format!("invalid registry {registry:?}"))
            .hint("use HOST[:PORT], such as ghcr.io or registry.example.org:5000")
    })
}

fn credentials_error(error: &credentials::CredentialsError) -> CliError {
    CliError::from_error(Exit::Failed, error)
}

pub(crate) async fn login(session: &mut Session, args: LoginArgs) -> Result<()> {
    let reference = parse_registry(&args.registry)?;
    let registry = reference.registry();
    let user = match args.username {
        Some(user) => user,
        None if io::stdin().is_terminal() => {
            let _ = write!(anstream::stderr(), "Username for {registry}: ");
            read_stdin_line()?
        }
        None => return Err(CliError::new(Exit::Usage, "a username is required").hint("pass --username USER")),
    };
    let password = if args.password_stdin {
        read_all(PASSWORD_BYTES_MAX)?.trim_end_matches(['\r', '\n']).to_owned()
    } else if io::stdin().is_terminal() {
        prompt_hidden(&format!("Password for {user}"))?
    } else {
        return Err(CliError::new(Exit::Usage, "cannot prompt for the password: stdin is not a terminal")
            .hint("pipe it in with --password-stdin"));
    };
    if user.is_empty() || password.is_empty() {
        return Err(CliError::new(Exit::Usage, "the username and password must not be empty"));
    }
    let entered = Credentials::Password { user: user.clone(), password: password.clone() };
    let scheme = if reference.is_plain_http() { "http://" } else { "" };
    match registry::verify_login(&format!("{scheme}{registry}"), &entered).await {
        Ok(()) => {}
        Err(ImportError::Registry(RegistryError::Login { .. })) => {
            return Err(CliError::new(Exit::Denied, format!("{registry} rejected the username or password"))
                .hint("try an access token as the password; many registries require one"));
        }
        // Only a warning: the nodes may be able to reach the registry even though this host cannot.
        Err(error) => session.info(&format!("warning: failed to verify the credentials: {}", with_causes(&error))),
    }
    if args.cluster {
        let body = json!({ "user": user, "password": password, "plain_http": reference.is_plain_http() });
        session.write_no_response(ops::SetRegistryLogin::at(session.tenant(), registry).partial_body(&body)).await?;
        return session.report_done(&format!("stored the login for {registry} in tenant {}", session.global.tenant()));
    }
    if session.global.dry_run {
        session.info("dry run: the credentials were not saved");
        return Ok(());
    }
    credentials::save(registry, &user, &password).map_err(|error| credentials_error(&error))?;
    if credentials::load(registry).map_err(|error| credentials_error(&error))? != entered {
        let message = format!("a credential helper overrides the saved credentials for {registry}");
        return Err(CliError::new(Exit::Conflict, message).hint(format!("docker login {registry}")));
    }
    session.report_done(&format!("saved the credentials for {registry} in your user configuration"))
}

pub(crate) async fn logout_cluster(session: &mut Session, registry: &str) -> Result<()> {
    let reference = parse_registry(registry)?;
    let registry = reference.registry();
    session.write_no_response(ops::DeleteRegistryLogin::at(session.tenant(), registry)).await?;
    session.report_done(&format!("removed the login for {registry} from tenant {}", session.global.tenant()))
}

pub(crate) fn logout(session: &Session, registry: &str) -> Result<()> {
    let reference = parse_registry(registry)?;
    let registry = reference.registry();
    if session.global.dry_run {
        session.info("dry run: no credentials were removed");
        return Ok(());
    }
    let existed = credentials::remove(registry).map_err(|error| credentials_error(&error))?;
    if credentials::load(registry).is_ok_and(|left| left != Credentials::Anonymous) {
        let message = format!("a credential helper still has credentials for {registry}");
        return Err(CliError::new(Exit::Conflict, message).hint(format!("docker logout {registry}")));
    }
    session.report_done(&match existed {
        true => format!("removed the credentials for {registry}"),
        false => format!("not logged in to {registry}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registry_argument_is_normalized_to_its_host() {
        for (typed, registry) in [
            ("docker.io", "docker.io"),
            ("https://index.docker.io/v1/", "docker.io"),
            ("ghcr.io", "ghcr.io"),
            ("http://localhost:5000/", "localhost:5000"),
            ("registry.example.org:5000", "registry.example.org:5000"),
        ] {
            assert_eq!(parse_registry(typed).unwrap().registry(), registry, "{typed}");
        }
        for typed in ["", "nginx", "ghcr.io/owner", "a b"] {
            assert_eq!(parse_registry(typed).unwrap_err().exit, Exit::Usage, "{typed:?}");
        }
    }
}
