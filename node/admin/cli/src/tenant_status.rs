//! `status` for a tenant's token, which may not view the cluster: the tenant's services and alerts.

use std::time::Duration;

use fabric::human;
use serde_json::json;
use smartnode_api_types::ops;
use smartnode_api_types::types::{Alarms, Service};
use smartnode_settings::error::{CliError, Exit, Result};

use crate::flags::Output;
use crate::hints;
use crate::lists::list_all;
use crate::output::{self, Row};
use crate::protect::status::{risk_lines, units_at_risk};
use crate::session::Session;
use crate::sink::{alerts_table, scoped};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Prints the status of the session's tenant. With `check`, fails unless it is known to be healthy.
pub(crate) async fn run(session: &mut Session, check: bool) -> Result<()> {
    let (waits, started) = (check && session.global.wait, tokio::time::Instant::now());
    let tenant = session.tenant().to_owned();
    let (services, alerts, problem) = loop {
        let services = list_all(session, ops::ListServices::at(&tenant).full_page()).await?;
        let alerts: Alarms = session.client.call(scoped(session, ops::ListAlerts::at())).await?;
        let problem = match alerts.count {
            0 if services.unreachable.is_empty() => None,
            0 => Some("health unknown: a node did not respond".to_owned()),
            count => Some(human::count(count as usize, "active alert")),
        };
        if !waits || problem.is_none() || started.elapsed() >= session.global.timeout {
            break (services.items, alerts, problem);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let document = json!({ "tenant": tenant, "services": services, "alerts": alerts });
    let risks = match session.global.output {
        Output::Table => units_at_risk(session, Some(&tenant)).await.filter(|risks| risks.at_risk > 0),
        _ => None,
    };
    let risks = risks.map(|risks| format!("\n{}", hints::with_global_options(&risk_lines(&risks, &tenant))));
    output::print_object(session.global.output, &document, &tenant, || {
        let (services, alerts) = (services_table(&services), alerts_table(&alerts));
        format!("tenant {tenant}\n\n{services}\n{alerts}{}", risks.unwrap_or_default())
    })?;
    match problem.filter(|_| check) {
        Some(problem) if waits => Err(CliError::new(Exit::Timeout, format!("timed out: {problem}"))),
        Some(problem) => Err(CliError::new(Exit::Failed, problem)),
        None => Ok(()),
    }
}

fn services_table(services: &[Service]) -> String {
    let rows: Vec<_> = services.iter().map(|service| service.cells(output::now_ms())).collect();
    if rows.is_empty() { "no services\n".to_owned() } else { output::format_table(Service::COLUMNS, &rows) }
}
