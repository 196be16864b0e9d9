//! The status reason of a machine that waits for a restart: the cause, then the next attempt.

pub use fabric::restart_cause as cause;

/// Appends the next attempt to `cause`. `when` is a phrase such as "in 2s".
pub fn with_attempt(cause: &str, attempt: u32, when: &str) -> String {
    fabric::reason!(Restart, cause, attempt, when).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cause_is_found_in_both_wordings() {
        let released = "killed; attempt 2 after 1s";
        assert_eq!(cause(&with_attempt("killed", 2, "in 1s")), "killed");
        assert_eq!([cause(released), cause("killed")], ["killed"; 2]);
    }
}
