//! The file with a snapshot of this member's partitions (rules S1 and S2, volumes). Its format is in
//! `mizuya_cluster::protocol::snapshot`.
//!
//! A corrupt file, or another member's, is renamed and reported, and never served. A file that another key or a newer
//! release could read stays in place. These calls block.

use std::{fs, io, path::Path};

use bytes::BytesMut;
use mizuya_cluster::protocol::snapshot::{self, Header, Reader, Section, Unreadable};
use mizuya_store::clock::Clock;
use nix::sys::statvfs::statvfs;

use super::{
    atomic_file,
    encryption::{BlockReader, BlockWriter, Keys, Undecrypted},
    page_cache::drop_pages,
};

pub(super) const FILE: &str = "partitions.snapshot";
/// Bytes per write.
const BUFFER_BYTES: usize = 256 << 10;
/// Limit on unsynced snapshot data. On many file systems, syncing a topology also waits for earlier writes.
const SYNC_AFTER_BYTES: usize = 32 << 20;
/// Upper bound on a file's header and encryption overhead, in addition to 0.1 % of its sections.
const BYTES_BESIDE_SECTIONS: u64 = 64 << 10;

/// The outcome of a [`read`] of a folder.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Found {
    Nothing,
    /// A valid snapshot, whose sections were given to the caller.
    Valid,
    /// A snapshot whose key is missing, or that should be encrypted. It stays in place.
    Locked(Undecrypted),
    /// A snapshot that a newer release wrote. It stays in place. Holds the formats, for the user.
    Newer(String),
    /// An unusable snapshot. Holds the reason, and what was done with the file.
    Unusable(String),
}

/// Replaces the snapshot, and returns its new size. An error leaves the previous snapshot in place. It is `Interrupted`
/// if the sections end early.
pub(super) fn write(
    folder: &Path,
    keys: &Keys,
    sections: impl Iterator<Item = Section>,
    clock: Clock,
) -> io::Result<u64> {
    keys.name_newest(folder)?;
    atomic_file::replace(folder, FILE, |file| {
        let mut file = BlockWriter::start(keys, file)?;
        let mut buffer = BytesMut::new();
        let mut written = 0;
        let mut unsynced = 0;
        snapshot::write_start(&mut buffer);
        let mut is_complete = false;
        for section in sections {
            is_complete = matches!(section, Section::End { .. });
            snapshot::write(&section, clock, &mut buffer);
            if buffer.len() >= BUFFER_BYTES {
                file.write(&buffer)?;
                written += buffer.len() as u64;
                unsynced += buffer.len();
                buffer.clear();
            }
            if unsynced >= SYNC_AFTER_BYTES {
                file.sync()?;
                unsynced = 0;
            }
        }
        if !is_complete {
            return Err(io::ErrorKind::Interrupted.into());
        }
        file.write(&buffer)?;
        file.sync()?;
        Ok(written + buffer.len() as u64)
    })
}

/// Removes the old snapshot if the new sections only fit without it. Call this only when the old snapshot is no longer
/// needed.
pub(super) fn free_disk_space(folder: &Path, sections: impl Iterator<Item = Section>, clock: Clock) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    let mut bytes = 0;
    for section in sections {
        buffer.clear();
        snapshot::write(&section, clock, &mut buffer);
        bytes += buffer.len() as u64;
    }
    let needed = bytes + bytes / 1000 + BYTES_BESIDE_SECTIONS;
    let old = match fs::metadata(folder.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other?.len(),
    };
    let volume = statvfs(folder)?;
    #[allow(clippy::useless_conversion)] // the count has 32 bits on macOS
    let free = u64::from(volume.blocks_available()) * volume.fragment_size();
    if (free..free + old).contains(&needed) { atomic_file::remove(folder, FILE) } else { Ok(()) }
}

/// The two passes over a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pass {
    /// The file may still turn out to be damaged.
    Check,
    /// The whole file is valid.
    Load,
}

/// Passes every section of the folder's snapshot to `take`, once per [`Pass`]. `check_header` returns why a header does
/// not belong to this member. After an error, the sections passed so far are valid, but others are missing.
pub(super) fn read(
    folder: &Path,
    keys: &Keys,
    clock: Clock,
    check_header: impl Fn(&Header) -> Option<String>,
    mut take: impl FnMut(Pass, Section),
) -> io::Result<Found> {
    atomic_file::remove_temporary(folder, FILE);
    let mut refused = None;
    let mut check = |section: Section| {
        if let Section::Header(header) = &section {
            refused = check_header(header);
        }
        take(Pass::Check, section);
    };
    let reason = match read_sections(folder, keys, Reader::checking(clock), &mut check) {
        Err(ReadError::Io(error)) if error.kind() == io::ErrorKind::NotFound => return Ok(Found::Nothing),
        Err(ReadError::Undecrypted(why @ (Undecrypted::NoKey | Undecrypted::OtherKey | Undecrypted::Plaintext))) => {
            return Ok(Found::Locked(why));
        }
        Err(
            newer @ (ReadError::Undecrypted(Undecrypted::NewerFormat(_))
            | ReadError::Unreadable(Unreadable::NewerFormat(_))),
        ) => return Ok(Found::Newer(newer.to_string())),
        Err(unusable) => Some(unusable.to_string()),
        Ok(()) => refused,
    };
    if let Some(reason) = reason {
        return Ok(Found::Unusable(format!("{reason}; {}", atomic_file::set_aside(folder, FILE))));
    }
    read_sections(folder, keys, Reader::new(clock), &mut |section| take(Pass::Load, section))
        .map_err(io::Error::other)?;
    // Only now, so that the second pass needs no disk if the file fits into the page cache.
    if let Ok(file) = fs::File::open(folder.join(FILE)) {
        drop_pages(&file);
    }
    Ok(Found::Valid)
}

