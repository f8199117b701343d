//! Volumes that released builds wrote open whole. `tests/volumes/README.md` says how to add those of a new format.

use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
};

use mizuya_cluster::protocol::snapshot::FORMAT;
use mizuya_settings::{Mode, Settings};
use mizuya_testkit::{Client, Cluster, Process};

use crate::compression::{row, write_rows};

/// The year 2100, in Unix milliseconds.
const EXPIRY: u64 = 4_102_444_800_000;
/// More than one section of a snapshot holds.
const LARGE_HASH_FIELDS: usize = 1500;
const FIRST_FORMAT_WITH_COMPRESSION: u16 = 3;
const COMPRESSED_ROWS: u64 = 20;
const SNAPSHOT: &str = "partitions.snapshot";

/// Commands that were sent before the volumes were written. They must work on every recorded release.
const WRITES: &str = r#"
    SET string value
    SET empty ""
    SET "binary\x00\xff" "\x00\r\n\xff"
    INCRBY number 42
    SET string:expiring value PXAT EXPIRY
    SET expired value PX 3000
    SET deleted value
    DEL deleted
    SETBIT bits 100 1
    PFADD visitors a b c
    HSET hash a 1 b 2
    HSET hash:fields lasting 1 expiring 2
    HPEXPIREAT hash:fields EXPIRY FIELDS 1 expiring
    SADD set a b c
    ZADD sorted 2.5 b -1 a inf c
    RPUSH list a b a
    RPUSH list:expiring a
    PEXPIREAT list:expiring EXPIRY
    SET tagged:valid value TAGS valid
    SET tagged:invalid value TAGS invalid
    INVALIDATETAG invalid
    SET group:invalid value
    INVALIDATEPREFIX group:
    SET group:valid value
    DM.PUT olric key value
    SELECT 5
    SET string other
    SELECT 0"#;

