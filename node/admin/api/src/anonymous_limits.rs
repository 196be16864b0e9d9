//! Rate limits for requests that need no token, by client address.

use std::net::IpAddr;

use fabric::{Code, RateLimiter};

use crate::auth_failures::client_key;
use crate::failure::Failure;
use crate::limits::{
    API_BURST_WINDOW, API_LOGINS_PER_SECOND, API_UNAUTHENTICATED_DELAY_MAX, API_UNAUTHENTICATED_READS_PER_SECOND,
};

/// Each group is limited separately, so that a flood of logins through a proxy cannot make that proxy's health checks
/// fail.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum EndpointGroup {
    Probe,
    Login,
    Console,
}

/// Limits unauthenticated requests per client address and endpoint group.
pub(crate) struct AnonymousRateLimiter(RateLimiter<(Option<IpAddr>, EndpointGroup)>);

impl Default for AnonymousRateLimiter {
    fn default() -> Self {
        AnonymousRateLimiter(RateLimiter::new(API_BURST_WINDOW, API_UNAUTHENTICATED_DELAY_MAX))
    }
}

impl AnonymousRateLimiter {
    /// Delays a request that exceeds the rate, or refuses it if too many are waiting. Unix socket clients have no address.
    pub(crate) async fn admit(&self, client: Option<IpAddr>, path: &str) -> Result<(), Failure> {
        let (group, per_second) = match path {
            "/healthz" | "/readyz" => (EndpointGroup::Probe, API_UNAUTHENTICATED_READS_PER_SECOND),
            _ if path.starts_with("/v1/") => (EndpointGroup::Login, API_LOGINS_PER_SECOND),
            _ => (EndpointGroup::Console, API_UNAUTHENTICATED_READS_PER_SECOND),
        };
        if self.0.wait(&(client.map(client_key), group), per_second).await {
            return Ok(());
        }
        let message =
            format!("too many requests without a token from this address; the limit is {per_second} per second");
        Err(Failure::new(Code::Busy, message).hint("retry in a few seconds"))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_login_flood_is_refused_without_affecting_probes_or_other_clients() {
        let rate = AnonymousRateLimiter::default();
        let admit =
            |client: &str, path| rate.admit(client.parse().ok(), path).now_or_never().map(|result| result.is_ok());
        let flood: Vec<_> = (1..200).map(|host| admit(&format!("2001:db8::{host}"), "/v1/login/finish")).collect();
        assert_eq!([flood[99], flood[110], flood[130]], [Some(true), None, Some(false)]);
        assert_eq!(admit("2001:db8::1", "/healthz"), Some(true));
        assert_eq!(admit("192.0.2.1", "/v1/login/finish"), Some(true));
        tokio::time::advance(API_BURST_WINDOW).await;
        assert_eq!(admit("2001:db8::1", "/v1/login/finish"), Some(true));
    }
}
