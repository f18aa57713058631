use std::fs;

use flate2::Compression;
use flate2::write::GzEncoder;
use raftcache_core::rdb::{RdbReader, RdbType, put_string};

use super::*;

/// Commands that commas separate, in RESP.
fn log(lines: &str) -> Vec<u8> {
    let command = |line: &str| {
        let words = line.split_whitespace().map(|word| format!("${}\r\n{word}\r\n", word.len()));
        format!("*{}\r\n{}", words.clone().count(), words.collect::<String>())
    };
    lines.split(',').map(command).collect::<String>().into_bytes()
}

/// Each key is in database 0, has the value 1, and expired 5 ms after the Unix epoch.
fn snapshot(is_aof_base: bool, keys: &str) -> Vec<u8> {
    let mut file = format!("REDIS0010_\x08aof-base\x01{}", u8::from(is_aof_base)).into_bytes();
    file[9] = 0xfa;
    for key in keys.split_whitespace() {
        file.extend(b"\xfc\x05\0\0\0\0\0\0\0\0");
        put_string(&mut file, key.as_bytes());
        put_string(&mut file, b"1");
    }
    [&file[..], b"\xff\0\0\0\0\0\0\0\0"].concat()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

/// `DATABASE:KEY=VALUE@DEADLINE`. A collection shows its type, and a failed key `!`.
fn describe(key: RdbKey) -> String {
    let value = match &key.value {
        Ok((RdbType::String, bytes)) => {
            RdbReader::new(bytes, 99).string().unwrap().escape_ascii().to_string()
        }
        Ok((layout, _)) => format!("{layout:?}"),
        Err(_) => "!".to_owned(),
    };
    let deadline = key.expire_at_ms.map(|ms| format!("@{ms}")).unwrap_or_default();
    format!("{}:{}={value}{deadline}", key.database, key.key.escape_ascii())
}

/// The keys that an import would write, and its notes.
fn read(path: &Path) -> Result<(String, String), String> {
    let read = || {
        let files = CheckedFiles::open(path)?;
        let mut progress = Progress::Lines { out: Box::new(io::sink()), last_line: String::new() };
        let replay = FileReplay::run(&files, &mut progress)?;
        let mut keys = Vec::from_iter(replay.changed_keys().map(describe));
        if let Some(mut snapshot) = files.snapshot()? {
            while let Some(item) = snapshot.next_item()? {
                let RdbItem::Key(key) = item else { continue };
                keys.extend(replay.unchanged(key).map(describe));
            }
        }
        keys.sort();
        let notes = Vec::from_iter(files.notes.iter().chain(&replay.warnings).cloned());
        anyhow::Ok((keys.join(" "), notes.join("\n")))
    };
    read().map_err(|error| format!("{error:#}"))
}

fn read_bytes(bytes: &[u8]) -> Result<(String, String), String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, bytes).unwrap();
    read(file.path())
}

fn keys_after(snapshot_keys: &str, lines: &str) -> String {
    read_bytes(&[snapshot(false, snapshot_keys), log(lines)].concat()).unwrap().0
}

#[test]
fn no_key_expires_before_the_last_command() {
    let lines = "PERSIST a, INCR b, RENAME c d, PEXPIREAT d 9, SET f 1 PXAT 7, APPEND f 2, HSET h x 1, \
        HPEXPIREAT h 3 FIELDS 1 x, HPERSIST h FIELDS 1 x";
    assert_eq!(keys_after("a b c e", lines), "0:a=1 0:b=2@5 0:d=1@9 0:e=1@5 0:f=12@7 0:h=Hash");
}

#[test]
fn a_relative_time_counts_from_the_import() {
    let keys = keys_after("a", "EXPIRE a 100, SETEX b 100 1, SET c ex PX 100000, GETEX c EX 100");
    let deadlines =
        keys.split(' ').map(|key| key.split_once('@').unwrap().1.parse::<u64>().unwrap());
    assert_eq!(deadlines.filter(|ms| *ms > 1_700_000_000_000).count(), 3, "{keys}");
}

#[test]
fn flushes_and_swaps_reach_the_keys_that_no_command_names() {
    for (lines, expected) in [
        ("SWAPDB 0 3, SET a 2, MOVE a 5, SELECT 3, COPY a c DB 0", "0:c=1@5 3:a=1@5 3:b=1@5 5:a=2"),
        ("SWAPDB 0 1, SWAPDB 1 2, SET c 2, FLUSHDB", "2:a=1@5 2:b=1@5"),
        ("INCR a, SWAPDB 0 1, SET c 2, SELECT 1, FLUSHDB", "0:c=2"),
        ("INCR a, FLUSHALL ASYNC, INCR a", "0:a=1"),
    ] {
        assert_eq!(keys_after("a b", lines), expected, "{lines}");
    }
}