/// Commands, and their replies after [`WRITES`].
const READS: [(&str, &str); 23] = [
    ("GET string", "$5 value"),
    ("TTL string", ":-1"),
    ("GET empty", "$0"),
    (r#"GET "binary\x00\xff""#, "$4 \0 \u{fffd}"),
    ("INCR number", ":43"),
    ("GET string:expiring", "$5 value"),
    ("EXISTS expired deleted tagged:invalid group:invalid", ":0"),
    ("BITPOS bits 1", ":100"),
    ("PFCOUNT visitors", ":3"),
    ("HMGET hash a b", "*2 $1 1 $1 2"),
    ("HMGET hash:fields lasting expiring", "*2 $1 1 $1 2"),
    ("HTTL hash:fields FIELDS 1 lasting", "*1 :-1"),
    ("SMISMEMBER set a b c d", "*4 :1 :1 :1 :0"),
    ("ZRANGE sorted 0 -1 WITHSCORES", "*6 $1 a $2 -1 $1 b $3 2.5 $1 c $3 inf"),
    ("LRANGE list 0 -1", "*3 $1 a $1 b $1 a"),
    ("LRANGE list:expiring 0 -1", "*1 $1 a"),
    ("EXISTS tagged:valid group:valid", ":2"),
    ("INVALIDATETAG valid", "+OK"),
    ("EXISTS tagged:valid", ":0"),
    ("DM.GET olric key", "$5 value"),
    ("SELECT 5", "+OK"),
    ("GET string", "$5 other"),
    ("SELECT 0", "+OK"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layout {
    /// Three members with two copies.
    Plain,
    /// One node in mode `single`, with `data_key`.
    Encrypted,
}

impl Layout {
    const ALL: [Self; 2] = [Self::Plain, Self::Encrypted];

    fn members(self) -> u8 {
        if self == Self::Plain { 3 } else { 1 }
    }

    fn recorded(self, format: u16, member: u8) -> PathBuf {
        volumes().join(format!("format-{format}/{self:?}-{member}").to_lowercase())
    }

    /// Describes the cluster. Its subnet is fixed, because a volume names its members by their addresses.
    fn cluster(self, format: u16) -> Cluster {
        let subnet = format as u8 * 10 + self as u8;
        Cluster::in_fixed_subnet(self.members(), subnet).with_volumes().with(move |settings| {
            let settings = Settings { partitions: 8, ..settings };
            if self == Self::Plain {
                return settings;
            }
            let data_key = Some(volumes().join("key").display().to_string());
            Settings { mode: Mode::Single, peers: Vec::new(), data_key, ..settings }
        })
    }

    /// Describes the cluster, and gives it copies of the recorded volumes.
    fn restored(self, format: u16) -> Cluster {
        let cluster = self.cluster(format);
        (1..=self.members()).for_each(|member| copy_files(&self.recorded(format, member), &cluster.volume(member)));
        cluster
    }
}

fn volumes() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/volumes")
}

fn files(folder: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let entries = fs::read_dir(folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths.into_iter().map(|path| (path.file_name().unwrap().into(), fs::read(path).unwrap())).collect()
}

fn copy_files(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for (name, content) in files(from) {
        fs::write(to.join(name), content).unwrap();
    }
}

fn stop_together(cluster: &mut Cluster) {
    let members: Vec<u8> = cluster.running().collect();
    for member in &members {
        cluster.terminate(*member);
    }
    for member in members {
        assert!(cluster.exited(member).success());
    }
}

fn large_hash() -> impl Iterator<Item = (String, String)> {
    (0..LARGE_HASH_FIELDS).map(|field| (format!("field-{field}"), format!("{field:040}")))
}

fn send(client: &mut Client, commands: &str) {
    for command in commands.trim().lines() {
        let reply = client.ask(command);
        assert!(!reply.starts_with('-'), "{command}: {reply}");
    }
}

/// Writes the volumes of `format` with the program in `MIZUYA_TEST_NODE`.
fn record(format: u16, layout: Layout) {
    let mut cluster = layout.cluster(format);
    if format >= FIRST_FORMAT_WITH_COMPRESSION {
        let maps = || serde_json::from_str(r#"[{"rules": [{"prefix": "row:", "compress": true}]}]"#).unwrap();
        cluster.configure(move |settings| Settings { maps: maps(), max_memory: Some(128 << 20), ..settings });
    }
    let mut cluster = cluster.started();
    let client = &mut cluster.client(1);
    if format >= FIRST_FORMAT_WITH_COMPRESSION {
        for member in cluster.running() {
            cluster.until(member, "a trained dictionary", |status| {
                write_rows(&mut cluster.client(1), 0..20_000);
                status.compression[0].ratio().is_some_and(|ratio| ratio > 2.0)
            });
        }
        send(client, "FLUSHALL");
        (0..COMPRESSED_ROWS).for_each(|number| send(client, &format!("SET row:{number} {}", row(number))));
    }
    large_hash().for_each(|(field, value)| send(client, &format!("HSET hash:large {field} {value}")));
    send(client, &WRITES.replace("EXPIRY", &EXPIRY.to_string()));
    stop_together(&mut cluster);
    for member in 1..=layout.members() {
        copy_files(&cluster.volume(member), &layout.recorded(format, member));
    }
}

fn assert_whole(cluster: &Cluster, format: u16) {
    let client = &mut cluster.client(1);
    for (command, expected) in READS {
        assert_eq!(client.ask_text(command), expected, "format {format}: {command}");
    }
    for command in
        ["PEXPIRETIME string:expiring", "PEXPIRETIME list:expiring", "HPEXPIRETIME hash:fields FIELDS 1 expiring"]
    {
        let expiry: u64 = client.ask_text(command).rsplit(':').next().unwrap().parse().unwrap();
        assert!(expiry.abs_diff(EXPIRY) < 1000, "format {format}: {command}: {expiry}");
    }
    let fields = client.ask_strings("HGETALL hash:large");
    let fields: BTreeMap<_, _> = fields.chunks(2).map(|pair| (pair[0].clone(), pair[1].clone())).collect();
    assert!(fields == large_hash().collect(), "format {format}: {} fields", fields.len());
    for number in (0..COMPRESSED_ROWS).filter(|_| format >= FIRST_FORMAT_WITH_COMPRESSION) {
        assert_eq!(client.ask_strings(&format!("GET row:{number}")), [row(number)]);
    }
    assert_eq!(cluster.total("mizuya_lost_partitions_total"), 0, "format {format}");
}

/// Also fails if a new format has no recorded volumes.
#[test]
fn the_volumes_of_every_format_open_whole() {
    if let Ok(format) = env::var("RECORD_VOLUMES") {
        for layout in Layout::ALL {
            record(format.parse().unwrap(), layout);
        }
        return;
    }
    for format in 1..=FORMAT {
        let snapshot = fs::read(Layout::Plain.recorded(format, 1).join(SNAPSHOT)).unwrap();
        assert_eq!(snapshot[8..10], format.to_le_bytes());
        for layout in Layout::ALL {
            let mut cluster = layout.restored(format).started();
            assert_whole(&cluster, format);
            // Undo the changes of `READS`, and read the same keys from the files of this build.
            send(&mut cluster.client(1), "DECR number\nSET tagged:valid value TAGS valid");
            stop_together(&mut cluster);
            assert_whole(&cluster.started(), format);
        }
    }
}

#[test]
fn a_snapshot_that_has_lost_its_topology_is_kept() {
    let cluster = Layout::Encrypted.restored(FORMAT);
    let volume = cluster.volume(1);
    let snapshot = fs::read(volume.join(SNAPSHOT)).unwrap();
    for file in ["table", "table.copy"] {
        fs::remove_file(volume.join(file)).unwrap();
    }
    let mut cluster = cluster.started();
    stop_together(&mut cluster);
    assert!(fs::read(volume.join("unserved").join(SNAPSHOT)).unwrap() == snapshot);
}

#[test]
fn a_node_refuses_the_files_of_a_newer_release_and_changes_none_of_them() {
    for (layout, file) in [(Layout::Plain, SNAPSHOT), (Layout::Encrypted, SNAPSHOT), (Layout::Plain, "table")] {
        let cluster = layout.restored(FORMAT);
        let path = cluster.volume(1).join(file);
        let mut content = fs::read(&path).unwrap();
        // In each file, the format follows eight magic bytes.
        content[8] += 1;
        fs::write(&path, &content).unwrap();
        let before = files(&cluster.volume(1));
        let mut node = Process::start(&cluster.settings_of(1));
        assert_eq!(node.exited().code(), Some(1));
        let log = node.log();
        assert!(log.contains("a newer release wrote") && log.contains(&format!("has format {}", content[8])), "{log}");
        assert!(files(&cluster.volume(1)) == before, "{layout:?} {file}");
    }
}
