//! The file `gossip.key`: one key on each line, as 32 bytes in base64. The first key encrypts, and all of them decrypt.

use base64::{Engine, engine::general_purpose::STANDARD};

use crate::{Error, GOSSIP_KEY, text};

/// A key for ChaCha20-Poly1305.
pub type Key = [u8; 32];

pub fn generate() -> Key {
    rand::random()
}

/// Parses the file. Fails unless it has at least one key.
pub fn parse(content: &[u8]) -> Result<Vec<Key>, Error> {
    let keys: Option<Vec<Key>> =
        text(content).split_ascii_whitespace().map(|line| STANDARD.decode(line).ok()?.try_into().ok()).collect();
    let invalid = || Error::Unusable(GOSSIP_KEY, "each line must be 32 bytes in base64".to_owned());
    keys.filter(|keys| !keys.is_empty()).ok_or_else(invalid)
}

pub fn encode(keys: &[Key]) -> Vec<u8> {
    keys.iter().flat_map(|key| (STANDARD.encode(key) + "\n").into_bytes()).collect()
}
