//! Commands that mean something else in Docker Compose. They keep their meaning, but need a confirmation.

use std::io::{self, IsTerminal};

use smartnode_settings::error::Result;

use super::service_names::is_in_project;
use crate::flags::{Global, Output};
use crate::session::Session;
use crate::{image, output};

/// `stop` without a name.
pub(crate) fn confirm_daemon_stop(session: &Session) -> Result<()> {
    if !is_in_project(&session.global) {
        return Ok(());
    }
    let warning = "warning: this stops the node's daemon; to stop the compose project, run `smartnode projects stop`";
    session.explain_and_confirm(warning, "Stop the daemon")
}

/// `run NAME`, where the compose file has a service of that name.
pub(crate) async fn confirm_image(session: &mut Session, name: &str) -> Result<()> {
    let warning = format!("warning: {name} is taken as an image; for the service, use `smartnode run --like {name}`");
    if matches!(image::find(session, name).await, Ok(None)) {
        return session.explain_and_confirm(&warning, &format!("Pull and run the image {name}"));
    }
    session.info(&warning);
    Ok(())
}

/// `ps -q` and `config -q`. Outside a terminal, `--quiet` still limits stderr to errors.
pub(super) fn explain_quiet(global: &Global, advice: &str) {
    if global.quiet && global.output == Output::Table && io::stderr().is_terminal() {
        output::print_diagnostic(&format!("hint: -q only suppresses messages; {advice}"));
    }
}
