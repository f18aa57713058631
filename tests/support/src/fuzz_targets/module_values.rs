//! The encodings of RedisJSON and RedisBloom, in `RESTORE` and `BF.LOADCHUNK`.

use bytes::Bytes;
use raftcache_core::bloom::FilterChain;
use raftcache_core::rdb::{self, RdbReader, put_string};
use raftcache_core::redis::command_table;
use raftcache_core::redis::plan::{Context, Plan};
use raftcache_core::shard::machine::{Machine, MachineConfig};
use raftcache_core::types::commands::fields::{CacheSettings, Limits};
use raftcache_core::types::{
    Batch, Consistency, Database, Level, Reply, RespValue, ShardAnswer, SlotSet, TransactionStep,
    Write,
};

use super::Target;
use super::rdb_payloads::round_trips;

/// The type byte and the id of a payload, without the byte of the version. An input begins with that byte.
const DOCUMENT_HEAD: &[u8] = b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c";
const FILTER_HEAD: &[u8] = b"\x07\x81\x30\x16\xe5\xa2\x89\xbe\xf8";
const FOOTER_BYTES: usize = 10;

fn payload(head: &[u8], input: &[u8]) -> Vec<u8> {
    let mut payload = [head, input].concat();
    rdb::seal(&mut payload, 9);
    payload
}

struct FilterShard(Machine);

impl FilterShard {
    fn new() -> Self {
        FilterShard(Machine::new(MachineConfig {
            bytes_max: 1 << 20,
            hash_seed: 7,
            versions_from: 0,
            migrations_after: Default::default(),
            owned: SlotSet::all(),
            level: Level::MAX,
        }))
    }

    /// Runs the words of `line` with `more` arguments. `None` for an error.
    fn run(&mut self, line: &str, more: &[&[u8]]) -> Option<RespValue> {
        let words = line.split(' ').map(str::as_bytes).chain(more.iter().copied());
        let args = Vec::from_iter(words.map(Bytes::copy_from_slice));
        let (limits, consistency) = (&Limits::default(), Consistency::Linearizable);
        let context = Context { limits, now_ms: 0, consistency, database: Database::ZERO };
        let plan = command_table::resolve(&args)?.ok()?.plan(&args, &context).ok()?;
        let Plan::Step { step, render } = plan else { panic!("{line} is one step") };
        let mut replies = Vec::new();
        match step {
            TransactionStep::Write(mut command) => {
                command.stamp(limits, &CacheSettings::default());
                let batch = Batch { writes: vec![Write::from(command)], ..Batch::default() };
                self.0.apply(&batch, &mut replies);
            }
            TransactionStep::Read(query) => {
                replies.push(Reply::Read(Box::new(self.0.read(&query, 0).ok()?)));
            }
        }
        let reply = render(ShardAnswer::from(replies.pop()?).into_result());
        (!matches!(reply, RespValue::Error(_))).then_some(reply)
    }

    /// Whatever its parameters, the filter `f` finds each item that it took, and its payload loads again.
    fn check_filter(&mut self) -> Option<Bytes> {
        self.run("BF.INFO f", &[]);
        let mut items = vec![&b"a"[..], b"bb", b"", b"a longer item"];
        items.retain(|item| self.run("BF.ADD f", &[item]).is_some());
        for item in items {
            let found = self.run("BF.EXISTS f", &[item]).map(RespValue::expanded);
            assert_eq!(found, Some(RespValue::Bool(true)));
        }
        let RespValue::Bulk(payload) = self.run("DUMP f", &[])? else { return None };
        assert!(round_trips(&payload));
        Some(payload)
    }
}

pub fn documents() -> Target {
    let sound: [&[u8]; 6] = [
        b"\x00\x02\x20\x02\x01\x02\x40\x80\x05\x01k\x02\x40\x40\x02\x05\x02\x01\x02\x02\x05\x02\"\n\
          \x02\x08\x02\x07\x02\x10\x05\xc0\x01\x02\x04\x04\0\0\0\0\0\0\xf8\x3f\x00",
        b"\x02\x05\x04true\x02\x01\x05\x01k\x05\x01i\x00",
        b"\x03\x05\x17{\"a\":[1,-2.5e3,\"\\n\",0]}\x00",
        b"\x03\x05\xc3\x0b\x41\x0d\x02[1,\xe0\xff\x01\x002\x00]\x00",
        b"\x04\x05\x0f\xa2\x61z\x84\xf6\xf5\x26\xf9\x40\x00\x61a\x62\"\n\x00",
        b"\x04\x05\x0d\x82\xd8\x4d\x42\x00\x01\xd8\x55\x44\x9a\x99\x99\x3e\x00",
    ];
    Target::new(sound, |input| round_trips(&payload(DOCUMENT_HEAD, input)))
}

pub fn filters() -> Target {
    let sound = ["BF.RESERVE f 0.01 1", "BF.RESERVE f 0.1 50 NONSCALING"].map(|line| {
        let mut shard = FilterShard::new();
        let dumped = shard.run(line, &[]).and_then(|_| shard.check_filter()).expect(line);
        dumped.slice(FILTER_HEAD.len()..dumped.len() - FOOTER_BYTES)
    });
    Target::new(sound, |input| {
        let payload = payload(FILTER_HEAD, input);
        round_trips(&payload) && {
            let mut shard = FilterShard::new();
            shard.run("RESTORE f 0", &[&payload]).and_then(|_| shard.check_filter()).is_some()
        }
    })
}

/// An input is iterators and chunks in turn, as strings of RDB.
pub fn filter_chunks() -> Target {
    let sound = [(1, 2), (200, 0)].map(|(capacity, expansion)| {
        let chain = FilterChain::reserve(0.01, capacity, expansion).expect("a small filter");
        let (half, mut input) = (chain.bytes() as usize / 2, Vec::new());
        let chunks = [chain.to_header(), vec![0; half], vec![0x11; half]];
        for (number, chunk) in chunks.iter().enumerate() {
            put_string(&mut input, (1 + number * half).to_string().as_bytes());
            put_string(&mut input, chunk);
        }
        input
    });
    Target::new(sound, |input| {
        let (mut input, mut shard) = (RdbReader::new(input, 1 << 20), FilterShard::new());
        let mut has_loaded = false;
        while let (Ok(iterator), Ok(chunk)) = (input.string(), input.string()) {
            has_loaded |= shard.run("BF.LOADCHUNK f", &[&iterator, &chunk]).is_some();
        }
        has_loaded && shard.check_filter().is_some()
    })
}
