//! The error that is returned when `remuda runners` cannot start, for example because a setting is invalid.

/// A problem that prevents runners from being started. It displays as a message for the user.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A setting is invalid, or the CI server rejected it.
    #[error("{0}")]
    Usage(String),
    /// Any other failure.
    #[error("{0}")]
    Other(String),
}

impl Error {
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::Usage(message.into())
    }

    pub(crate) fn other(message: impl Into<String>) -> Self {
        Self::Other(message.into())
    }
}
