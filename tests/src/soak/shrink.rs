//! Shortens a failing list by delta debugging.

/// Removes ever smaller chunks of `items` while the rest still fails. `fails` returns `None` when the time is up.
pub(super) fn shrink<T: Clone>(mut items: Vec<T>, mut fails: impl FnMut(&[T]) -> Option<bool>) -> Vec<T> {
    let mut chunk = items.len();
    loop {
        chunk = chunk.min(items.len()).div_ceil(2);
        // From the end, because later steps depend on earlier ones.
        let mut end = items.len();
        while end > 0 {
            let start = end.saturating_sub(chunk);
            let candidate = [&items[..start], &items[end..]].concat();
            match fails(&candidate) {
                Some(true) => items = candidate,
                Some(false) => {}
                None => return items,
            }
            end = start;
        }
        if chunk <= 1 {
            return items;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_needed_items_remain_unless_time_runs_out() {
        assert_eq!(shrink((0..50).collect(), |items| Some(items.contains(&7) && items.contains(&31))), [7, 31]);
        assert_eq!(shrink(vec![1, 2, 3], |_| None), [1, 2, 3]);
    }
}
