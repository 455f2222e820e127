//! Prefixes log lines with their syslog priority when standard error is connected to systemd's journal. The journal
//! reads the prefix and strips it.

use std::sync::LazyLock;

use tracing::Level;

/// Whether standard error is connected to systemd's journal. It is not enough that `JOURNAL_STREAM` is set, because the
/// variable may be inherited from a parent that has redirected standard error.
static IS_JOURNAL: LazyLock<bool> = LazyLock::new(|| {
    let Ok(stream) = std::env::var("JOURNAL_STREAM") else { return false };
    rustix::fs::fstat(std::io::stderr()).is_ok_and(|file| stream == format!("{}:{}", file.st_dev, file.st_ino))
});

/// Returns the prefix with the syslog priority for `level`, or `None` if standard error is not the journal.
pub(super) fn priority_prefix(level: Level) -> Option<&'static [u8]> {
    let prefix = match level {
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        _ => "<7>",
    };
    IS_JOURNAL.then_some(prefix.as_bytes())
}

/// Returns the level of a message for the user, which starts with a label if it is an error or a warning.
pub(super) fn level_of_message(message: &str) -> Level {
    match message.split_once(':') {
        Some(("error", _)) => Level::ERROR,
        Some(("warning", _)) => Level::WARN,
        _ => Level::INFO,
    }
}
