//! Why the ingress answered a request itself, or failed to complete a response.

use hyper::Response;

macro_rules! causes {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        /// A fixed code, because tenants read the log and error messages can name nodes. Also a response extension.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Cause {
            $($(#[$doc])* $variant,)*
        }

        impl Cause {
            pub const ALL: &[Cause] = &[$(Cause::$variant,)*];

            pub fn as_str(self) -> &'static str {
                match self {
                    $(Cause::$variant => $name,)*
                }
            }
        }
    };
}

causes! {
    /// The machine itself sent a 5xx status.
    MachineResponse = "machine-response",
    NoReadyMachine = "no-ready-machine",
    ConnectionRefused = "connection-refused",
    ConnectTimeout = "connect-timeout",
    ConnectFailed = "connect-failed",
    TlsFailed = "tls-failed",
    CertificateRejected = "certificate-rejected",
    ConnectionLost = "connection-lost",
    InvalidResponse = "invalid-response",
    ResponseTimeout = "response-timeout",
    /// The body ended early on either side.
    ResponseIncomplete = "response-incomplete",
    UploadTimeout = "upload-timeout",
    ClientClosed = "client-closed",
    TenantLimit = "tenant-limit",
    ClientLimit = "client-limit",
    RateLimit = "rate-limit",
    BodyTooLarge = "body-too-large",
    BufferFull = "buffer-full",
    AddressDenied = "address-denied",
    AuthDenied = "auth-denied",
    AuthUnavailable = "auth-unavailable",
    NoAuthRoute = "no-auth-route",
    RulesChanged = "rules-changed",
    HttpsUnavailable = "https-unavailable",
    NoRoute = "no-route",
}

impl Cause {
    /// Classifies a failure to connect to a machine.
    pub fn of_connect_error(error: &std::io::Error) -> Self {
        match error.kind() {
            std::io::ErrorKind::ConnectionRefused => Cause::ConnectionRefused,
            std::io::ErrorKind::TimedOut => Cause::ConnectTimeout,
            _ => Cause::ConnectFailed,
        }
    }

    /// Marks a response with this cause. The client does not receive it.
    pub fn tag<B>(self, mut response: Response<B>) -> Response<B> {
        response.extensions_mut().insert(self);
        response
    }
}
