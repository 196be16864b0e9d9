//! Errors from converting TypeScript to JavaScript.

#[derive(Debug, thiserror::Error)]
pub enum SyntaxError {
    #[error("{module}:{line}:{column}: {message}")]
    At { module: String, line: usize, column: usize, message: String },
    #[error("{module}: {message}")]
    NoLocation { module: String, message: String },
    #[error("{module}: the demo build has no TypeScript support; for a complete binary, run: make build")]
    TypeScriptDisabled { module: String },
}
