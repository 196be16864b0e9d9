//! Parses sink URLs and infers their message formats.

use lettre::message::Mailbox;
use percent_encoding::percent_decode_str;
use url::Url;

const URL_BYTES_MAX: usize = 2_048;
const RECIPIENTS_MAX: usize = 10;
const AMQP_NAME_BYTES_MAX: usize = 255;

/// The rule that a sink URL violates. The message never quotes the URL, which may hold secrets.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error("expected at most {URL_BYTES_MAX} bytes")]
    TooLong,
    #[error(
        "expected a URL that starts with https://, http://, smtp://, smtps://, syslog://, syslog+tls://, \
         syslog+udp://, amqp:// or amqps://"
    )]
    Scheme,
    #[error("this URL scheme supports only these formats: {}", .choices.join(", "))]
    Format { choices: Vec<&'static str> },
    #[error("virtual host, exchange and queue names must have 1 to {AMQP_NAME_BYTES_MAX} bytes")]
    AmqpName,
    #[error("mail needs a sender and 1 to {RECIPIENTS_MAX} recipients: ?from=ADDRESS&to=ADDRESS")]
    Mailboxes,
    #[error("tls= applies only to smtp://")]
    TlsWithoutSmtp,
    #[error("expected tls=off or tls=required")]
    TlsMode,
    #[error("tls=off cannot be combined with a login or a fingerprint")]
    TlsRequired,
    #[error("`fingerprint=` can only be set on a URL that uses TLS")]
    FingerprintWithoutTls,
    #[error("expected one SHA-256 fingerprint of 64 hexadecimal digits")]
    Fingerprint,
}

/// A sink's message format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// One CloudEvent in each request, signed as a Standard Webhook.
    CloudEvents,
    /// A Slack or Mattermost incoming webhook.
    Slack,
    /// A Discord webhook.
    Discord,
    /// An ntfy topic.
    Ntfy,
    /// OpenTelemetry log records in JSON.
    Otlp,
    /// Mail by SMTP.
    Mail,
    /// RFC 5424.
    Syslog,
    /// CloudEvents published to an AMQP 0-9-1 exchange.
    Amqp,
}

impl Format {
    const HTTP: [Format; 5] = [Format::CloudEvents, Format::Slack, Format::Discord, Format::Ntfy, Format::Otlp];

    pub fn as_str(self) -> &'static str {
        match self {
            Format::CloudEvents => "cloudevents",
            Format::Slack => "slack",
            Format::Discord => "discord",
            Format::Ntfy => "ntfy",
            Format::Otlp => "otlp",
            Format::Mail => "mail",
            Format::Syslog => "syslog",
            Format::Amqp => "amqp",
        }
    }
}

/// When an `smtp://` sink uses STARTTLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartTls {
    Off,
    IfOffered,
    Required,
}

/// The address of a sink. It may hold secrets, and so has no `Debug`.
#[derive(Clone)]
pub struct Address {
    pub url: Url,
    pub format: Format,
    pub port: u16,
}

