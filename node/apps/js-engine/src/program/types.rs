//! Strips TypeScript types. They are replaced with spaces to preserve lines and columns.

use std::cell::RefCell;
use std::rc::Rc;

use swc_common::SourceMap;
use swc_common::errors::{DiagnosticBuilder, Emitter, Handler};
use swc_common::sync::Lrc;
use swc_ts_fast_strip::{Options, operate};

use super::syntax_error::SyntaxError;

/// Records the first error and its location.
struct FirstError {
    name: String,
    sources: Lrc<SourceMap>,
    error: Rc<RefCell<Option<SyntaxError>>>,
}

impl Emitter for FirstError {
    fn emit(&mut self, diagnostic: &mut DiagnosticBuilder<'_>) {
        let span = diagnostic.span.primary_span().filter(|span| !span.is_dummy());
        let location = span.map(|span| self.sources.lookup_char_pos(span.lo));
        let (module, message) = (self.name.clone(), diagnostic.message());
        self.error.borrow_mut().get_or_insert(match location {
            Some(at) => SyntaxError::At { module, line: at.line, column: at.col.0 + 1, message },
            None => SyntaxError::NoLocation { module, message },
        });
    }
}

/// Strips the types from a source.
///
/// # Errors
/// A syntax error, or a TypeScript feature beyond type annotations, with file, line and column.
pub(crate) fn strip_types(name: &str, source: &str) -> Result<String, SyntaxError> {
    let sources: Lrc<SourceMap> = Lrc::default();
    let reported = Rc::new(RefCell::new(None));
    let first = FirstError { name: name.to_owned(), sources: sources.clone(), error: reported.clone() };
    let handler = Handler::with_emitter(false, false, Box::new(first));
    let options = Options { module: Some(true), filename: Some(name.to_owned()), ..Options::default() };
    match operate(&sources, &handler, source.to_owned(), options) {
        Ok(output) => Ok(output.code),
        Err(error) => Err(reported
            .take()
            .unwrap_or_else(|| SyntaxError::NoLocation { module: name.to_owned(), message: error.message })),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_become_spaces() {
        let source = "const a: number = 1;\nexport default { b: (c: string): string => c };\n";
        let blank = source.replace(": number", &" ".repeat(8)).replace(": string", &" ".repeat(8));
        assert_eq!(strip_types("main.ts", source).unwrap(), blank);
    }

    #[test]
    fn error_is_reported_with_its_location() {
        let error = strip_types("lib/a.ts", "const a = 1;\n  const b: = 2;\n").unwrap_err().to_string();
        assert!(error.starts_with("lib/a.ts:2:"), "{error}");
        let error = strip_types("main.ts", "\nenum Colour { Red }\n").unwrap_err().to_string();
        assert!(error.starts_with("main.ts:2:1: ") && error.contains("enum"), "{error}");
    }
}
