//! The reasons why an AMQP channel or connection ends.

use super::frame::InvalidFrame;
use crate::transport::dial::DialError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error(transparent)]
    Frame(#[from] InvalidFrame),
    #[error("the broker did not respond in time")]
    TimedOut,
    #[error("lost the connection to the broker: {0}")]
    Lost(std::io::Error),
    #[error("failed to log in: {0}")]
    Login(Box<Error>),
    #[error("the broker returned {code} {text}")]
    Closed { code: u64, text: String, is_channel_only: bool },
    #[error("the broker is blocking publishers: {reason}")]
    Blocked { reason: String },
    #[error("no queue is bound to exchange {exchange} for routing key {key}")]
    Unroutable { exchange: String, key: String },
    #[error("only operators can use AMQP sinks")]
    OperatorsOnly,
    #[error("the broker closed the connection")]
    Disconnected,
    #[error("the broker sent an incomplete message")]
    Interrupted,
    #[error("the broker rejected a message; a queue may be full")]
    Rejected,
    #[error("the command queue was deleted")]
    QueueDeleted,
}
