//! SQLite's optional maths functions, which D1 has.
//!
//! The bundled SQLite includes them only if a build sets an environment variable, which a package cannot do for its
//! dependencies. As in SQLite, the result is NULL if an argument is not a number or is outside the function's domain.

use std::f64::consts::PI;

use rusqlite::Connection;
use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::{Value, ValueRef};

type Unary = fn(f64) -> f64;
type Binary = fn(f64, f64) -> f64;

/// These return an integer argument unchanged.
const ROUNDING: [(&str, Unary); 4] =
    [("ceil", f64::ceil), ("ceiling", f64::ceil), ("floor", f64::floor), ("trunc", f64::trunc)];

const UNARY: [(&str, Unary); 20] = [
    ("acos", f64::acos),
    // The standard library's inverse hyperbolic functions lose precision near the ends of their domains.
    ("acosh", libm::acosh),
    ("asin", f64::asin),
    ("asinh", libm::asinh),
    ("atan", f64::atan),
    ("atanh", libm::atanh),
    ("cos", f64::cos),
    ("cosh", f64::cosh),
    ("degrees", f64::to_degrees),
    ("exp", f64::exp),
    ("ln", |x| positive(x).ln()),
    ("log", |x| positive(x).log10()),
    ("log10", |x| positive(x).log10()),
    ("log2", |x| positive(x).log2()),
    ("radians", f64::to_radians),
    ("sin", f64::sin),
    ("sinh", f64::sinh),
    ("sqrt", f64::sqrt),
    ("tan", f64::tan),
    ("tanh", f64::tanh),
];

const BINARY: [(&str, Binary); 5] = [
    ("atan2", f64::atan2),
    ("log", |base, x| if base == 1.0 { f64::NAN } else { positive(x).ln() / positive(base).ln() }),
    ("mod", |x, y| x % y),
    ("pow", f64::powf),
    ("power", f64::powf),
];

/// SQLite turns NaN into NULL.
fn positive(x: f64) -> f64 {
    if x > 0.0 { x } else { f64::NAN }
}

/// An argument with numeric affinity applied: text counts if all of it is a decimal number.
fn number(context: &Context<'_>, index: usize) -> Value {
    match context.get_raw(index) {
        ValueRef::Integer(integer) => Value::Integer(integer),
        ValueRef::Real(real) => Value::Real(real),
        ValueRef::Text(text) => parse_number(text).unwrap_or(Value::Null),
        ValueRef::Null | ValueRef::Blob(_) => Value::Null,
    }
}

fn parse_number(text: &[u8]) -> Option<Value> {
    let text = str::from_utf8(text).ok()?.trim_matches([' ', '\t', '\n', '\x0b', '\x0c', '\r']);
    // Rust would also accept "inf" and "nan".
    let text = Some(text).filter(|text| text.bytes().all(|byte| b"0123456789+-.eE".contains(&byte)))?;
    text.parse().map(Value::Integer).or_else(|_| text.parse().map(Value::Real)).ok()
}

fn real(context: &Context<'_>, index: usize) -> Option<f64> {
    match number(context, index) {
        Value::Integer(integer) => Some(integer as f64),
        Value::Real(real) => Some(real),
        _ => None,
    }
}

pub(super) fn register(connection: &Connection) -> rusqlite::Result<()> {
    // These flags allow the functions in indexes, generated columns and triggers.
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC | FunctionFlags::SQLITE_INNOCUOUS;
    for (name, round) in ROUNDING {
        connection.create_scalar_function(name, 1, flags, move |context| match number(context, 0) {
            Value::Real(real) => Ok(Value::Real(round(real))),
            other => Ok(other),
        })?;
    }
    for (name, function) in UNARY {
        connection.create_scalar_function(name, 1, flags, move |context| Ok(real(context, 0).map(function)))?;
    }
    for (name, function) in BINARY {
        connection.create_scalar_function(name, 2, flags, move |context| {
            Ok(real(context, 0).zip(real(context, 1)).map(|(x, y)| function(x, y)))
        })?;
    }
    connection.create_scalar_function("pi", 0, flags, |_| Ok(PI))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connection() -> Connection {
        let connection = Connection::open_in_memory().unwrap();
        register(&connection).unwrap();
        connection
    }

    #[test]
    fn results_have_the_values_and_types_of_sqlite() {
        let cases = [
            ("floor(-1.5)", "-2.0"),
            ("floor(9007199254740993)", "9007199254740993"),
            ("ceil(' 7 ')", "7"),
            ("ceiling('1.2e0')", "2.0"),
            ("trunc(-1.9)", "-1.0"),
            ("sqrt(4)", "2.0"),
            ("log(100)", "2.0"),
            ("log2(8)", "3.0"),
            ("log(0.5, 4)", "-2.0"),
            ("mod(-7, 2)", "-1.0"),
            ("pow(2, '10')", "1024.0"),
            ("degrees(pi())", "180.0"),
            ("round(acosh(1e300))", "691.0"),
        ];
        let connection = connection();
        for (expression, expected) in cases {
            let result: String =
                connection.query_row(&format!("SELECT quote({expression})"), [], |row| row.get(0)).unwrap();
            assert_eq!(result, expected, "{expression}");
        }
    }

    #[test]
    fn invalid_arguments_yield_null() {
        let connection = connection();
        for expression in [
            "floor(NULL)",
            "floor('1x')",
            "floor('')",
            "exp('inf')",
            "sqrt(x'34')",
            "sqrt(-1)",
            "ln(0)",
            "log(1, 5)",
            "log(2, 0)",
            "mod(1, 0)",
            "acos(2)",
            "pow(NULL, 0)",
        ] {
            let result: Value = connection.query_row(&format!("SELECT {expression}"), [], |row| row.get(0)).unwrap();
            assert_eq!(result, Value::Null, "{expression}");
        }
    }

    #[test]
    fn functions_work_in_generated_columns_and_indexes() {
        let connection = connection();
        let schema =
            "CREATE TABLE t (x, y AS (sqrt(x)) STORED); CREATE INDEX i ON t (floor(x)); INSERT INTO t VALUES (9)";
        connection.execute_batch(schema).unwrap();
        assert_eq!(connection.query_row("SELECT y FROM t", [], |row| row.get::<_, f64>(0)).unwrap(), 3.0);
    }
}
