//! The file with the newest topology that this member has accepted (rule S2, writes to the volume).
//!
//! ```text
//! "MIZUYATB" format:u16 topology crc:u32      little-endian; the topology is protobuf; CRC-32C of everything before it
//! ```
//!
//! A snapshot is useless without this file, so a stopping node leaves a backup copy next to it. The next process
//! removes the copy before it writes its first topology.

use std::{fs, io, path::Path};

use bytes::{BufMut, Bytes, BytesMut};
use crc::{CRC_32_ISCSI, Crc};
use mizuya_cluster::{protocol::codec, topology::Topology};
use mizuya_wire::peer as wire;
use prost::Message;

use super::{
    atomic_file::{remove, replace, set_aside, try_replace, unlink},
    outdated,
};

const FILE: &str = "table";
const COPY: &str = "table.copy";
const MAGIC: &[u8; 8] = b"MIZUYATB";
const FORMAT: u16 = 1;
const CRC: Crc<u32> = Crc::<u32>::new(&CRC_32_ISCSI);

/// Why a file cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Unreadable {
    #[error("it is not a topology file")]
    OtherFile,
    #[error("the file has format {0}, and this release reads up to format {FORMAT}")]
    NewerFormat(u16),
    #[error("it is damaged")]
    Damaged,
}

/// Replaces the topology. The new one is on disk when this returns.
pub(super) fn write(folder: &Path, topology: &Topology) -> io::Result<()> {
    replace(folder, FILE, |file| io::Write::write_all(file, &encode(topology)))?;
    outdated::remove_note(folder);
    Ok(())
}

/// Removes the previous process's backup copy. Call this before writing the first topology.
pub(super) fn remove_copy(folder: &Path) -> io::Result<()> {
    unlink(folder, COPY)
}

/// Writes the backup copy. Call this at shutdown.
pub(super) fn copy(folder: &Path) -> io::Result<()> {
    match fs::read(folder.join(FILE)) {
        // The node was never a member.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        content => replace(folder, COPY, |file| io::Write::write_all(file, &content?)),
    }
}

/// Tests whether a topology could be written, without changing the file.
pub(super) fn try_write(folder: &Path, topology: &Topology) -> io::Result<()> {
    try_replace(folder, FILE, &encode(topology))
}

fn encode(topology: &Topology) -> BytesMut {
    let mut bytes = BytesMut::new();
    bytes.put_slice(MAGIC);
    bytes.put_u16_le(FORMAT);
    bytes.put_slice(&codec::topology_out(topology).encode_to_vec());
    let sum = CRC.checksum(&bytes);
    bytes.put_u32_le(sum);
    bytes
}

/// Returns the formats, for the user, if a newer release wrote the file. [`read`] would set such a file aside.
pub(super) fn newer_format(folder: &Path) -> Option<String> {
    let error = decode(&fs::read(folder.join(FILE)).ok()?).err()?;
    matches!(error, Unreadable::NewerFormat(_)).then(|| error.to_string())
}

/// Reads the topology. Returns `None` if there is none, or it is marked as outdated. The error says why the file is
/// unusable, and what was done with it.
pub(super) fn read(folder: &Path) -> Result<Option<Topology>, String> {
    let read = read_file(folder, FILE);
    if read.is_err()
        && let Ok(Some(topology)) = read_file(folder, COPY)
    {
        tracing::warn!("the topology on the volume is damaged; using its copy");
        return Ok(Some(topology));
    }
    read.map_err(|reason| format!("the topology on the volume can't be used: {reason}; {}", set_aside(folder, FILE)))
}

