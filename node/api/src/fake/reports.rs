//! Sinks, usage, logs and logins of the fake node. Responses are fixed.

use super::*;
use crate::types::{
    Alarms, BeginLogin, FinishLogin, IngressLogin, LogMatches, LogRetention, LoginResult, MuteAlarms, PendingLogin,
    Prices, PutSink, SetBudget, Sink, Sso, UpdateLogRetention, UsageReport,
};

fn sink(tenant: Option<&Name>, name: &str) -> Sink {
    Sink { name: name.to_owned(), tenant: tenant.map(ToString::to_string), ..Sink::default() }
}

#[async_trait]
impl SinkBackend for Fake {
    async fn list_sinks(&self, _: &Read, tenant: Option<&Name>, query: &Query) -> Result<Page<Sink>> {
        Ok(paginate([("chat".to_owned(), sink(tenant, "chat"))].into_iter(), query))
    }
    async fn put_sink(&self, _: &Write, tenant: Option<&Name>, name: &Name, _: PutSink) -> Result<Sink> {
        Ok(sink(tenant, name.as_str()))
    }
    async fn test_sink(&self, _: &Write, tenant: Option<&Name>, name: &Name) -> Result<Sink> {
        Ok(sink(tenant, name.as_str()))
    }
    async fn delete_sink(&self, _: &Write, _: Option<&Name>, _: &Name) -> Result<()> {
        Ok(())
    }
    async fn alarms(&self, _: &Read, _: Option<&Name>) -> Result<Alarms> {
        Ok(Alarms::default())
    }
    async fn acknowledge(&self, _: &Write, _: Option<&Name>, _: &str) -> Result<()> {
        Ok(())
    }
    async fn mute(&self, _: &Write, _: Option<&Name>, _: MuteAlarms) -> Result<()> {
        Ok(())
    }
}

#[async_trait]
impl UsageBackend for Fake {
    async fn usage(&self, _: &Read, _: Option<&Name>, month: Option<u32>) -> Result<UsageReport> {
        Ok(UsageReport { month: format_month(month.unwrap_or(197_001)), ..UsageReport::default() })
    }
    async fn set_prices(&self, _: &Write, _: Option<u32>, _: &Prices) -> Result<()> {
        Ok(())
    }
    async fn set_budget(&self, _: &Write, _: &Name, _: Option<SetBudget>) -> Result<()> {
        Ok(())
    }
}

#[async_trait]
impl LogBackend for Fake {
    async fn search_logs(&self, _: &Read, _: &Name, _: LogSearch) -> Result<LogMatches> {
        Ok(LogMatches::default())
    }
    async fn log_retention(&self, _: &Read, _: &Name) -> Result<LogRetention> {
        Ok(LogRetention { size_bytes: 0, for_ms: 0 })
    }
    async fn set_log_retention(&self, _: &Write, _: &Name, _: UpdateLogRetention) -> Result<LogRetention> {
        Ok(LogRetention { size_bytes: 0, for_ms: 0 })
    }
}

#[async_trait]
impl LoginBackend for Fake {
    fn has_sso(&self) -> bool {
        false
    }
    async fn sso(&self, _: &Read) -> Result<Sso> {
        Ok(Sso::default())
    }
    async fn set_sso(&self, _: &Write, _: Option<Sso>) -> Result<()> {
        Ok(())
    }
    async fn begin_login(&self, _: BeginLogin) -> Result<PendingLogin> {
        Ok(PendingLogin::default())
    }
    async fn finish_login(&self, _: FinishLogin) -> Result<LoginResult> {
        Ok(LoginResult::default())
    }
    async fn set_ingress_login(&self, _: &Write, _: &Name, _: &str, _: IngressLogin) -> Result<()> {
        Ok(())
    }
}
