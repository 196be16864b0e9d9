//! The storage that images use together.

use std::collections::BTreeSet;

use super::machine::ImageRecord;

/// Keeps sums far from overflowing.
const COUNTED_BYTES_MAX: u64 = 1 << 48;

/// The total size of `images`, counting each shared layer once. An image without recorded layers counts in full.
pub fn total_image_bytes(images: &mut dyn Iterator<Item = &ImageRecord>) -> u64 {
    let (mut counted, mut total) = (BTreeSet::new(), 0_u64);
    for image in images {
        let size = image.size_bytes.min(COUNTED_BYTES_MAX);
        if image.source.layers.is_empty() {
            total = total.saturating_add(size);
            continue;
        }
        // Layers may add up to more than the image, which omits the files that later layers replace. Any bytes that
        // they do not account for belong to the image itself.
        let rest = image.source.layers.iter().fold(size, |rest, (_, bytes)| rest.saturating_sub(*bytes));
        for (id, bytes) in image.source.layers.iter().copied().chain([(image.digest, rest)]) {
            if counted.insert((id, bytes)) {
                total = total.saturating_add(bytes.min(COUNTED_BYTES_MAX));
            }
        }
    }
    total
}
