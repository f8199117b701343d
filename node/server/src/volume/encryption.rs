//! Encrypts snapshots at rest with ChaCha20-Poly1305 (RFC 8439).
//!
//! ```text
//! "MIZUYAEN" format:u16 file:8 block*      block = length:u32 ciphertext; integers little-endian
//! ```
//!
//! A block's nonce is the file's random ID plus the block's index, so blocks can't be reordered or moved between files.
//! The snapshot parser detects truncation. A file without this header is plaintext, which anybody can write. With a
//! key, it is read only while encryption is being added.
//!
//! A block that fails to decrypt either needs another key, which a user can add, or is corrupt. To tell the two apart,
//! a second small file records the key's ID.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    path::Path,
};

use chacha20poly1305::{AeadInOut, ChaCha20Poly1305, KeyInit, Nonce};
use mizuya_cluster::protocol::snapshot::{self, MAX_BODY_BYTES};
use mizuya_settings::credentials::{SHORTEST_KEY, snapshot_keys};
use sha2::{Digest, Sha256};

use super::{atomic_file, fingerprint, page_cache::drop_pages};

const KEY_FILE: &str = "partitions.key-id";
const MAGIC: &[u8; 8] = b"MIZUYAEN";
const FORMAT: u16 = 1;
const FILE_BYTES: usize = 8;
const HEADER: usize = MAGIC.len() + 2 + FILE_BYTES;
/// Size of a block's authentication tag.
const TAG: usize = 16;
/// Read size for a plaintext file.
const PLAIN_BYTES: usize = 256 << 10;
/// Maximum size of an encrypted block: a write buffer, one more section, and the tag.
const MAX_BLOCK: usize = MAX_BODY_BYTES + 2 * PLAIN_BYTES;

/// The snapshot keys. The first encrypts, and all are tried for decryption, which allows rotation. Empty if encryption
/// is off.
#[derive(Default)]
pub(super) struct Keys {
    all: Vec<Key>,
    accepts_plaintext: bool,
}

struct Key {
    cipher: ChaCha20Poly1305,
    id: String,
}

impl Keys {
    /// Reads the key file, in which each line is one key. The error names the fix.
    pub(super) fn read(file: Option<&str>) -> Result<Self, String> {
        let Some(file) = file else { return Ok(Self::default()) };
        let named = |reason: String| format!("data_key {file}: {reason}");
        let text = fs::read(file).map_err(|error| named(error.to_string()))?;
        let keys = snapshot_keys(&text)
            .ok_or_else(|| named(format!("each line must be a random string of at least {SHORTEST_KEY} characters")))?;
        let key = |text: &[u8]| Key {
            cipher: ChaCha20Poly1305::new(&Sha256::digest(text)),
            id: fingerprint(&[b"mizuya snapshot key ", text].concat()),
        };
        Ok(Self { all: keys.iter().map(Vec::as_slice).map(key).collect(), accepts_plaintext: false })
    }

    pub(super) fn accepting_plaintext(self, accepts_plaintext: bool) -> Self {
        Self { accepts_plaintext, ..self }
    }

    /// Records the ID of the key for the next snapshot. Call this before the old snapshot is replaced, while its key is
    /// still known.
    pub(super) fn name_newest(&self, folder: &Path) -> io::Result<()> {
        match self.all.first() {
            Some(key) if !fs::read(folder.join(KEY_FILE)).is_ok_and(|named| named == key.id.as_bytes()) => {
                atomic_file::replace(folder, KEY_FILE, |file| file.write_all(key.id.as_bytes()))
            }
            _ => Ok(()),
        }
    }

    /// Whether these keys include the one recorded for the folder's snapshot.
    fn are_named(&self, folder: &Path) -> bool {
        fs::read(folder.join(KEY_FILE)).is_ok_and(|named| self.all.iter().any(|key| key.id.as_bytes() == named))
    }
}

