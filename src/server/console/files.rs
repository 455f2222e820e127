//! Serves the console's static files, which are embedded in the executable.
//!
//! Browsers cache the files but revalidate them on every load, so nobody sees an outdated page after an upgrade.

use std::sync::LazyLock;

use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};

/// An embedded file with its content type.
struct EmbeddedFile {
    path: &'static str,
    kind: &'static str,
    bytes: &'static [u8],
}

macro_rules! files {
    ($($kind:literal: $($path:literal)+;)+) => {
        /// All embedded console files.
        static FILES: &[EmbeddedFile] = &[$($(
            EmbeddedFile { path: $path, kind: $kind, bytes: include_bytes!(concat!("web/", $path)) }
        ),+),+];
    };
}

files! {
    "text/html; charset=utf-8": "index.html";
    "text/css; charset=utf-8": "style.css" "pages.css";
    "image/svg+xml": "icon.svg";
    "text/javascript; charset=utf-8":
        "app.js" "actions.js" "api.js" "bounds.js" "charts.js" "dom.js" "finder.js" "fleet.js" "format.js" "grid.js"
        "jobs.js" "keys.js" "list.js" "live.js" "orders.js" "output.js" "selector.js" "session.js" "start.js"
        "states.js" "store.js" "timeline.js" "why.js"
        "pages/cluster.js" "pages/events.js" "pages/filters.js" "pages/job.js" "pages/jobs.js" "pages/overview.js"
        "pages/pool.js" "pages/queue.js" "pages/return.js" "pages/stats.js" "pages/worker.js";
}

/// A hash of all console files. A page reloads itself when the server reports a different hash from its own.
pub(super) static FILES_HASH: LazyLock<String> = LazyLock::new(|| {
    let mut hash = blake3::Hasher::new();
    for file in FILES {
        hash.update(file.bytes);
    }
    hash.finalize().to_hex()[..16].to_owned()
});

/// Serves `index.html`.
pub(super) async fn index(headers: HeaderMap) -> Response {
    serve_file("index.html", &headers)
}

/// Serves the embedded file at `path`.
pub(super) async fn file(Path(path): Path<String>, headers: HeaderMap) -> Response {
    serve_file(&path, &headers)
}

fn serve_file(path: &str, headers: &HeaderMap) -> Response {
    let Some(file) = FILES.iter().find(|file| file.path == path) else {
        return (StatusCode::NOT_FOUND, "the console has no such file\n").into_response();
    };
    let tag = format!("\"{}\"", *FILES_HASH);
    let known = headers.get(header::IF_NONE_MATCH).is_some_and(|known| known.as_bytes() == tag.as_bytes());
    let cache_headers = [(header::ETAG, tag), (header::CACHE_CONTROL, "no-cache".to_owned())];
    if known {
        return (StatusCode::NOT_MODIFIED, cache_headers).into_response();
    }
    (cache_headers, [(header::CONTENT_TYPE, file.kind)], file.bytes).into_response()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Returns the paths that a JavaScript module imports.
    fn imports(file: &EmbeddedFile) -> Vec<String> {
        let text = std::str::from_utf8(file.bytes).expect("JavaScript modules are valid UTF-8");
        let directory = file.path.rsplit_once('/').map_or("", |(directory, _)| directory);
        let named =
            text.split(" from \"").skip(1).map(|rest| rest.split('"').next().expect("the name has a closing quote"));
        named
            .map(|name| match (name.strip_prefix("../"), name.strip_prefix("./")) {
                (Some(above), _) => above.to_owned(),
                (_, Some(sibling)) if directory.is_empty() => sibling.to_owned(),
                (_, Some(sibling)) => format!("{directory}/{sibling}"),
                (None, None) => panic!("{} imports {name} from elsewhere", file.path),
            })
            .collect()
    }

    #[test]
    fn every_module_that_is_imported_is_served_and_no_other() {
        let modules = FILES.iter().filter(|file| file.path.ends_with(".js"));
        let served: BTreeSet<_> = modules.clone().map(|file| file.path.to_owned()).collect();
        let mut needed: BTreeSet<_> = modules.flat_map(imports).collect();
        needed.extend(["start.js", "app.js"].map(str::to_owned));
        assert_eq!(needed, served);
    }

    #[test]
    fn scripts_never_insert_raw_html() {
        for file in FILES.iter().filter(|file| file.path.ends_with(".js")) {
            let text = std::str::from_utf8(file.bytes).expect("JavaScript modules are valid UTF-8");
            for way in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval(", "DOMParser"] {
                assert!(!text.contains(way), "{} uses {way}", file.path);
            }
        }
    }

    #[test]
    fn matching_etag_returns_not_modified() {
        let first = serve_file("style.css", &HeaderMap::new());
        assert_eq!(first.status(), StatusCode::OK);
        assert_eq!(first.headers()["content-type"], "text/css; charset=utf-8");
        let known = [(header::IF_NONE_MATCH, first.headers()["etag"].clone())].into_iter().collect();
        assert_eq!(serve_file("style.css", &known).status(), StatusCode::NOT_MODIFIED);
        assert_eq!(serve_file("nothing.css", &known).status(), StatusCode::NOT_FOUND);
    }
}
