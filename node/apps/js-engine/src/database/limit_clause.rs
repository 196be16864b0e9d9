//! Rewrites `DELETE` and `UPDATE` with `LIMIT`. D1 accepts them, but the parser of the bundled SQLite does not. Pure.

use std::ops::Range;

/// The length of the word, literal, comment or character that starts a text.
fn token_length(text: &str) -> Option<usize> {
    let until = |from: usize, end: &str| text[from..].find(end).map_or(text.len(), |at| from + at + end.len());
    let is_word = |c: char| c.is_ascii_alphanumeric() || "_$:@.".contains(c) || !c.is_ascii();
    Some(match text.chars().next()? {
        '\'' | '"' | '`' => until(1, &text[..1]),
        '[' => until(1, "]"),
        _ if text.starts_with("--") => until(2, "\n"),
        _ if text.starts_with("/*") => until(2, "*/"),
        first if is_word(first) => text.find(|c| !is_word(c)).unwrap_or(text.len()),
        _ => 1,
    })
}

/// The tokens outside parentheses, without white space and comments.
fn outer_tokens(sql: &str) -> impl Iterator<Item = Range<usize>> {
    let (mut end, mut depth) = (0, 0_usize);
    let all = std::iter::from_fn(move || {
        let start = end;
        end += token_length(&sql[start..])?;
        Some(start..end)
    });
    all.filter(move |range| {
        let token = &sql[range.clone()];
        depth = (depth + usize::from(token == "(")).saturating_sub(usize::from(token == ")"));
        depth == 0 && !token.trim().is_empty() && !token.starts_with("--") && !token.starts_with("/*")
    })
}

/// Moves the limit into a subquery that selects the rows. `None` if the text is any other statement, or several.
pub(super) fn rewrite(sql: &str) -> Option<String> {
    let is = |token: &Range<usize>, word: &str| sql[token.clone()].eq_ignore_ascii_case(word);
    outer_tokens(sql).next().filter(|first| ["DELETE", "UPDATE", "WITH"].iter().any(|word| is(first, word)))?;
    let mut tokens: Vec<Range<usize>> = outer_tokens(sql).collect();
    tokens.pop_if(|last| is(last, ";"));
    let find = |word: &str| tokens.iter().position(|token| is(token, word));
    let text = |range: Range<usize>| Some(&sql[tokens.get(range.start)?.start..tokens[range].last()?.end]);
    if [";", "INSERT", "SELECT"].iter().any(|word| find(word).is_some()) {
        return None;
    }
    let limit = find("LIMIT")?;
    let order = find("ORDER").unwrap_or(limit);
    let returning = find("RETURNING").unwrap_or(order);
    let filter = find("WHERE").unwrap_or(returning);
    let table = match (find("DELETE"), find("UPDATE")) {
        (Some(delete), _) => delete + 2..filter,
        (None, Some(update)) if find("FROM").is_none_or(|from| from > filter) => {
            update + if is(tokens.get(update + 1)?, "OR") { 3 } else { 1 }..find("SET")?
        }
        _ => return None,
    };
    if !([table.start, table.end, filter, returning, order, limit].is_sorted()) {
        return None;
    }
    let (condition, results) = (text(filter..returning).unwrap_or(""), text(returning..order).unwrap_or(""));
    let (start, table, limit) = (text(0..filter)?, text(table)?, text(order..tokens.len())?);
    // The two clauses change places, which would exchange their parameters.
    if results.contains('?') && limit.contains('?') {
        return None;
    }
    Some(format!("{start} WHERE _rowid_ IN (SELECT _rowid_ FROM {table} {condition} {limit}) {results}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_selects_the_rows_to_change() {
        for (sql, expected) in [
            ("DELETE FROM t WHERE a > 1 RETURNING * LIMIT 1", "1x 3x"),
            ("delete from \"t\" as u where u.b != ' limit ' -- why\n order by a desc limit 2; ", "1x"),
            ("UPDATE OR IGNORE t SET b = (SELECT 'y' LIMIT 1) ORDER BY a LIMIT 1 OFFSET (1)", "1x 2y 3x"),
            ("WITH w AS (SELECT 3) UPDATE t SET b = 'ü' WHERE a IN w LIMIT 5", "1x 2x 3ü"),
        ] {
            let connection = rusqlite::Connection::open_in_memory().unwrap();
            connection
                .execute_batch("CREATE TABLE t (a, b); INSERT INTO t VALUES (1, 'x'), (2, 'x'), (3, 'x')")
                .unwrap();
            connection.prepare(&rewrite(sql).unwrap()).unwrap().query([]).unwrap().next().unwrap();
            let rows =
                connection.query_row("SELECT group_concat(a || b, ' ') FROM t", [], |row| row.get::<_, String>(0));
            assert_eq!(rows.unwrap(), expected, "{sql}");
        }
    }

    #[test]
    fn other_statements_are_left_unchanged() {
        for sql in [
            "SELECT 1 LIMIT 1",
            "DELETE FROM t WHERE a IN (SELECT 1 LIMIT 1) AND \"limit\" = t.limit",
            "DELETE FROM t; SELECT 1 LIMIT 1",
            "WITH w AS (SELECT 1) INSERT INTO t SELECT * FROM w LIMIT 1 ON CONFLICT DO UPDATE SET a = 1",
            "DELETE FROM t RETURNING ? LIMIT ?",
            "DELETE LIMIT",
            "UPDATE LIMIT SET WHERE '",
        ] {
            assert_eq!(rewrite(sql), None, "{sql}");
        }
    }
}