#[test]
fn a_sort_reads_keys_that_it_does_not_name() {
    let lines = "RPUSH l a, SORT l BY nosort GET w* STORE s, LMOVE s t LEFT LEFT, SORT t BY nosort GET x* STORE u";
    let file = [snapshot(false, "wa"), log(&format!("SET x1 found, {lines}"))].concat();
    let path = tempfile::NamedTempFile::new().unwrap();
    fs::write(&path, file).unwrap();
    let files = CheckedFiles::open(path.path()).unwrap();
    let mut progress = Progress::Lines { out: Box::new(io::sink()), last_line: String::new() };
    let replay = FileReplay::run(&files, &mut progress).unwrap();
    let sorted = replay.changed_keys().find(|key| key.key == "u").unwrap();
    assert_eq!(sorted.value, Ok((RdbType::List, "\x01\x05found".into())));
}

#[test]
fn a_key_with_an_unknown_value_fails_until_it_is_replaced() {
    let lines = "VADD a x, VADD b x, VADD c x, COPY a d, DEL b, SET c 2, SET e 1 NEW, SELECT 16, SET f 1, SET g 1, DEL g";
    assert_eq!(keys_after("", lines), "0:a=! 0:c=2 0:d=! 0:e=! 16:f=!");
    let error = read_bytes(&log("SET a 1, TS.ADD a 1 1")).unwrap_err();
    assert!(error.contains("at byte 27: raftcache cannot replay TS.ADD"), "{error}");
}

#[test]
fn a_range_of_names_is_replayed_only_where_its_result_is_defined() {
    let lines = "ZADD same 1 a 1 b, ZADD mixed 2 a 1 b, ZRANGESTORE part mixed [a [a BYLEX, \
        ZREMRANGEBYLEX same [a [a, ZREMRANGEBYLEX absent - +";
    assert_eq!(keys_after("", lines), "0:mixed=SortedSet 0:part=! 0:same=SortedSet");
}

#[test]
fn a_result_that_depends_on_the_order_in_the_server_fails() {
    let search = "g FROMLONLAT 1 1 BYRADIUS 500 km COUNT 1";
    let lines = format!(
        "GEOADD g 1 1 a 2 2 b, GEOSEARCHSTORE first {search} ANY, GEOSEARCHSTORE near {search}"
    );
    assert_eq!(keys_after("", &lines), "0:first=! 0:g=SortedSet 0:near=SortedSet");
    let lines = "RPUSH l a b, SORT l ALPHA STORE names, SORT l BY w* ALPHA STORE ties";
    assert_eq!(keys_after("", lines), "0:l=List 0:names=List 0:ties=!");
}

#[test]
fn a_cut_leaves_out_the_last_command_or_transaction_and_warns() {
    let parts =
        [log("SET a 1"), b"#TS:1\r\n".to_vec(), log("MULTI, INCR a, FLUSHALL, SET b 2, EXEC")];
    let (file, first) = (parts.concat(), parts[0].len());
    for length in first..file.len() {
        let (keys, notes) = read_bytes(&file[..length]).unwrap();
        let is_whole = length == first || length == first + parts[1].len();
        assert_eq!((&*keys, notes.contains("left out")), ("0:a=1", !is_whole), "{length}");
    }
    assert_eq!(read_bytes(&file).unwrap(), ("0:b=2".to_owned(), String::new()));
}

#[test]
fn gzip_and_the_mark_of_a_transfer_are_read() {
    let file = snapshot(false, "a");
    let marked = [&file[..], &[b'e'; 40]].concat();
    for bytes in [gzip(&file), [gzip(&marked[..9]), gzip(&marked[9..])].concat(), marked] {
        assert_eq!(read_bytes(&bytes).unwrap().0, "0:a=1@5");
    }
}

