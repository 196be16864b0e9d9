//! Converts the errors of an app's sources and engines to command errors.

use smartnode_settings::error::{CliError, Exit};

/// Wraps an error from the app's sources or its server.
pub(crate) fn app_error(error: impl std::error::Error) -> CliError {
    CliError::from_error(Exit::Failed, &error)
}

pub(crate) fn workerd_error(error: smartnode_workerd::Error) -> CliError {
    CliError { hint: error.hint().map(str::to_owned), ..app_error(error) }
}
