//! Encrypts gossip datagrams with ChaCha20-Poly1305 (RFC 8439) and the cluster's gossip key.
//!
//! ```text
//! 1 key-id:4 nonce:12 ciphertext      with a key
//! 0 plaintext                         without one (`security.insecure`); members with a key drop these
//! ```

use bytes::Bytes;
use chacha20poly1305::{AeadInOut, ChaCha20Poly1305, KeyInit, Nonce};
use mizuya_pki::gossip::Key;

const PLAIN: u8 = 0;
const ENCRYPTED: u8 = 1;
const KEY_ID: usize = 4;
const NONCE: usize = 12;

/// Why a datagram is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Rejected {
    /// Unknown format, or not encrypted although this cluster has a key.
    #[error("it does not belong to this cluster")]
    Foreign,
    #[error("it is encrypted with another gossip key; every member needs the same gossip.key")]
    OtherKey,
    /// Authentication failed: the datagram is corrupt or forged.
    #[error("it is damaged")]
    Damaged,
}

/// The first key encrypts, and all of them decrypt. Without a key, datagrams are not encrypted.
pub(super) struct Cipher(Vec<(ChaCha20Poly1305, [u8; KEY_ID])>);

impl Cipher {
    pub(super) fn new(keys: &[Key]) -> Self {
        let with_id = |key: &Key| {
            let cipher = ChaCha20Poly1305::new(key.into());
            let id = key_id(&cipher);
            (cipher, id)
        };
        Self(keys.iter().map(with_id).collect())
    }

    /// Returns the datagram to send. The nonce must be random.
    pub(super) fn encrypt(&self, text: &[u8], nonce: [u8; NONCE]) -> Option<Bytes> {
        let Some((cipher, id)) = self.0.first() else {
            return Some([&[PLAIN][..], text].concat().into());
        };
        let mut ciphertext = text.to_vec();
        cipher.encrypt_in_place(&Nonce::from(nonce), &[ENCRYPTED], &mut ciphertext).ok()?;
        Some([&[ENCRYPTED][..], id, &nonce, &ciphertext].concat().into())
    }

    /// Returns the plaintext of a received datagram.
    pub(super) fn decrypt(&self, datagram: &[u8]) -> Result<Vec<u8>, Rejected> {
        let (format, rest) = datagram.split_first().ok_or(Rejected::Foreign)?;
        match (self.0.is_empty(), *format) {
            (true, PLAIN) => Ok(rest.to_vec()),
            (false, ENCRYPTED) => {
                let (id, rest) = rest.split_at_checked(KEY_ID).ok_or(Rejected::Foreign)?;
                let (nonce, ciphertext) = rest.split_first_chunk::<NONCE>().ok_or(Rejected::Foreign)?;
                let (cipher, _) = self.0.iter().find(|(_, own)| own == id).ok_or(Rejected::OtherKey)?;
                let mut text = ciphertext.to_vec();
                cipher
                    .decrypt_in_place(&Nonce::from(*nonce), &[ENCRYPTED], &mut text)
                    .map_err(|_| Rejected::Damaged)?;
                Ok(text)
            }
            _ => Err(Rejected::Foreign),
        }
    }
}

/// Derives a key ID that reveals nothing about the key: the first four bytes of the tag of an empty plaintext.
fn key_id(cipher: &ChaCha20Poly1305) -> [u8; KEY_ID] {
    let mut tag = Vec::new();
    let made = cipher.encrypt_in_place(&Nonce::from([0; NONCE]), b"name of the key", &mut tag);
    made.ok().and(tag.first_chunk().copied()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_with_the_key_reads_a_datagram_and_no_bit_of_it_can_be_changed() {
        let cipher = Cipher::new(&[[7; 32]]);
        let datagram = cipher.encrypt(b"hello", [1; 12]).unwrap();
        assert_eq!(cipher.decrypt(&datagram), Ok(b"hello".to_vec()));
        assert!(!datagram.windows(5).any(|part| part == b"hello"));
        assert_eq!(Cipher::new(&[[8; 32]]).decrypt(&datagram), Err(Rejected::OtherKey));
        assert!(Cipher::new(&[[8; 32], [7; 32]]).decrypt(&datagram).is_ok(), "during a rotation");
        for bit in 0..datagram.len() * 8 {
            let mut changed = datagram.to_vec();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(cipher.decrypt(&changed).is_err(), "bit {bit}");
        }
        for length in 0..datagram.len() {
            assert!(cipher.decrypt(&datagram[..length]).is_err());
        }
    }

    #[test]
    fn members_with_and_without_a_key_drop_each_others_datagrams() {
        let plain = Cipher::new(&[]);
        let encrypted = Cipher::new(&[[7; 32]]);
        let datagram = plain.encrypt(b"hello", [0; 12]).unwrap();
        assert_eq!(plain.decrypt(&datagram), Ok(b"hello".to_vec()));
        assert_eq!(encrypted.decrypt(&datagram), Err(Rejected::Foreign));
        assert_eq!(plain.decrypt(&encrypted.encrypt(b"hello", [0; 12]).unwrap()), Err(Rejected::Foreign));
    }
}
