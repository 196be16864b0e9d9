//! `service logs`: the merged output of all machines of a service.

use smartnode_api_types::ops;
use smartnode_settings::error::CliError;

use super::args::ServiceLogsArgs;
use crate::merged_logs::{LogSelection, print_logs};
use crate::session::Session;

pub(crate) async fn run(session: &mut Session, args: ServiceLogsArgs) -> Result<(), CliError> {
    let ServiceLogsArgs { name, follow, tail, timestamps } = args;
    let selection = LogSelection { follow, tail: tail.0, timestamps, ..LogSelection::default() };
    let machines = async |session: &mut Session| -> Result<Vec<String>, CliError> {
        let service = session.client.call(ops::GetService::at(session.tenant(), &name)).await?;
        Ok(service.item.machines.into_iter().map(|machine| machine.name).collect())
    };
    print_logs(session, &selection, machines).await
}
