//! Admin API for credits. They are in the ledger, so each is audited and applies once.

use std::sync::{Arc, Weak};

use fabric::Code;
use fabric::model::{format_month, month_of};
use fabric::random_bytes;
use raft_store::policies::billing;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Read, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{AddCredit, Credit};

use super::{MICROS_MAX, accounts, month_param};
use crate::handle::Telemetry;

const REASON_BYTES_MAX: usize = 200;
/// A tenant name, a hyphen and the digits of a hash.
const ID_BYTES_MAX: usize = 80;
const ID_DIGITS: usize = 10;

pub(super) fn routes(handle: &Weak<Telemetry>) -> [Route; 2] {
    [
        bind_method(ops::AddCredit, handle, Telemetry::add_credit),
        bind_method(ops::DeleteCredit, handle, Telemetry::delete_credit),
    ]
}

fn check(AddCredit { credit_micros, reason }: &AddCredit) -> Result<()> {
    if !(1..=MICROS_MAX).contains(credit_micros) {
        return Err(Failure::invalid("credit_micros", credit_micros, "a positive amount of at most one billion"));
    }
    if reason.trim().is_empty() || reason.len() > REASON_BYTES_MAX || reason.contains(char::is_control) {
        return Err(Failure::invalid("reason", reason, format!("one line of 1-{REASON_BYTES_MAX} bytes")));
    }
    Ok(())
}

impl Telemetry {
    async fn add_credit(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        tenant: TenantPath,
        params: Params<ops::AddCredit>,
        JsonBody(request): JsonBody<AddCredit>,
    ) -> Result<Json<Credit>> {
        require_operator(&write.caller)?;
        let tenant = &api.authorize_tenant(&write.caller, &tenant)?;
        check(&request)?;
        let month = month_param(&params)?.unwrap_or_else(|| month_of(self.cluster.ledger().now_ms()));
        self.requests.prepare_read(&Read { caller: write.caller.clone(), linearizable: true }).await?;
        self.requests.check_tenant(tenant)?;
        let (account, has_prices) =
            self.cluster.ledger().read(|state| (accounts::account_of(state, tenant), state.prices_in(month).is_some()));
        if !has_prices {
            let message = format!("cannot add a credit: {} has no price list", format_month(month));
            return Err(Failure::new(Code::Conflict, message).hint("set prices first: smartnode price set"));
        }
        let AddCredit { credit_micros, reason } = request;
        // A retry gets the same id, also after the ledger has forgotten its key.
        let key: [u8; 16] = write.idempotency.map_or_else(|| random_bytes(&*self.cluster.seams().entropy), |key| key.0);
        let hash = blake3::hash(format!("{key:?} {account} {month} {credit_micros} {reason}").as_bytes()).to_hex();
        let id = format!("{tenant}-{}", &hash[..ID_DIGITS]);
        let credit = billing::Credit { account, month, micros: credit_micros, reason: reason.clone() };
        self.requests.set_policy(&write, billing::set_credit(&id, Some(credit))).await?;
        Ok(Json(Credit { id, tenant: tenant.to_string(), month: format_month(month), credit_micros, text: reason }))
    }

    async fn delete_credit(self: Arc<Self>, write: Write, PathParams(id): PathParams<String>) -> Result<StatusCode> {
        require_operator(&write.caller)?;
        if id.len() > ID_BYTES_MAX || !id.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(Failure::invalid("credit", id, "an id from the usage report"));
        }
        self.requests.set_policy(&write, billing::set_credit(&id, None)).await?;
        Ok(StatusCode::NO_CONTENT)
    }
}
