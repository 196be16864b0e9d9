//! Admin API handlers for readiness, status, metrics and events.

use std::sync::{Arc, Weak};

use smartnode_api::handler::*;
use smartnode_api_types::backend::{Read, Result};
use smartnode_api_types::ops;
use smartnode_api_types::types::{Alert, Status};

use crate::handle::Telemetry;

pub(crate) fn routes(handle: &Weak<Telemetry>) -> Vec<Route> {
    vec![
        bind_method(ops::CheckReady, handle, Telemetry::handle_check_ready),
        bind_method(ops::GetStatus, handle, Telemetry::handle_get_status),
        bind_method(ops::GetMetrics, handle, Telemetry::handle_get_metrics),
        bind_method(ops::StreamEvents, handle, Telemetry::handle_stream_events),
    ]
}

impl Telemetry {
    async fn handle_check_ready(self: Arc<Self>, _: ApiState) -> Result<&'static str> {
        self.ready().await?;
        Ok("ready\n")
    }

    async fn handle_get_status(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::GetStatus>,
    ) -> Result<Json<Status>> {
        let tolerance = params.get::<u32>(ops::GetStatusQuery::WAIT_TOLERANCE, "a number of voters")?;
        let wait_healthy =
            params.flag(ops::GetStatusQuery::WAIT_HEALTHY, params.flag(ops::GetStatusQuery::WAIT_WELL, false)?)?;
        let mut waiter = api.waiter(params.wait_timeout()?);
        loop {
            let status = Status::from(self.status(&read).await?);
            let has_tolerance = tolerance.is_none_or(|wanted| status.writable && status.tolerance >= wanted);
            let first_alert = status.alerts.first().filter(|_| wait_healthy);
            let reason = match first_alert {
                _ if !has_tolerance => format!("fault tolerance is {} ({})", status.tolerance, status.summary),
                Some(Alert { kind, name, reason, .. }) => format!("{} {name}: {reason}", kind.as_str()),
                None => return Ok(Json(status)),
            };
            waiter.wait(&reason).await?;
        }
    }

    async fn handle_get_metrics(self: Arc<Self>, api: ApiState, read: Read) -> Result<Response> {
        check_cluster_read(&read.caller)?;
        let node_metrics = self.metrics().await?;
        Ok(metrics_response(&api, node_metrics))
    }

    async fn handle_stream_events(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::StreamEvents>,
        headers: HeaderMap,
    ) -> Result<Response> {
        let request = EventRequest::parse(&api, read, &params, &headers)?;
        let events = self.events(request.since.clone(), request.recent, request.follow).await?;
        let requests = self.requests.clone();
        Ok(request.respond(api, events, move |node| requests.node_name(node)))
    }
}
