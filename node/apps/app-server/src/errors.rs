//! Converts the errors of an app's engines to command errors.

use smartnode_settings::error::{CliError, Exit};

/// Wraps an error from the app's sources or its server.
pub fn app_error(error: impl std::error::Error) -> CliError {
    CliError::from_error(Exit::Failed, &error)
}

pub fn workerd_error(error: smartnode_workerd::Error) -> CliError {
    CliError { hint: error.hint().map(str::to_owned), ..app_error(error) }
}