/// Whether the folder has no such file, or an encrypted one.
pub(super) fn is_encrypted(folder: &Path, name: &str) -> bool {
    let mut start = [0; MAGIC.len()];
    match File::open(folder.join(name)).and_then(|mut file| file.read_exact(&mut start)) {
        Ok(()) => start == *MAGIC,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

fn nonce(file: [u8; FILE_BYTES], block: u32) -> Nonce {
    let mut nonce = [0; 12];
    nonce[..FILE_BYTES].copy_from_slice(&file);
    nonce[FILE_BYTES..].copy_from_slice(&block.to_le_bytes());
    Nonce::from(nonce)
}

/// Writes blocks to a file, encrypted if there is a key.
pub(super) struct BlockWriter<'a> {
    to: &'a mut File,
    cipher: Option<&'a ChaCha20Poly1305>,
    file: [u8; FILE_BYTES],
    blocks: u32,
}

impl<'a> BlockWriter<'a> {
    pub(super) fn start(keys: &'a Keys, to: &'a mut File) -> io::Result<Self> {
        let cipher = keys.all.first().map(|key| &key.cipher);
        let file = rand::random::<[u8; FILE_BYTES]>();
        if cipher.is_some() {
            to.write_all(&[&MAGIC[..], &FORMAT.to_le_bytes(), &file].concat())?;
        }
        Ok(Self { to, cipher, file, blocks: 0 })
    }

    pub(super) fn write(&mut self, block: &[u8]) -> io::Result<()> {
        let Some(cipher) = self.cipher else { return self.to.write_all(block) };
        let mut text = block.to_vec();
        cipher.encrypt_in_place(&nonce(self.file, self.blocks), MAGIC, &mut text).map_err(io::Error::other)?;
        self.blocks += 1;
        self.to.write_all(&(text.len() as u32).to_le_bytes())?;
        self.to.write_all(&text)
    }

    /// Syncs the blocks so far, and drops them from the page cache.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.to.sync_data()?;
        drop_pages(self.to);
        Ok(())
    }
}

/// Why a block cannot be decrypted.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Undecrypted {
    #[error("it is encrypted, but no key is configured; set data_key to the key file")]
    NoKey,
    #[error("it is encrypted with another key; add that key to the file of data_key, or remove the snapshot")]
    OtherKey,
    #[error(
        "it is not encrypted, although a key is configured; remove it, or set accept_unencrypted while you add \
         encryption"
    )]
    Plaintext,
    #[error("its encryption has format {0}, and this release reads up to format {FORMAT}")]
    NewerFormat(u16),
    #[error("its encrypted block {0} is damaged")]
    Damaged(u32),
}

/// Reads a file in pieces, decrypted if it is encrypted.
pub(super) struct BlockReader<'a> {
    folder: &'a Path,
    from: File,
    keys: &'a Keys,
    /// The bytes already read to detect encryption.
    start: Vec<u8>,
    encrypted: Option<[u8; FILE_BYTES]>,
    blocks: u32,
}

impl<'a> BlockReader<'a> {
    pub(super) fn open(folder: &'a Path, name: &str, keys: &'a Keys) -> io::Result<Result<Self, Undecrypted>> {
        let from = File::open(folder.join(name))?;
        let mut start = Vec::new();
        (&from).take(HEADER as u64).read_to_end(&mut start)?;
        let Some((format, file)) = start.strip_prefix(MAGIC).and_then(|rest| rest.split_first_chunk()) else {
            if !keys.all.is_empty() && !keys.accepts_plaintext {
                let is_snapshot = start.starts_with(snapshot::MAGIC);
                return Ok(Err(if is_snapshot { Undecrypted::Plaintext } else { Undecrypted::Damaged(0) }));
            }
            return Ok(Ok(Self { folder, from, keys, start, encrypted: None, blocks: 0 }));
        };
        let encrypted = file.first_chunk().copied();
        match u16::from_le_bytes(*format) {
            newer if newer > FORMAT => return Ok(Err(Undecrypted::NewerFormat(newer))),
            FORMAT if encrypted.is_some() => {}
            _ => return Ok(Err(Undecrypted::Damaged(0))),
        }
        if keys.all.is_empty() {
            return Ok(Err(Undecrypted::NoKey));
        }
        Ok(Ok(Self { folder, from, keys, start: Vec::new(), encrypted, blocks: 0 }))
    }

    /// Returns the next piece, which is empty at the end of the file.
    pub(super) fn next(&mut self) -> io::Result<Result<Vec<u8>, Undecrypted>> {
        let Some(file) = self.encrypted else {
            let mut piece = std::mem::take(&mut self.start);
            (&self.from).take(PLAIN_BYTES as u64).read_to_end(&mut piece)?;
            return Ok(Ok(piece));
        };
        let mut length = [0; 4];
        match self.from.read_exact(&mut length) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(Ok(Vec::new())),
            other => other?,
        }
        let length = u32::from_le_bytes(length) as usize;
        let mut block = Vec::new();
        if (TAG..=MAX_BLOCK).contains(&length) {
            (&self.from).take(length as u64).read_to_end(&mut block)?;
        }
        let number = self.blocks;
        self.blocks += 1;
        for key in &self.keys.all {
            let mut text = block.clone();
            if key.cipher.decrypt_in_place(&nonce(file, number), MAGIC, &mut text).is_ok() {
                return Ok(Ok(text));
            }
        }
        let has_key = number > 0 || self.keys.are_named(self.folder);
        Ok(Err(if has_key { Undecrypted::Damaged(number) } else { Undecrypted::OtherKey }))
    }
}
