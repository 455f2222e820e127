//! Tests that the links in the documentation resolve and that every page is reachable.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use super::assert_no_problems;
use super::pages::{Page, PageFragment, read_pages, repo_root};

/// Resolves a link to a path relative to the repository root and an anchor, which may be empty. Returns `None` for
/// external links.
fn resolve_link(page: &str, link: &str) -> Option<(String, String)> {
    if link.contains("://") || link.starts_with("mailto:") {
        return None;
    }
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let file = if file.is_empty() { PathBuf::from(page) } else { Path::new(page).parent()?.join(file) };
    let mut path = PathBuf::new();
    for part in file.components() {
        match part {
            Component::ParentDir => {
                path.pop();
            }
            Component::CurDir => {}
            other => path.push(other),
        }
    }
    Some((path.to_string_lossy().into_owned(), anchor.to_owned()))
}

#[test]
fn every_link_resolves() {
    let root = repo_root();
    let pages = read_pages();
    let anchors: BTreeMap<&str, &BTreeSet<String>> =
        pages.iter().map(|page| (page.path.as_str(), &page.anchors)).collect();
    let mut found = Vec::new();
    for page in &pages {
        for link in &page.links {
            let Some((path, anchor)) = resolve_link(&page.path, &link.text) else { continue };
            // Only check anchors in Markdown pages. In other files they are line numbers, which GitHub provides.
            let known = anchors.get(path.as_str()).is_none_or(|anchors| anchor.is_empty() || anchors.contains(&anchor));
            if !root.join(&path).exists() {
                found.push(page.problem_at(link.line, format!("{}: there is no {path}", link.text)));
            } else if !known {
                found.push(page.problem_at(link.line, format!("{}: {path} has no such heading", link.text)));
            }
        }
    }
    assert_no_problems(&found);
}

#[test]
fn every_page_is_reachable_from_the_readme() {
    let pages = read_pages();
    let page = |path: &str| pages.iter().find(|page| page.path == path);
    let targets = |from: &Page, links: &[PageFragment]| -> Vec<String> {
        links.iter().filter_map(|link| Some(resolve_link(&from.path, &link.text)?.0)).collect()
    };
    let readme = page("README.md").expect("there is a README");
    let mut next = targets(readme, &readme.links_in_tables);
    let mut reached = BTreeSet::new();
    while let Some(path) = next.pop() {
        if let Some(page) = page(&path)
            && reached.insert(path)
        {
            next.extend(targets(page, &page.links));
        }
    }
    let unreachable = pages.iter().filter(|page| page.path.starts_with("docs/") && !reached.contains(&page.path));
    assert_no_problems(
        &unreachable
            .map(|page| format!("{}: no link leads here from the table of pages in README.md", page.path))
            .collect::<Vec<_>>(),
    );
}

#[test]
fn links_are_resolved() {
    let resolve = |link| resolve_link("docs/a.md", link).map(|(path, anchor)| format!("{path} {anchor}"));
    assert_eq!(resolve("b.md#c").as_deref(), Some("docs/b.md c"));
    assert_eq!(resolve("../README.md").as_deref(), Some("README.md "));
    assert_eq!(resolve("#here").as_deref(), Some("docs/a.md here"));
    assert_eq!(resolve("https://example.com/x.md"), None);
}