fn decode_percent(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

impl Address {
    /// Parses a sink URL. Without `format`, it is inferred from the scheme and well-known hosts and paths.
    pub fn parse(text: &str, format: Option<&str>) -> Result<Self, AddressError> {
        if text.len() > URL_BYTES_MAX {
            return Err(AddressError::TooLong);
        }
        let url = Url::parse(text.trim())
            .ok()
            .filter(|url| url.host_str().is_some_and(|host| !host.is_empty()))
            .ok_or(AddressError::Scheme)?;
        let (implied, port) = match (url.scheme(), url.host_str().unwrap_or_default()) {
            ("https", "hooks.slack.com") => (Format::Slack, 443),
            ("https", "discord.com" | "discordapp.com") => (Format::Discord, 443),
            ("https", "ntfy.sh") => (Format::Ntfy, 443),
            (scheme @ ("http" | "https"), _) => {
                let format = if url.path().ends_with("/v1/logs") { Format::Otlp } else { Format::CloudEvents };
                (format, if scheme == "http" { 80 } else { 443 })
            }
            ("smtp", _) => (Format::Mail, if url.username().is_empty() { 25 } else { 587 }),
            ("smtps", _) => (Format::Mail, 465),
            ("syslog" | "syslog+udp", _) => (Format::Syslog, 514),
            ("syslog+tls", _) => (Format::Syslog, 6514),
            ("amqp", _) => (Format::Amqp, 5672),
            ("amqps", _) => (Format::Amqp, 5671),
            _ => return Err(AddressError::Scheme),
        };
        let possible = if Format::HTTP.contains(&implied) { &Format::HTTP[..] } else { &[implied][..] };
        let format =
            format.map_or(Some(implied), |word| possible.iter().copied().find(|format| format.as_str() == word));
        let choices = || possible.iter().map(|format| format.as_str()).collect();
        let format = format.ok_or_else(|| AddressError::Format { choices: choices() })?;
        let address = Address { port: url.port().unwrap_or(port), url, format };
        match format {
            Format::Mail => drop(address.mailboxes()?),
            Format::Amqp
                if address.amqp_names().iter().any(|name| !(1..=AMQP_NAME_BYTES_MAX).contains(&name.len())) =>
            {
                return Err(AddressError::AmqpName);
            }
            _ => {}
        }
        Ok(address)
    }

    /// The host. IPv6 addresses have no brackets.
    pub fn host(&self) -> &str {
        self.url.host_str().unwrap_or_default().trim_matches(['[', ']'])
    }

    /// The URL without potential secrets: passwords and webhook paths.
    pub fn redacted(&self) -> String {
        let port = self.url.port().map(|port| format!(":{port}")).unwrap_or_default();
        let rest = match self.format {
            Format::Mail => format!("?to={}", self.query_values("to").join(",")),
            Format::Amqp => self.url.path().to_owned(),
            _ if self.url.path().len() > 1 || self.url.query().is_some() => "/...".to_owned(),
            _ => String::new(),
        };
        format!("{}://{}{port}{rest}", self.url.scheme(), self.url.host_str().unwrap_or_default())
    }

    /// User and password.
    pub fn login(&self) -> Option<(String, String)> {
        let user = Some(self.url.username()).filter(|user| !user.is_empty())?;
        Some((decode_percent(user), decode_percent(self.url.password().unwrap_or_default())))
    }

    /// The values of a query parameter. `+` is kept literally, as in `anna+alarms@example.org`.
    fn query_values(&self, key: &str) -> Vec<String> {
        let pairs = self.url.query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
        pairs.filter(|(name, _)| *name == key).flat_map(|(_, values)| values.split(',')).map(decode_percent).collect()
    }

    /// Whether a mail, syslog or AMQP connection starts with a TLS handshake.
    pub fn has_implicit_tls(&self) -> bool {
        matches!(self.url.scheme(), "smtps" | "syslog+tls" | "amqps")
    }

    /// The pinned certificate fingerprint, in lower case and without colons.
    pub fn fingerprint(&self) -> Option<String> {
        self.query_values("fingerprint").pop().map(|text| text.replace(':', "").to_ascii_lowercase())
    }

    pub fn starttls_mode(&self) -> StartTls {
        match self.query_values("tls").pop().as_deref() {
            _ if self.fingerprint().is_some() => StartTls::Required,
            Some("required") => StartTls::Required,
            Some("off") if self.login().is_none() => StartTls::Off,
            _ => StartTls::IfOffered,
        }
    }

    /// Validates `tls=` and `fingerprint=` of a new sink. [`Address::parse`] accepts any values, because stored
    /// addresses may predate these options.
    pub fn check_tls_options(&self) -> Result<(), AddressError> {
        // The query of an HTTP URL is passed to the server, so it holds no sink options.
        if Format::HTTP.contains(&self.format) {
            return Ok(());
        }
        let is_smtp = self.url.scheme() == "smtp";
        let is_sha256 = |text: &str| text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        match (self.query_values("tls").pop().as_deref(), self.fingerprint()) {
            (None, None) => Ok(()),
            (Some(_), _) if !is_smtp => Err(AddressError::TlsWithoutSmtp),
            (Some(mode), _) if !matches!(mode, "off" | "required") => Err(AddressError::TlsMode),
            (Some("off"), _) if self.starttls_mode() != StartTls::Off => Err(AddressError::TlsRequired),
            _ if !is_smtp && !self.has_implicit_tls() => Err(AddressError::FingerprintWithoutTls),
            (_, Some(pinned)) if !is_sha256(&pinned) || self.query_values("fingerprint").len() > 1 => {
                Err(AddressError::Fingerprint)
            }
            _ => Ok(()),
        }
    }

    /// The sender and the recipients of mail.
    pub fn mailboxes(&self) -> Result<(Mailbox, Vec<Mailbox>), AddressError> {
        let read = |key| self.query_values(key).iter().map(|text| text.parse().ok()).collect::<Option<Vec<Mailbox>>>();
        match (read("from").as_deref(), read("to")) {
            (Some([from]), Some(to)) if (1..=RECIPIENTS_MAX).contains(&to.len()) => Ok((from.clone(), to)),
            _ => Err(AddressError::Mailboxes),
        }
    }

    /// The virtual host, the exchange and the command queue.
    pub fn amqp_names(&self) -> [String; 3] {
        let host = Some(decode_percent(self.url.path().trim_start_matches('/'))).filter(|host| !host.is_empty());
        let param = |key, default: &str| self.query_values(key).pop().unwrap_or_else(|| default.to_owned());
        [host.unwrap_or_else(|| "/".to_owned()), param("exchange", "smartnode"), param("queue", "smartnode.commands")]
    }
}