/// Removes the snapshot: after a drain it must not be used any more (rule S2, writes to the volume).
pub(super) fn erase(folder: &Path) -> io::Result<()> {
    atomic_file::remove(folder, FILE)
}

#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Undecrypted(#[from] Undecrypted),
    #[error(transparent)]
    Unreadable(#[from] Unreadable),
}

fn read_sections(
    folder: &Path,
    keys: &Keys,
    mut reader: Reader,
    take: &mut impl FnMut(Section),
) -> Result<(), ReadError> {
    let mut file = BlockReader::open(folder, FILE, keys)??;
    loop {
        let piece = file.next()??;
        if piece.is_empty() {
            return Ok(reader.finish()?);
        }
        reader.push(&piece);
        while let Some(section) = reader.next_section()? {
            take(section);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mizuya_cluster::{
        membership::member::{Generation, MemberName},
        protocol::snapshot::Header,
        topology::ClusterId,
    };
    use mizuya_store::clock::Millis;

    const TEMPORARY: &str = "partitions.snapshot.new";
    const CLOCK: Clock = Clock { now: Millis(1), wall: 1_700_000_000_000 };

    fn sections(epoch: u64) -> Vec<Section> {
        let header = Header {
            cluster: ClusterId(1),
            name: MemberName::from("a"),
            generation: Generation(2),
            epoch,
            partitions: 4,
            wall: CLOCK.wall,
        };
        vec![Section::Header(header), Section::End { partitions: 0 }]
    }

    fn load(folder: &Path) -> (Found, Vec<Section>) {
        load_with(folder, &Keys::default())
    }

    fn load_with(folder: &Path, keys: &Keys) -> (Found, Vec<Section>) {
        let mut sections = Vec::new();
        let found = read(
            folder,
            keys,
            CLOCK,
            |header| (header.cluster != ClusterId(1)).then(|| "it is foreign".to_owned()),
            |pass, section| sections.extend((pass == Pass::Load).then_some(section)),
        )
        .unwrap();
        (found, sections)
    }

    #[test]
    fn the_newest_valid_file_is_read() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(load(folder.path()), (Found::Nothing, vec![]));
        for epoch in [1, 2] {
            write(folder.path(), &Keys::default(), sections(epoch).into_iter(), CLOCK).unwrap();
        }
        // Simulate a process that was killed during a write.
        fs::write(folder.path().join(TEMPORARY), b"MIZU").unwrap();
        assert_eq!(load(folder.path()), (Found::Valid, sections(2)));
        assert!(!folder.path().join(TEMPORARY).exists());
        erase(folder.path()).unwrap();
        assert_eq!(load(folder.path()), (Found::Nothing, vec![]));
        erase(folder.path()).unwrap();
    }

    #[test]
    fn a_damaged_file_is_renamed_and_nothing_of_it_is_used() {
        let folder = tempfile::tempdir().unwrap();
        write(folder.path(), &Keys::default(), sections(1).into_iter(), CLOCK).unwrap();
        let path = folder.path().join(FILE);
        let mut bytes = fs::read(&path).unwrap();
        let last = bytes.len() - 1;
        bytes[last] ^= 1;
        fs::write(&path, &bytes).unwrap();
        let (found, given) = load(folder.path());
        let aside = folder.path().join("partitions.snapshot.unreadable");
        let reason = Unreadable::Damaged(bytes.len() as u64);
        assert_eq!(found, Found::Unusable(format!("{reason}; the file was renamed to {}", aside.display())));
        assert_eq!(given, vec![]);
        assert_eq!(fs::read(&aside).unwrap(), bytes);
        assert_eq!(load(folder.path()).0, Found::Nothing);
    }

    #[test]
    fn a_file_that_was_set_aside_is_never_overwritten() {
        let folder = tempfile::tempdir().unwrap();
        let aside = ["unreadable", "unreadable.2", "unreadable.3"].map(|ending| format!("{FILE}.{ending}"));
        for name in &aside {
            fs::write(folder.path().join(FILE), name).unwrap();
            assert!(matches!(load(folder.path()).0, Found::Unusable(said) if said.ends_with(name)));
        }
        for name in &aside {
            assert_eq!(fs::read(folder.path().join(name)).unwrap(), name.as_bytes());
        }
    }

    #[test]
    fn an_encrypted_file_needs_its_key_which_can_be_changed() {
        let folder = tempfile::tempdir().unwrap();
        let keys = |text: &str| {
            let file = folder.path().join("key");
            fs::write(&file, text).unwrap();
            Keys::read(file.to_str()).unwrap()
        };
        let first = "the first random text";
        let second = "the second random text";
        let is_readable = |keys: &Keys| load_with(folder.path(), keys) == (Found::Valid, sections(1));
        write(folder.path(), &Keys::default(), sections(1).into_iter(), CLOCK).unwrap();
        assert_eq!(load_with(folder.path(), &keys(first)), (Found::Locked(Undecrypted::Plaintext), vec![]));
        assert!(is_readable(&keys(first).accepting_plaintext(true)), "it was written before there was a key");
        write(folder.path(), &keys(first), sections(1).into_iter(), CLOCK).unwrap();
        let file = fs::read(folder.path().join(FILE)).unwrap();
        assert!(file.starts_with(b"MIZUYAEN") && !file.windows(8).any(|bytes| bytes == snapshot::MAGIC));
        assert!(is_readable(&keys(&format!("{second}\n{first}\n"))));
        for (wrong, locked) in [(keys(second), Undecrypted::OtherKey), (Keys::default(), Undecrypted::NoKey)] {
            assert_eq!(load_with(folder.path(), &wrong), (Found::Locked(locked), vec![]));
        }
        assert!(is_readable(&keys(first)), "it is still there");
        fs::write(folder.path().join("short"), "secret").unwrap();
        assert!(Keys::read(folder.path().join("short").to_str()).is_err());
        assert!(Keys::read(Some("/no/such/file")).is_err());
    }

    #[test]
    fn a_damaged_byte_in_an_encrypted_file_is_not_taken_for_another_key() {
        let folder = tempfile::tempdir().unwrap();
        let key = folder.path().join("key");
        fs::write(&key, "the first random text").unwrap();
        let keys = Keys::read(key.to_str()).unwrap();
        write(folder.path(), &keys, sections(1).into_iter(), CLOCK).unwrap();
        let path = folder.path().join(FILE);
        let good = fs::read(&path).unwrap();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            for damaged in [&bad[..], &good[..at]] {
                fs::write(&path, damaged).unwrap();
                let (found, given) = load_with(folder.path(), &keys);
                match found {
                    Found::Unusable(_) => assert_eq!(given, vec![], "byte {at}"),
                    Found::Newer(_) => assert_eq!((at, given), (9, vec![]), "only the format's high byte grows"),
                    // The length of the last block doesn't matter if it is too large.
                    Found::Valid => assert_eq!(given, sections(1), "byte {at}"),
                    other => panic!("byte {at}: {other:?}"),
                }
            }
        }
        fs::write(&path, &good).unwrap();
        assert_eq!(load_with(folder.path(), &keys).0, Found::Valid);
    }

    #[test]
    fn the_old_file_is_removed_if_the_new_one_fits_only_without_it() {
        let folder = tempfile::tempdir().unwrap();
        write(folder.path(), &Keys::default(), sections(1).into_iter(), CLOCK).unwrap();
        free_disk_space(folder.path(), sections(2).into_iter(), CLOCK).unwrap();
        assert_eq!(load(folder.path()).0, Found::Valid, "there is room for both");
    }

    #[test]
    fn a_file_of_another_cluster_is_renamed() {
        let folder = tempfile::tempdir().unwrap();
        let mut foreign = sections(1);
        if let Section::Header(header) = &mut foreign[0] {
            header.cluster = ClusterId(2);
        }
        write(folder.path(), &Keys::default(), foreign.into_iter(), CLOCK).unwrap();
        let aside = folder.path().join("partitions.snapshot.unreadable");
        let reason = format!("it is foreign; the file was renamed to {}", aside.display());
        assert_eq!(load(folder.path()), (Found::Unusable(reason), vec![]));
        assert_eq!(load(folder.path()).0, Found::Nothing);
    }

    #[test]
    fn a_write_that_fails_leaves_the_old_file() {
        let folder = tempfile::tempdir().unwrap();
        write(folder.path(), &Keys::default(), sections(1).into_iter(), CLOCK).unwrap();
        fs::create_dir(folder.path().join(TEMPORARY)).unwrap();
        assert!(write(folder.path(), &Keys::default(), sections(2).into_iter(), CLOCK).is_err());
        fs::remove_dir(folder.path().join(TEMPORARY)).unwrap();
        assert_eq!(load(folder.path()), (Found::Valid, sections(1)));
    }
}
