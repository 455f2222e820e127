//! Removes secrets from messages: access tokens, and the invites and bundles with which hosts and replicas join a
//! cluster.
//!
//! Users sometimes pass a secret where a file or a name is expected, and errors quote their input. The secrets are
//! recognized by their form, so that no caller has to know which of its arguments might be one.

use std::borrow::Cow;

/// The prefix of every kind of secret.
const PREFIX: &str = "remuda_";
/// The shortest run of characters that counts as a secret, or as a part of one that was cut off.
const MIN_SECRET_LENGTH: usize = 16;
/// The maximum number of characters between an access token's `remuda_` prefix and its secret. That part holds the
/// account name, and agents' accounts have the longest names.
const MAX_NAME_LENGTH: usize = 80;

/// Replaces the secret part of each token, invite and bundle in `text` with `[redacted]`.
pub fn redact_secrets(text: &str) -> Cow<'_, str> {
    if !text.contains(PREFIX) {
        return Cow::Borrowed(text);
    }

    let mut parts = text.split(PREFIX);
    let mut redacted = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        redacted.push_str(PREFIX);
        match split_at_payload(part).or_else(|| split_at_token_secret(part)) {
            Some((before, after)) => redacted.extend([before, "[redacted]", after]),
            None => redacted.push_str(part),
        }
    }
    Cow::Owned(redacted)
}

/// Finds the secret payload of an invite or bundle (the credentials for joining a cluster), and returns the text before
/// and after it. `text` starts just after the [`PREFIX`]. Returns `None` if it is neither.
fn split_at_payload(text: &str) -> Option<(&str, &str)> {
    let kind = ["invite_v", "bundle_v"].into_iter().find(|kind| text.starts_with(kind))?;
    split_at_run(text, kind.len(), |c| c.is_ascii_alphanumeric() || "+/.".contains(c))
}

/// Finds the secret of an access token, and returns the text before and after it. `text` starts just after the
/// [`PREFIX`]. Returns `None` if there is no secret.
fn split_at_token_secret(text: &str) -> Option<(&str, &str)> {
    let name = text.char_indices().take(MAX_NAME_LENGTH).take_while(|(_, c)| !c.is_whitespace());
    let separators = name.filter(|(_, c)| *c == '_');
    separators.filter_map(|(at, _)| split_at_run(text, at + 1, |c| c.is_ascii_hexdigit())).last()
}

/// Finds the consecutive characters from the byte offset `start` that satisfy `matches`, and returns the text before
/// and after them. Returns `None` if there are too few of them to be a secret.
fn split_at_run(text: &str, start: usize, matches: fn(char) -> bool) -> Option<(&str, &str)> {
    let (before, rest) = text.split_at(start);
    let after = rest.trim_start_matches(matches);
    (rest.len() - after.len() >= MIN_SECRET_LENGTH).then_some((before, after))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redacts_whole_and_truncated_secrets() {
        let digits = "0123456789abcdef".repeat(4);
        for (before, secret) in [
            ("remuda_ci_", digits.as_str()),
            ("remuda_agents/my_host_", &digits[..20]),
            ("remuda_invite_v", "1.eyJlbmRwb2ludHMi+/Ols.0123456789abcdef"),
            ("remuda_bundle_v", "2.eyJlbmRwb2ludHMi"),
        ] {
            let message = format!("é \"{before}{secret}\", /tmp/{before}{secret}");
            assert_eq!(redact_secrets(&message), message.replace(secret, "[redacted]"));
        }
    }

    #[test]
    fn keeps_other_text() {
        let text = "remuda_returns_total, remuda_0.4.0_amd64.deb, remuda_é_, remuda_invite_v and remuda_";
        assert_eq!(redact_secrets(text), text);
    }
}
