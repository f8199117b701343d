//! Limits for the length of functions, of `main.rs` and of comment lines.

use syn::spanned::Spanned;
use syn::visit::{self, Visit};

/// Most lines of a function, including its signature.
const LONGEST_FUNCTION: usize = 100;
/// A `main.rs` must have fewer lines.
const LONGEST_MAIN: usize = 50;
/// Most characters in a line with a comment. rustfmt enforces this limit for code, but doesn't wrap comments.
const MAX_COLUMNS: usize = 120;

/// Comment lines that are too wide.
pub fn wide_comments(text: &str) -> Vec<String> {
    let is_wide = |line: &str| line.trim_start().starts_with("//") && line.chars().count() > MAX_COLUMNS;
    text.lines().zip(1..).filter(|(line, _)| is_wide(line)).map(|(_, number)| format!("line {number}")).collect()
}

/// Functions that are too long.
pub fn long_functions(text: &str) -> Vec<String> {
    let mut search = Search::default();
    if let Ok(file) = syn::parse_file(text) {
        search.visit_file(&file);
    }
    search.found
}

/// Whether a `main.rs` is too long.
pub fn long_main(text: &str) -> Vec<String> {
    let lines = text.lines().count();
    if lines < LONGEST_MAIN { Vec::new() } else { vec![format!("{lines} lines")] }
}

#[derive(Default)]
struct Search {
    found: Vec<String>,
}

impl Search {
    fn judge(&mut self, signature: &syn::Signature, body: &syn::Block) {
        let lines = body.span().end().line - signature.span().start().line + 1;
        if lines > LONGEST_FUNCTION {
            self.found.push(format!("fn {} has {lines} lines", signature.ident));
        }
    }
}

impl<'ast> Visit<'ast> for Search {
    fn visit_item_fn(&mut self, item: &'ast syn::ItemFn) {
        self.judge(&item.sig, &item.block);
        visit::visit_item_fn(self, item);
    }

    fn visit_impl_item_fn(&mut self, item: &'ast syn::ImplItemFn) {
        self.judge(&item.sig, &item.block);
        visit::visit_impl_item_fn(self, item);
    }

    fn visit_trait_item_fn(&mut self, item: &'ast syn::TraitItemFn) {
        if let Some(body) = &item.default {
            self.judge(&item.sig, body);
        }
        visit::visit_trait_item_fn(self, item);
    }
}

#[test]
fn long_functions_are_found_wherever_they_are() {
    let body = "let _ = 1;\n".repeat(LONGEST_FUNCTION - 1);
    for text in [
        format!("fn long() {{\n{body}}}"),
        format!("impl X {{ fn long(&self) {{\n{body}}} }}"),
        format!("trait X {{ fn long(&self) {{\n{body}}} }}"),
        format!("mod tests {{ #[test] fn long() {{\n{body}}} }}"),
    ] {
        assert_eq!(long_functions(&text), ["fn long has 101 lines"], "{text}");
    }
    let short = "let _ = 1;\n".repeat(LONGEST_FUNCTION - 2);
    assert_eq!(long_functions(&format!("fn short() {{\n{short}}}")), Vec::<String>::new());
}

#[test]
fn a_long_main_is_found() {
    assert!(long_main(&"\n".repeat(49)).is_empty());
    assert_eq!(long_main(&"\n".repeat(50)), ["50 lines"]);
}

#[test]
fn a_wide_comment_is_found() {
    let comment = |columns: usize| format!("    /// {}\n", "→".repeat(columns - 8));
    assert_eq!(wide_comments(&(comment(MAX_COLUMNS) + &comment(MAX_COLUMNS + 1))), ["line 2"]);
}
