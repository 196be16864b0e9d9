//! Decides which statements an app may run, and where statements end. No IO.

use rusqlite::hooks::{AuthAction, Authorization, TransactionOperation};

/// Pragmas that apps may use. Others would change how the file is written, or what the next request sees.
const ALLOWED_PRAGMAS: [&str; 14] = [
    "data_version",
    "defer_foreign_keys",
    "foreign_key_check",
    "foreign_key_list",
    "index_info",
    "index_list",
    "index_xinfo",
    "optimize",
    "page_count",
    "page_size",
    "quick_check",
    "table_info",
    "table_list",
    "table_xinfo",
];
/// Pragmas that apps may also use, and that are turned off again after each request.
pub(super) const TEMPORARY_PRAGMAS: [&str; 5] = [
    "case_sensitive_like",
    "ignore_check_constraints",
    "legacy_alter_table",
    "recursive_triggers",
    "reverse_unordered_selects",
];

/// The source of the running statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Author {
    App,
    /// A migration or an operator's script, which already runs in a transaction.
    Script,
    Internal,
}

pub(super) fn is_listed(names: &[&str], name: &str) -> bool {
    names.iter().any(|listed| listed.eq_ignore_ascii_case(name))
}

pub(super) fn quote_name(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// SQLite's authorizer callback. Only internal statements may open transactions, because a transaction left open by an
/// app would block other requests.
pub(super) fn authorize(action: AuthAction<'_>, author: Author) -> Authorization {
    match action {
        _ if author == Author::Internal => Authorization::Allow,
        AuthAction::Transaction { operation: TransactionOperation::Rollback } => Authorization::Deny,
        // Dumps and generated migrations often contain BEGIN and COMMIT.
        AuthAction::Transaction { .. } if author == Author::Script => Authorization::Ignore,
        AuthAction::Transaction { .. }
        | AuthAction::Savepoint { .. }
        | AuthAction::Attach { .. }
        | AuthAction::Detach { .. }
        | AuthAction::Unknown { .. } => Authorization::Deny,
        // Schema migrations often toggle foreign keys. Cloudflare Workers ignore the change, too.
        AuthAction::Pragma { pragma_name, pragma_value } if pragma_name.eq_ignore_ascii_case("foreign_keys") => {
            if pragma_value.is_some() {
                Authorization::Ignore
            } else {
                Authorization::Allow
            }
        }
        AuthAction::Pragma { pragma_name, .. } => {
            let is_allowed = is_listed(&ALLOWED_PRAGMAS, pragma_name) || is_listed(&TEMPORARY_PRAGMAS, pragma_name);
            if is_allowed { Authorization::Allow } else { Authorization::Deny }
        }
        _ => Authorization::Allow,
    }
}

/// Whether `sql` may hold more than one statement. A semicolon in a string or comment counts too.
pub(super) fn may_be_several(sql: &str) -> bool {
    sql.trim_end_matches(|c: char| c == ';' || c.is_whitespace()).contains(';')
}

/// Whether a new statement starts at `offset`, at the beginning of a line. A continuation line with a typo such as
/// `WERE` does not, so that the preceding statement never runs without its condition.
pub(super) fn starts_statement(text: &str, offset: usize) -> bool {
    const KEYWORDS: [&str; 11] =
        ["ALTER", "ANALYZE", "CREATE", "DELETE", "DROP", "INSERT", "PRAGMA", "REPLACE", "SELECT", "UPDATE", "WITH"];
    let Some((before, after)) = text.split_at_checked(offset) else { return false };
    let at_line_start = before.trim_end_matches([' ', '\t', '\r']).ends_with('\n');
    at_line_start && after.split_whitespace().next().is_some_and(|word| is_listed(&KEYWORDS, word))
}

/// The line of the first token at or after `offset`, starting at 1.
pub(super) fn line_of_token(text: &str, offset: usize) -> usize {
    let mut rest = text.get(offset..).unwrap_or_default();
    loop {
        rest = rest.trim_start_matches(|c: char| c == ';' || c.is_whitespace());
        let comment = [("--", "\n"), ("/*", "*/")].into_iter().find(|(start, _)| rest.starts_with(start));
        match comment.and_then(|(_, end)| rest.split_once(end)) {
            Some((_, after)) => rest = after,
            None => return text[..text.len() - rest.len()].matches('\n').count() + 1,
        }
    }
}
