//! Decides whether a pool keeps its newest template, or needs a new one.
//!
//! A template is stored under a hash of the settings that describe its files, so changing those needs no rule here.

use remuda_wire::v1::RootSettings;

use super::fetch::Origin;
use super::store::Template;
use crate::sandbox::root::Image;

/// What the source of a pool's template is like now.
pub(super) enum SourceState {
    /// `root.image` refers to this image.
    Image(Image),
    /// A `root.fetch` is running, or did not finish.
    Incomplete,
    /// `root.from` does not exist, or is not allowed.
    Missing,
    /// `root.from` exists. If the pool fetches it, `origin` is the last fetch by any pool.
    Files { fingerprint: String, origin: Option<Origin> },
}

/// Returns `true` if `pool` keeps its newest template, and `false` if it builds a new one.
pub(super) fn is_current(pool: &str, settings: &RootSettings, source: &SourceState, template: &Template) -> bool {
    let is_from_other_pool = |origin: &Origin| origin.pool != pool && origin.command != settings.fetch;
    match source {
        SourceState::Image(image) => template.image.as_ref() == Some(image),
        SourceState::Incomplete => false,
        // The template is all that is left, unless the source can be fetched again.
        SourceState::Missing => settings.fetch.is_empty(),
        // Another pool's fetch does not count as a change, or the two pools would take turns fetching forever.
        SourceState::Files { fingerprint, origin: Some(origin), .. }
            if is_from_other_pool(origin) && origin.fingerprint == *fingerprint =>
        {
            true
        }
        SourceState::Files { fingerprint, .. } => template.fingerprint == *fingerprint && !template.is_altered(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::SourceState::{Incomplete, Missing};
    use super::*;

    fn image(digest: &str) -> Image {
        Image { name: "ci".to_owned(), digest: digest.to_owned(), env: [].into(), layers: Vec::new(), owner: 0 }
    }

    fn files(fingerprint: &str) -> SourceState {
        SourceState::Files { fingerprint: fingerprint.to_owned(), origin: None }
    }

    /// Returns a changed archive that `pool` has last fetched with `command`, when its fingerprint was `fetched`.
    fn fetched_by(pool: &str, command: &str, fetched: &str) -> SourceState {
        let origin =
            Origin { pool: pool.to_owned(), command: vec![command.to_owned()], fingerprint: fetched.to_owned() };
        SourceState::Files { fingerprint: "new".to_owned(), origin: Some(origin) }
    }

    #[test]
    fn template_is_kept_or_rebuilt_as_its_source_requires() {
        // Each row has the pool's `root.fetch`, the source, a peculiarity of the template, and whether it is kept.
        for (row, (fetch, source, peculiarity, is_kept)) in [
            ("", SourceState::Image(image("old")), "", true),
            ("", SourceState::Image(image("new")), "", false),
            ("", Incomplete, "", false),
            ("curl", Incomplete, "", false),
            ("", Missing, "", true),
            ("curl", Missing, "", false),
            ("", files("old"), "", true),
            ("", files("new"), "", false),
            ("", files("old"), "altered", false),
            ("curl", fetched_by("other", "wget", "new"), "", true),
            ("curl", fetched_by("other", "wget", "before an edit"), "", false),
            ("curl", fetched_by("other", "curl", "new"), "", false),
            ("curl", fetched_by("ci", "wget", "new"), "", false),
        ]
        .into_iter()
        .enumerate()
        {
            let fetch = fetch.split_terminator(' ').map(str::to_owned).collect();
            let directory = tempfile::tempdir().unwrap();
            let template = Template {
                folder: directory.path().to_owned(),
                made: SystemTime::UNIX_EPOCH,
                fingerprint: "old".to_owned(),
                is_of_host: false,
                prepared: None,
                image: Some(image("old")),
            };
            if peculiarity == "altered" {
                template.mark_altered();
            }
            let settings = RootSettings { fetch, ..RootSettings::default() };
            assert_eq!(is_current("ci", &settings, &source, &template), is_kept, "row {row}");
        }
    }
}
