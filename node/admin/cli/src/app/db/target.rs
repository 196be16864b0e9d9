//! Runs a transfer in an app's instance, or on the data of `app dev`.

use std::io::{Read, Write};

use smartnode_app_server::data::{Outcome, Transfer, Variables};
use smartnode_js_engine::egress::policy::EgressPolicy;
use smartnode_settings::error::{CliError, Exit, Result};

use super::remote::Instance;
use crate::app::local_data::LocalData;
use crate::session::Session;

pub(in crate::app) enum Target<'a> {
    Cluster(&'a mut Session, Instance),
    Local(&'a LocalData),
}

impl Target<'_> {
    /// Returns the number of items that were transferred.
    pub(in crate::app) async fn transfer(
        &mut self,
        transfer: Transfer,
        input: &mut dyn Read,
        output: &mut dyn Write,
    ) -> Result<usize> {
        let outcome = match self {
            Target::Cluster(session, instance) => instance.stream(session, &transfer, input, output).await?,
            Target::Local(data) => {
                let variables =
                    Variables { values: data.variables.clone(), policy: EgressPolicy { allow_loopback: true } };
                transfer.execute(data.location(), &variables, input, output).await
            }
        };
        match outcome.into_result()? {
            Outcome::Transferred(count) => Ok(count as usize),
            _ => Err(CliError::new(Exit::Failed, "unexpected response from the instance")),
        }
    }
}