#[test]
fn a_refusal_names_its_cause() {
    let (file, commands) = (snapshot(false, "a"), log("SET a 1"));
    for (bytes, cause) in [
        (Vec::new(), "the file is empty"),
        (b"SET a 1\n".to_vec(), "neither as an RDB file nor"),
        (b"\x28\xb5\x2f\xfd".to_vec(), "compressed with zstd"),
        (gzip(&[&[b'x'; 257][..], b"ustar"].concat()), "a tar archive"),
        (gzip(&file)[..20].to_vec(), "cannot unpack gzip"),
        ([&file[..], &[b'e'; 41]].concat(), "follows the end"),
        ([&commands[..], &[0; 9]].concat(), "at byte 27 is damaged"),
        ([&commands[..], b"*1\r\n$1\r\nabc", &commands[..]].concat(), "at byte 27 is damaged"),
        ([&b"*1\r\n$900\r\nabc\r\n"[..], &commands[..]].concat(), "reaches over later commands"),
        (snapshot(true, "a"), "name the whole directory"),
    ] {
        let error = read_bytes(&bytes).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn any_file_of_a_directory_stands_for_all() {
    let dir = tempfile::tempdir().unwrap();
    let manifest = "file x.1.base.rdb seq 1 type h\nfile x.2.base.rdb seq 2 type b\n\
        file x.2.incr.aof seq 2 type i\nfile x.3.incr.aof seq 3 type i\n";
    let files = [
        ("x.manifest", manifest.into()),
        ("x.1.base.rdb", snapshot(true, "old")),
        ("x.2.base.rdb", snapshot(true, "a")),
        ("x.2.incr.aof", log("INCR a, SELECT 1, SET b 1")),
        ("x.3.incr.aof.gz", gzip(&log("INCR a"))),
    ];
    files.iter().for_each(|(name, bytes)| fs::write(dir.path().join(name), bytes).unwrap());
    for name in files.iter().map(|(name, _)| *name).chain([""]) {
        assert_eq!(read(&dir.path().join(name)).unwrap().0, "0:a=3@5 1:b=1", "{name}");
    }
    let refusal = || read(&dir.path().join("x.2.base.rdb")).unwrap_err();
    fs::write(dir.path().join("x.2.incr.aof"), log("MULTI, INCR a")).unwrap();
    assert!(refusal().contains("x.2.incr.aof: it ends inside a transaction"), "{}", refusal());
    fs::remove_file(dir.path().join("x.2.incr.aof")).unwrap();
    assert!(refusal().contains("the manifest lists"), "{}", refusal());
    fs::write(dir.path().join("x.manifest"), "file x.2.base.rdb seq 2 type b").unwrap();
    assert!(refusal().contains("x.3.incr.aof.gz has later writes"), "{}", refusal());
    fs::write(dir.path().join("x.manifest"), "file x.2").unwrap();
    assert!(refusal().contains("line 1"), "{}", refusal());
    fs::remove_file(dir.path().join("x.manifest")).unwrap();
    assert!(refusal().contains("name the whole directory"), "{}", refusal());
    fs::write(dir.path().join("only.manifest"), "file x.2.base.rdb seq 1 type b").unwrap();
    assert!(refusal().contains("file x.3.incr.aof seq 3 type i"), "{}", refusal());
    fs::remove_file(dir.path().join("x.3.incr.aof.gz")).unwrap();
    assert_eq!(read(dir.path()).unwrap().0, "0:a=1@5");
}

#[test]
fn a_filter_that_may_lack_an_item_fails() {
    let lines = "JSON.MSET a $ [] b $ 1, JSON.ARRAPPEND a $ 1, BF.MADD c 1 2, \
        BF.INSERT full CAPACITY 1 NONSCALING ITEMS 1 2 3, \
        BF.INSERT valkey CAPACITY 9 TIGHTENING 0.5 SEED x ITEMS 1, BF.ADD valkey 2";
    assert_eq!(keys_after("", lines), "0:a=Json 0:b=Json 0:c=Bloom 0:full=! 0:valkey=!");
}

#[test]
fn an_emptied_document_is_named() {
    let lines =
        "JSON.MSET a $ [1] b $ [1] c $ [[1]], JSON.FORGET a $[0], JSON.DEL b $, JSON.DEL c $[0][0]";
    assert_eq!(keys_after("", lines), "0:a=! 0:c=Json");
}

#[test]
fn a_command_on_a_search_index_is_skipped_unless_it_changes_keys() {
    let lines = "_FT._CREATEIFNX i ON HASH SCHEMA t TEXT, SET a 1, FT.CREATE j SCHEMA t TEXT, \
        FT._ALTERIFNX i SCHEMA ADD u TAG, _FT._ALIASADDIFNX k i, ft.dropindex j, FT.DROP l KEEPDOCS, \
        MULTI, SET b 1, DEL b, _FT._DROPINDEXIFX i _FORCEKEEPDOCS, EXEC, FT.SUGADD s word 1";
    let (keys, notes) = read_bytes(&log(lines)).unwrap();
    assert_eq!((&*keys, notes.lines().count()), ("0:a=1 0:s=!", 7), "{notes}");
    assert!(notes.contains("warning: FT.CREATE j is skipped"), "{notes}");
    for line in ["FT._DROPINDEXIFX i DD", "FT.DROP i", "_FT._DROPIFX i", "FT.DEL i a"] {
        assert!(read_bytes(&log(line)).unwrap_err().contains("cannot replay"), "{line}");
    }
}
