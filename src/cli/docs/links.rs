//! Tests that the links in the documentation resolve and that every page is reachable.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use super::assert_no_problems;
use super::pages::{Page, PageFragment, files_with_extension, parse_page, read_pages, repo_root};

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

/// The directories whose messages, alerts, manifests and comments may name a page of the manual.
const DIRECTORIES_WITH_MENTIONS: [&str; 4] = ["src", "proto", "cluster", "packaging"];
/// The extensions of the files that are searched there.
const EXTENSIONS_WITH_MENTIONS: [&str; 8] = ["rs", "js", "py", "go", "proto", "yml", "toml", "service"];

/// Returns each path in `text` that starts with `docs/` and names a Markdown page, with its anchor if it has one.
fn mentioned_pages(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|character: char| !character.is_ascii_alphanumeric() && !"/.#-_".contains(character));
    words.map(|word| word.trim_end_matches('.')).filter(|word| word.starts_with("docs/") && word.contains(".md"))
}

#[test]
fn every_page_that_a_message_or_alert_names_exists() {
    let root = repo_root();
    let pages = read_pages();
    let files = DIRECTORIES_WITH_MENTIONS.iter().flat_map(|directory| {
        let directory = root.join(directory);
        EXTENSIONS_WITH_MENTIONS.iter().flat_map(move |extension| files_with_extension(&directory, true, extension))
    });

    let mut found = Vec::new();
    let mut seen = 0;
    for file in files.filter(|file| !file.starts_with(root.join("src/cli/docs"))) {
        let text = std::fs::read_to_string(&file).expect("a source can be read");
        for mention in mentioned_pages(&text) {
            seen += 1;
            let (path, anchor) = mention.split_once('#').unwrap_or((mention, ""));
            if !pages.iter().any(|page| page.path == path && (anchor.is_empty() || page.anchors.contains(anchor))) {
                found.push(format!("{}: there is no {mention}", file.display()));
            }
        }
    }
    assert_no_problems(&found);
    assert!(seen > 10, "only {seen} mentions were found");
}

#[test]
fn every_limitation_is_linked_from_its_topic() {
    const LIMITATIONS: &str = "docs/limitations.md";
    let pages = read_pages();
    let topics = pages
        .iter()
        .filter(|page| ["docs/guides/", "docs/operations/"].iter().any(|topic| page.path.starts_with(topic)));
    let links = topics.flat_map(|page| page.links.iter().filter_map(|link| resolve_link(&page.path, &link.text)));
    let linked: BTreeSet<String> = links.filter(|(path, _)| path == LIMITATIONS).map(|(_, anchor)| anchor).collect();

    let page = pages.iter().find(|page| page.path == LIMITATIONS).expect("the page of limitations exists");
    let entries = page.text.lines().filter(|line| line.starts_with("### ")).collect::<Vec<_>>().join("\n");
    let entries = parse_page(LIMITATIONS.into(), entries).anchors;
    let unlinked = entries.difference(&linked).map(|anchor| format!("no guide links to {LIMITATIONS}#{anchor}"));
    assert_no_problems(&unlinked.collect::<Vec<_>>());
    assert!(!entries.is_empty(), "no limitation was found");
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
