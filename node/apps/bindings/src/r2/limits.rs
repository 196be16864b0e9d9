//! Limits of buckets. Those that apps can observe are R2's.

pub(super) const KEY_BYTES_MAX: usize = 1024;
/// HTTP and custom metadata together.
pub(super) const METADATA_BYTES_MAX: usize = 8192;
/// Keys per `delete`, and entries per page of `list`.
pub(super) const KEYS_MAX: usize = 1000;
/// One `put`, or one part.
pub(super) const UPLOAD_BYTES_MAX: u64 = 5 << 30;
pub(super) const OBJECT_BYTES_MAX: u64 = 5 << 40;
pub(super) const PART_BYTES_MIN: u64 = 5 << 20;
pub(super) const PARTS_MAX: u32 = 10_000;
/// The age at which an incomplete multipart upload is aborted.
pub(super) const UPLOAD_LIFETIME_MS: i64 = 7 * 24 * 60 * 60 * 1000;
/// The JSON of a call. The largest valid one deletes many long keys.
pub(super) const CALL_BYTES_MAX: usize = 8 << 20;
/// A page of `list` ends with the entry that reaches this size. workerd refuses more than 1 MiB.
pub(super) const PAGE_BYTES_MAX: usize = 768 << 10;
