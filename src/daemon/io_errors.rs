//! Handles the usual errors of file operations.

use std::fmt::Display;
use std::io;

/// Returns `None` instead of an error if the file does not exist.
pub fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Treats an operation on a file that does not exist as a success.
pub fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    if_present(result).map(drop)
}

/// Prefixes an error's message with what it concerns, and keeps its kind.
pub fn with_context(subject: impl Display, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{subject}: {error}"))
}

/// Returns the error for a file whose contents are malformed.
pub fn invalid_data_error(cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, cause)
}