fn read_file(folder: &Path, name: &str) -> Result<Option<Topology>, String> {
    let bytes = match fs::read(folder.join(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other.map_err(|error| error.to_string())?,
    };
    if outdated::is_noted(folder, &bytes) {
        tracing::warn!("ignoring the volume's outdated contents: the volume could not be written before the restart");
        return Ok(None);
    }
    decode(&bytes).map(Some).map_err(|reason| reason.to_string())
}

/// Removes the topology file, or marks it as outdated if that fails, so that no later process trusts it.
pub(super) fn erase(folder: &Path) -> io::Result<()> {
    if unlink(folder, COPY).and_then(|()| remove(folder, FILE)).is_ok() {
        return Ok(());
    }
    match fs::read(folder.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        content => outdated::note(folder, content.ok().as_deref()),
    }
}

fn decode(bytes: &[u8]) -> Result<Topology, Unreadable> {
    let rest = bytes.strip_prefix(MAGIC).ok_or(Unreadable::OtherFile)?;
    let (format, rest) = rest.split_first_chunk().ok_or(Unreadable::Damaged)?;
    let format = u16::from_le_bytes(*format);
    if format > FORMAT {
        return Err(Unreadable::NewerFormat(format));
    }
    let (body, sum) = rest.split_last_chunk().ok_or(Unreadable::Damaged)?;
    if CRC.checksum(&bytes[..bytes.len() - sum.len()]) != u32::from_le_bytes(*sum) {
        return Err(Unreadable::Damaged);
    }
    let topology = wire::Topology::decode(Bytes::copy_from_slice(body)).map_err(|_| Unreadable::Damaged)?;
    codec::topology_in(topology).map_err(|_| Unreadable::Damaged)
}

#[cfg(test)]
mod tests {

    use super::*;
    use mizuya_cluster::topology::{Assignment, Ballot, ClusterId, LiveSettings};

    fn topology(counter: u64) -> Topology {
        Topology {
            cluster: ClusterId(7),
            ballot: Ballot { counter, proposer: 3 },
            hash_seed: 1,
            live: LiveSettings::default(),
            quorum: 1,
            next_member: 2,
            members: Vec::new(),
            partitions: vec![Assignment::default(); 4],
            closed: false,
            queued_builds: 0,
        }
    }

    #[test]
    fn the_last_topology_written_is_read() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(read(folder.path()), Ok(None));
        write(folder.path(), &topology(1)).unwrap();
        write(folder.path(), &topology(2)).unwrap();
        try_write(folder.path(), &topology(3)).unwrap();
        assert_eq!(read(folder.path()), Ok(Some(topology(2))));
        erase(folder.path()).unwrap();
        assert_eq!(read(folder.path()), Ok(None));
    }

    #[test]
    fn a_damaged_file_is_replaced_by_the_copy_of_the_same_run_only() {
        let folder = tempfile::tempdir().unwrap();
        write(folder.path(), &topology(1)).unwrap();
        copy(folder.path()).unwrap();
        fs::write(folder.path().join(FILE), "").unwrap();
        assert_eq!(read(folder.path()), Ok(Some(topology(1))));
        remove_copy(folder.path()).unwrap();
        write(folder.path(), &topology(2)).unwrap();
        fs::write(folder.path().join(FILE), "").unwrap();
        assert!(read(folder.path()).is_err());
        assert_eq!(read(folder.path()), Ok(None), "it was set aside");
    }

    #[test]
    fn a_file_that_is_noted_as_out_of_date_is_not_believed_until_it_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        write(folder.path(), &topology(1)).unwrap();
        let old = fs::read(folder.path().join(FILE)).unwrap();
        outdated::note(folder.path(), Some(&old)).unwrap();
        assert_eq!(read(folder.path()), Ok(None));
        write(folder.path(), &topology(2)).unwrap();
        assert_eq!(read(folder.path()), Ok(Some(topology(2))));
        fs::write(folder.path().join(FILE), &old).unwrap();
        assert_eq!(read(folder.path()), Ok(Some(topology(1))), "the note is gone");
        outdated::note(folder.path(), None).unwrap();
        assert_eq!(read(folder.path()), Ok(None));
        outdated::remove_note(folder.path());
    }

    #[test]
    fn a_damaged_or_cut_file_is_renamed() {
        let folder = tempfile::tempdir().unwrap();
        write(folder.path(), &topology(1)).unwrap();
        let good = fs::read(folder.path().join(FILE)).unwrap();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert!(decode(&bad).is_err(), "byte {at}");
            assert!(decode(&good[..at]).is_err(), "cut at {at}");
        }
        fs::write(folder.path().join(FILE), &good[..20]).unwrap();
        assert_eq!(newer_format(folder.path()), None);
        let said = read(folder.path()).unwrap_err();
        assert!(said.contains("damaged") && said.contains("table.unreadable"), "{said}");
        assert_eq!(fs::read(folder.path().join("table.unreadable")).unwrap(), good[..20]);
        assert_eq!(read(folder.path()), Ok(None));
    }
}
