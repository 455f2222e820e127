//! Reads the repository's Markdown pages and extracts the parts that the documentation tests check.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag, TagEnd};

/// The directories that are searched for pages, in addition to the repository root.
const PAGE_DIRS: [&str; 3] = ["docs", "cluster", "jepsen"];

/// A code block, code span or link found in a page.
#[derive(Debug, Clone)]
pub(super) struct PageFragment {
    /// The line on which the fragment starts, counted from 1.
    pub(super) line: usize,
    /// The fragment's text or, for a link, its destination.
    pub(super) text: String,
}

/// A parsed Markdown page.
#[derive(Debug, Default)]
pub(super) struct Page {
    /// The page's path relative to the repository root.
    pub(super) path: String,
    /// The page's full text.
    pub(super) text: String,
    /// The page's code blocks, each with its language.
    pub(super) blocks: Vec<(String, PageFragment)>,
    /// The page's inline code spans.
    pub(super) spans: Vec<PageFragment>,
    /// The page's links and images.
    pub(super) links: Vec<PageFragment>,
    /// The subset of `links` that appear in tables.
    pub(super) links_in_tables: Vec<PageFragment>,
    /// The heading anchors that links to this page can use.
    pub(super) anchors: BTreeSet<String>,
}

impl Page {
    /// Formats a problem found at `line` of this page.
    pub(super) fn problem_at(&self, line: usize, what: impl std::fmt::Display) -> String {
        format!("{}:{line}: {what}", self.path)
    }
}

/// Returns the path of the repository root.
pub(super) fn repo_root() -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("CARGO_MANIFEST_DIR is set by cargo or .ci/test");
    Path::new(&package).join("../..").canonicalize().expect("the package is in the repository")
}

/// Reads and parses all documentation pages.
pub(super) fn read_pages() -> Vec<Page> {
    let root = repo_root();
    let mut paths = files_with_extension(&root, false, "md");
    for directory in PAGE_DIRS {
        paths.extend(files_with_extension(&root.join(directory), true, "md"));
    }
    paths.sort();
    assert!(paths.len() > 3, "only {} pages were found", paths.len());
    paths.iter().map(|path| read_page(&root, path)).collect()
}

/// Lists the files in a directory that have the given extension, including subdirectories if `recursive` is set.
pub(super) fn files_with_extension(directory: &Path, recursive: bool, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).into_iter().flatten() {
        let path = entry.expect("a directory of the repository can be read").path();
        if path.is_dir() && recursive {
            found.extend(files_with_extension(&path, recursive, extension));
        } else if path.extension().is_some_and(|ending| ending == extension) {
            found.push(path);
        }
    }
    found
}

fn read_page(root: &Path, path: &Path) -> Page {
    let text = std::fs::read_to_string(path).expect("a page can be read");
    let path = path.strip_prefix(root).expect("a page is in the repository").to_string_lossy().into_owned();
    parse_page(path, text)
}

pub(super) fn parse_page(path: String, text: String) -> Page {
    let mut page = Page { path, ..Default::default() };
    let mut block = None::<(String, PageFragment)>;
    let mut heading = None::<String>;
    let mut in_table = false;

    let options = Options::ENABLE_TABLES | Options::ENABLE_STRIKETHROUGH | Options::ENABLE_TASKLISTS;
    for (event, range) in Parser::new_ext(&text, options).into_offset_iter() {
        let line = text[..range.start].matches('\n').count() + 1;
        match event {
            Event::Start(Tag::CodeBlock(kind)) => {
                // The first line of a fenced block is the fence.
                let (language, line) = match kind {
                    CodeBlockKind::Fenced(language) => (language.to_string(), line + 1),
                    CodeBlockKind::Indented => (String::new(), line),
                };
                block = Some((language, PageFragment { line, text: String::new() }));
            }
            Event::End(TagEnd::CodeBlock) => page.blocks.extend(block.take()),
            Event::Start(Tag::Heading { .. }) => heading = Some(String::new()),
            Event::End(TagEnd::Heading(_)) => {
                let slug = heading_anchor(&heading.take().unwrap_or_default());
                let repeated = (1..).map(|number| format!("{slug}-{number}"));
                let free = std::iter::once(slug.clone()).chain(repeated).find(|anchor| !page.anchors.contains(anchor));
                page.anchors.extend(free);
            }
            Event::Start(Tag::Table(_)) => in_table = true,
            Event::End(TagEnd::Table) => in_table = false,
            Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                let link = PageFragment { line, text: dest_url.to_string() };
                page.links_in_tables.extend(in_table.then(|| link.clone()));
                page.links.push(link);
            }
            Event::Text(part) => match (&mut block, &mut heading) {
                (Some((_, block)), _) => block.text.push_str(&part),
                (None, Some(heading)) => heading.push_str(&part),
                (None, None) => {}
            },
            Event::Code(part) => {
                if let Some(heading) = &mut heading {
                    heading.push_str(&part);
                }
                page.spans.push(PageFragment { line, text: part.to_string() });
            }
            _ => {}
        }
    }

    page.text = text;
    page
}

/// Returns the anchor that GitHub generates for a heading.
fn heading_anchor(heading: &str) -> String {
    let kept = heading.trim().chars().filter(|character| character.is_alphanumeric() || " -_".contains(*character));
    kept.flat_map(char::to_lowercase).map(|character| if character == ' ' { '-' } else { character }).collect()
}

#[test]
fn extracts_anchors_links_spans_and_blocks() {
    let text =
        "# A `b` (c)\n\n## A b c\n\nSee [x](y.md#z) and `code`.\n\n| a |\n|---|\n| [t](u.md) |\n\n```sh\nls\n```\n";
    let page = parse_page("p.md".into(), text.into());
    assert_eq!(page.anchors, ["a-b-c".to_owned(), "a-b-c-1".to_owned()].into());
    let seen = |pieces: &[PageFragment]| {
        pieces.iter().map(|piece| format!("{} {}", piece.line, piece.text)).collect::<Vec<_>>()
    };
    assert_eq!(seen(&page.links), ["5 y.md#z", "9 u.md"]);
    assert_eq!(seen(&page.links_in_tables), ["9 u.md"]);
    assert_eq!(seen(&page.spans), ["1 b", "5 code"]);
    assert_eq!((page.blocks[0].0.as_str(), page.blocks[0].1.line, page.blocks[0].1.text.as_str()), ("sh", 12, "ls\n"));
}
