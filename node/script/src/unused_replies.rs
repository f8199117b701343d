//! Finds the calls of `redis.call` whose reply the script discards, so that the host needn't wait for it.
//!
//! A function can't see what its caller does with the result. But in Lua, a call that is a whole statement discards its
//! results, and the tokens before and after the call show that. Such calls are renamed in the source:
//!
//! ```text
//! for _, key in ipairs(redis.call('SMEMBERS', tag)) do redis.call('DEL', key) end
//! for _, key in ipairs(redis.call('SMEMBERS', tag)) do redis.____('DEL', key) end
//! ```

/// The function of `prelude.lua` that replaces `call`. Both names are equally long, so nothing else moves.
const REPLACEMENT: &[u8; 4] = b"____";
/// Longer scripts are left as they are, because the time limit can't interrupt this search.
const MAX_SOURCE_BYTES: usize = 64 << 10;
/// The keywords that an expression or a name follows.
const BEFORE_EXPRESSIONS: [&[u8]; 12] =
    [b"and", b"elseif", b"for", b"function", b"if", b"in", b"local", b"not", b"or", b"return", b"until", b"while"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Token<'a> {
    /// A name, a keyword, or a part of a number.
    Word(&'a [u8]),
    String,
    Symbol(u8),
}

use Token::{Symbol, Word};

/// Returns the source with its discarded calls renamed, or `None` if it has none, or may use the name `redis` for
/// another value.
pub(crate) fn mark(source: &[u8]) -> Option<Vec<u8>> {
    if source.len() > MAX_SOURCE_BYTES {
        return None;
    }
    let (offsets, tokens): (Vec<_>, Vec<_>) = tokens(source)?.into_iter().unzip();
    let mut marked: Option<Vec<u8>> = None;
    // For each open parenthesis, the offset of the word `call` if it begins such a statement.
    let mut open = Vec::new();
    // In a table constructor, a semicolon separates values.
    let mut open_tables = 0;
    for (index, token) in tokens.iter().enumerate() {
        let next = tokens.get(index + 1);
        match token {
            Word(b"redis") if next != Some(&Symbol(b'.')) => return None,
            Symbol(b'{') => open_tables += 1,
            Symbol(b'}') => open_tables -= 1,
            Symbol(b'(') => {
                open.push((open_tables == 0 && begins_statement(&tokens[..index])).then(|| offsets[index - 1]))
            }
            Symbol(b')') => {
                let has_suffix = matches!(next, Some(Token::String | Symbol(b'.' | b':' | b'[' | b'(' | b'{')));
                if let Some(at) = open.pop()?.filter(|_| !has_suffix) {
                    let marked = marked.get_or_insert_with(|| source.to_vec());
                    marked[at..at + REPLACEMENT.len()].copy_from_slice(REPLACEMENT);
                }
            }
            _ => {}
        }
    }
    marked
}

/// Whether these tokens end with a `redis.call` that begins a statement.
fn begins_statement(tokens: &[Token<'_>]) -> bool {
    let [before @ .., Word(b"redis"), Symbol(b'.'), Word(b"call")] = tokens else { return false };
    match before.last() {
        Some(Word(word)) => !BEFORE_EXPRESSIONS.contains(word),
        Some(Symbol(symbol)) => b";)]}".contains(symbol),
        Some(Token::String) | None => true,
    }
}

/// Returns each token with its offset, or `None` if a string or comment doesn't end.
fn tokens(source: &[u8]) -> Option<Vec<(usize, Token<'_>)>> {
    let is_in_word = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    let mut tokens = Vec::new();
    let mut rest = source;
    while let Some(first) = rest.first() {
        let (length, token) = match rest {
            [b'-', b'-', comment @ ..] if level(comment).is_some() => (2 + long_string(comment)?, None),
            [b'-', b'-', ..] => (rest.iter().take_while(|byte| !b"\r\n".contains(byte)).count(), None),
            [b'"' | b'\'', ..] => (quoted_string(rest)?, Some(Token::String)),
            _ if level(rest).is_some() => (long_string(rest)?, Some(Token::String)),
            _ if is_in_word(first) => {
                let length = rest.iter().take_while(|byte| is_in_word(byte)).count();
                (length, Some(Word(&rest[..length])))
            }
            _ => (1, (!first.is_ascii_whitespace()).then_some(Symbol(*first))),
        };
        tokens.extend(token.map(|token| (source.len() - rest.len(), token)));
        rest = &rest[length..];
    }
    Some(tokens)
}

/// Returns the number of equal signs in the long bracket at the start of `text`, such as 2 for `[==[`.
fn level(text: &[u8]) -> Option<usize> {
    let level = text.strip_prefix(b"[")?.iter().take_while(|byte| **byte == b'=').count();
    (text.get(level + 1) == Some(&b'[')).then_some(level)
}

/// Returns the length of the string at the start of `text`, including its brackets.
fn long_string(text: &[u8]) -> Option<usize> {
    let end = format!("]{}]", "=".repeat(level(text)?));
    Some(text.windows(end.len()).position(|window| window == end.as_bytes())? + end.len())
}

/// Returns the length of the string at the start of `text`, including its quotes.
fn quoted_string(text: &[u8]) -> Option<usize> {
    let mut at = 1;
    while *text.get(at)? != text[0] {
        at += if text[at] == b'\\' { 2 } else { 1 };
    }
    Some(at + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_calls_that_are_whole_statements_are_marked() {
        for expected in [
            "redis.____('DEL', redis.call('GET', ')')) redis.____(a);redis.____(b)",
            "for _, k in ipairs(redis.call(a)) do redis.____(k) end return redis.call(b)",
            "if redis.call(a) then redis.____(b) elseif not redis.call(c) then else redis.____(d) end",
            "local a = redis.call(b) redis.____(c) a = a + redis.call(d), { redis.call(e), [1] = redis.call(f) }",
            "a = b and redis.call(c) or redis.call(d) .. redis.call(e) while redis.call(f) do end",
            "repeat redis.____(a) until redis.call(b) local f = function() redis.____(c) end",
            "redis.call(a)[1] = 2 redis.call(b).c = 3 redis.call(d):len() t.redis.call(e) redis.pcall(f)",
            "a = ' redis.call(b) \\' redis.call(c)' redis.____(d) a = [=[ ]] redis.call(e) ]=] redis.____(f)",
            "return { 1; redis.call(a); redis.call(b) }",
            "return -- comment\n redis.call(a)",
            "return --[[ comment\n ]] redis.call(a)",
            "-- redis.call(a)\r redis.____(b) --[==[ ]] redis.call(c) ]==]",
            "local redis = { call = print } redis.call(a)",
            "redis.call(a) local function f(redis) redis.call(b) end",
            "redis.call(a) b = 'no end",
            "redis.call(a))",
        ] {
            let source = expected.replace("____", "call");
            let marked = mark(source.as_bytes()).map_or(source, |marked| String::from_utf8(marked).unwrap());
            assert_eq!(marked, expected);
        }
    }
}
