//! The value of a version metadata binding. Pure.

use data_encoding::HEXLOWER;
use jiff::Timestamp;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

/// The id has the form of a random UUID, and is the same on all instances of the version.
pub fn metadata(created_ms: u64) -> Value {
    let hash = digest(&SHA256, &created_ms.to_be_bytes());
    let hex = HEXLOWER.encode(hash.as_ref());
    let id = format!("{}-{}-4{}-8{}-{}", &hex[..8], &hex[8..12], &hex[12..15], &hex[15..18], &hex[18..30]);
    let time = i64::try_from(created_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    let time = time.unwrap_or(Timestamp::UNIX_EPOCH);
    json!({ "id": id, "tag": "", "timestamp": format!("{time:.3}") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_and_timestamp_follow_the_time_of_creation() {
        assert_eq!(metadata(1000)["timestamp"], "1970-01-01T00:00:01.000Z");
        assert_eq!(metadata(1000)["id"].as_str().unwrap().len(), 36);
        assert_ne!(metadata(1000)["id"], metadata(1001)["id"]);
        assert_eq!(metadata(u64::MAX)["timestamp"], "1970-01-01T00:00:00.000Z");
    }
}
