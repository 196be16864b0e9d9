//! Detects blocks that can be stored as holes.

/// Whether all bytes are zero. Slice comparison uses `memcmp`, which is fast in unoptimized builds too.
pub fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|chunk| chunk == &ZEROS[..chunk.len()])
}
