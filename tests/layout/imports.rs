//! Finds the imports between a crate's modules by scanning the tokens of its sources.
//!
//! A path counts wherever it appears: in grouped imports, signatures, function bodies and macro calls.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::{Delimiter, Spacing, TokenStream, TokenTree};

/// The crate-internal paths that a crate's code uses, excluding test code.
#[derive(Default)]
pub(crate) struct Imports {
    /// The names of the crate's top-level modules.
    pub(crate) folders: BTreeSet<String>,
    /// The names that the crate root imports or re-exports, each mapped to the first segment of its path.
    pub(crate) exports: BTreeMap<String, String>,
    /// Pairs of a module and a path that it uses, both relative to the crate root.
    pub(crate) paths: Vec<(Vec<String>, Vec<String>)>,
}

impl Imports {
    /// Scans a source file and, recursively, the modules that it declares.
    pub(crate) fn read(&mut self, source: &str, module: &[String]) {
        let tokens = crate::read(source).parse().expect("a source file consists of valid Rust tokens");
        let directory = ["/lib.rs", "/main.rs", ".rs"].iter().find_map(|end| source.strip_suffix(end));
        self.walk(tokens, module, directory.expect("a source ends in .rs"));
    }

    fn walk(&mut self, tokens: TokenStream, module: &[String], directory: &str) {
        let tokens: Vec<TokenTree> = tokens.into_iter().collect();
        let mut at = 0;
        while let Some(token) = tokens.get(at) {
            let rest = &tokens[at..];
            at += match token {
                TokenTree::Punct(punct) if punct.as_char() == '#' && is_for_tests(rest) => length_of_item(rest),
                TokenTree::Ident(word) if word == "mod" => self.declare(rest, module, directory),
                // A `use<..>` bound is not an import.
                TokenTree::Ident(word) if word == "use" && rest.get(1).is_some_and(|next| is_punct(next, '<')) => 1,
                TokenTree::Ident(word) if word == "use" => self.import(rest, module),
                TokenTree::Ident(_) => {
                    let path = path_at(rest);
                    self.name(&path, module);
                    3 * path.len() - 2
                }
                TokenTree::Group(group) => {
                    self.walk(group.stream(), module, directory);
                    1
                }
                TokenTree::Punct(_) | TokenTree::Literal(_) => 1,
            };
        }
    }

    /// Scans the module declared by `mod name;` or `mod name { .. }`. Returns the number of tokens consumed.
    fn declare(&mut self, tokens: &[TokenTree], module: &[String], directory: &str) -> usize {
        let [_, name, body, ..] = tokens else { panic!("{directory} ends in the middle of a module") };
        let directory = format!("{directory}/{name}");
        if module.is_empty() {
            self.folders.insert(name.to_string());
        }
        let module = [module, &[name.to_string()]].concat();
        if let TokenTree::Group(group) = body {
            self.walk(group.stream(), &module, &directory);
        } else {
            self.read(&format!("{directory}.rs"), &module);
        }
        3
    }

    /// Records the paths of a `use` declaration. Returns the number of tokens consumed.
    fn import(&mut self, tokens: &[TokenTree], module: &[String]) -> usize {
        let length = tokens.iter().position(|token| is_punct(token, ';')).expect("an import has an end");
        for path in paths_of_tree(&tokens[1..length], &[]) {
            if module.is_empty() {
                let from = absolute(&path, module).unwrap_or(path.clone());
                self.exports.insert(path[path.len() - 1].clone(), from[0].clone());
            }
            self.name(&path, module);
        }
        length
    }

    fn name(&mut self, path: &[String], module: &[String]) {
        if let Some(path) = absolute(path, module).filter(|path| !path.is_empty()) {
            self.paths.push((module.to_vec(), path));
        }
    }
}

/// Resolves a path relative to the crate root. Returns `None` unless it starts with `crate`, `self` or `super`.
fn absolute(path: &[String], module: &[String]) -> Option<Vec<String>> {
    let mut absolute = match path[0].as_str() {
        "crate" => Vec::new(),
        "self" | "super" => module.to_vec(),
        _ => return None,
    };
    for part in path {
        match part.as_str() {
            "crate" | "self" => {}
            "super" => drop(absolute.pop()),
            part => absolute.push(part.to_owned()),
        }
    }
    Some(absolute)
}

/// Parses the `::`-separated path at the start of `tokens`.
fn path_at(tokens: &[TokenTree]) -> Vec<String> {
    let mut path = Vec::new();
    for part in tokens.chunks(3) {
        let TokenTree::Ident(word) = &part[0] else { break };
        path.push(word.to_string());
        let continues = matches!(part, [_, TokenTree::Punct(one), TokenTree::Punct(two)]
            if one.as_char() == ':' && one.spacing() == Spacing::Joint && two.as_char() == ':');
        if !continues {
            break;
        }
    }
    path
}

/// Expands a `use` tree, which may have nested groups, into its full paths.
fn paths_of_tree(tokens: &[TokenTree], before: &[String]) -> Vec<Vec<String>> {
    let mut found = Vec::new();
    for part in tokens.split(|token| is_punct(token, ',')) {
        let mut path = before.to_vec();
        for token in part {
            match token {
                TokenTree::Group(group) => {
                    let inner: Vec<TokenTree> = group.stream().into_iter().collect();
                    found.extend(paths_of_tree(&inner, &path));
                }
                token if !is_punct(token, ':') => path.push(token.to_string()),
                _ => {}
            }
        }
        if !matches!(part.last(), None | Some(TokenTree::Group(_))) {
            found.push(path);
        }
    }
    found
}

fn is_punct(token: &TokenTree, punct: char) -> bool {
    matches!(token, TokenTree::Punct(found) if found.as_char() == punct)
}

/// Returns `true` if `tokens` start with a `#[cfg(test)]` or `#[cfg(all(test, ..))]` attribute.
fn is_for_tests(tokens: &[TokenTree]) -> bool {
    let attribute = tokens.get(1).map(|group| group.to_string().replace(' ', "")).unwrap_or_default();
    attribute.starts_with("[cfg(test)") || attribute.starts_with("[cfg(all(test,")
}

/// Returns the number of tokens in an item, including its attributes. If the count falls short, the rest is treated as
/// product code.
fn length_of_item(tokens: &[TokenTree]) -> usize {
    let ends = |token: &TokenTree| match token {
        TokenTree::Group(group) => group.delimiter() == Delimiter::Brace,
        token => is_punct(token, ';') || is_punct(token, ','),
    };
    tokens.iter().position(ends).map_or(tokens.len(), |last| last + 1)
}

#[test]
fn imports_are_found_in_every_form() {
    let text = r"
        use crate::a::{self, deep::{B as C, D}};
        use super::super::e;
        use std::io;
        pub(crate) fn f(x: crate::g::H) { say!(crate::i::j()); super::k() }
        mod inner { const L: u8 = super::super::super::m::L; }
        #[cfg(test)]
        mod tests { use crate::n; }
        #[cfg(test)]
        pub(crate) use crate::o::P;
        fn last() { crate::q::r() }";
    let mut imports = Imports::default();
    imports.walk(text.parse().expect("the text consists of valid Rust tokens"), &["x".to_owned(), "y".to_owned()], "");
    let found: Vec<String> = imports.paths.iter().map(|(_, path)| path.join("::")).collect();
    let expected = ["a", "a::deep::B::as::C", "a::deep::D", "e", "g::H", "i::j", "x::k", "m::L", "q::r"];
    assert_eq!(found, expected);
}
