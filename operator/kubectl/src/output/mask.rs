//! Hides the parts of keys that may be secrets. A session's key usually contains its cookie.

use mizuya_wire::admin::CacheActivity;

/// Shorter parts are too easy to guess to be secrets.
const MIN_SECRET_CHARS: usize = 16;
/// No word is this long.
const MIN_UNBROKEN_CHARS: usize = 24;
/// How often a random part changes at least between letters and digits, or from lower to upper case.
const MIN_CHANGES: usize = 3;
/// Enough to tell keys apart.
const SHOWN_CHARS: usize = 4;
/// The characters of base64 and UUIDs that also separate words.
const SEPARATORS: [char; 5] = ['-', '_', '+', '/', '='];

/// Cuts each long random part short: `session:Xk3vT9qLm2Zp8RwB` becomes `session:Xk3v…`.
pub(crate) fn masked(text: &str) -> String {
    let is_outside = |char: char| !char.is_ascii_alphanumeric() && !SEPARATORS.contains(&char);
    let mask = |piece: &str| {
        let (part, end) = piece.split_at(piece.trim_end_matches(is_outside).len());
        if looks_random(part) { format!("{}…{end}", &part[..SHOWN_CHARS]) } else { piece.to_owned() }
    };
    text.split_inclusive(is_outside).map(mask).collect()
}

fn looks_random(part: &str) -> bool {
    let is_change = |[first, second]: &&[u8; 2]| {
        first.is_ascii_alphabetic() && second.is_ascii_digit()
            || first.is_ascii_digit() && second.is_ascii_alphabetic()
            || first.is_ascii_lowercase() && second.is_ascii_uppercase()
    };
    let changes = part.as_bytes().array_windows().filter(is_change).count();
    part.len() >= MIN_SECRET_CHARS && changes >= MIN_CHANGES
        || part.split(SEPARATORS).any(|word| word.len() >= MIN_UNBROKEN_CHARS)
}

/// Masks the keys, the prefixes and the arguments of slow commands.
pub(crate) fn mask_activity(activity: &mut CacheActivity) {
    let mut texts: Vec<&mut String> = activity.slow_log.iter_mut().flat_map(|command| &mut command.args).collect();
    if let Some(keys) = &mut activity.keys {
        texts.extend(keys.hot_keys.iter_mut().map(|it| &mut it.key));
        texts.extend(keys.big_keys.iter_mut().map(|it| &mut it.key));
        texts.extend(keys.prefixes.iter_mut().filter(|it| !it.is_rule).map(|it| &mut it.prefix));
    }
    for text in texts {
        *text = masked(text);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn session_keys_are_masked_and_ordinary_ones_are_not() {
        for (key, expected) in [
            (":1:django.contrib.sessions.cachew2x9kq0m7d4hzt8rj5bnv1cs6yfg3pla", ":1:django.contrib.sessions.cach…"),
            ("sess:Jq-Xb_nTrWzLkPa-GhYdVm_sCeRuNfKo", "sess:Jq-X…"),
            ("spring:session:sessions:6f1c9a4e-27bd-4c03-9e58-b1d7a0f3c264", "spring:session:sessions:6f1c…"),
            ("é:qmzvkrhtwpxdjnbfgcysluaeio:é", "é:qmzv…:é"),
        ] {
            assert_eq!(masked(key), expected);
        }
        for key in ["", "user:1234567890123", "product_catalog_summary_2026:en-US", "page:/api/v1/products/123"] {
            assert_eq!(masked(key), key);
        }
    }

    #[test]
    fn no_part_of_the_activity_keeps_a_secret() {
        let key = "session:Xk3vT9qLm2Zp8RwB:";
        let keys = json!({ "hotKeys": [{ "key": key }], "bigKeys": [{ "key": key }], "prefixes": [{ "prefix": key }] });
        let mut activity =
            serde_json::from_value(json!({ "keys": keys, "slowLog": [{ "args": ["GET", key] }] })).unwrap();
        mask_activity(&mut activity);
        assert_eq!(serde_json::to_string(&activity).unwrap().matches("session:Xk3v…:").count(), 4);
    }
}
