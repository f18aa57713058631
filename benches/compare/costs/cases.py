"""The cases, by kind of value. One line is one operation: a command, or a few that leave the state as it was.

| in a line | stands for |
| --- | --- |
| `<key>` | a copy of the value. Writes change only a small part of it before it is replaced |
| `<other>` | an equal value, which is only read |
| `<new>`, `<far>` | a key to write in the same shard, and in another one |
| `<i>`, `<member>` | the number of an element, and its name. Each operation has another |
| `<byte>`, `<bit>` | the offset of that element of a string |
| `<j>` | the number of earlier operations on this copy |
| `<n>`, `<half>`, `<last>` | the size, half of it, and the number of elements that a trim of one more keeps |
| `<under_half>` | a little less than half. From half on, a sorted set removes a range in another way |
| `<unique>` | a number that no other operation has |
| `@members` and others | the arguments that `values.words` names |
| `@payload` | the value's `DUMP` |

Notes follow ` # `:

| note | meaning |
| --- | --- |
| `consumes` | The operation needs a new value, or a new keyspace. Its cost includes background work. |
| `linear` | It must handle the whole value. This only matters if no peer has the command. |
| `charged-whole` | It is fast, but its value counts against the work limit of a script. So fewer of a large one share a script. |
| `no-peer` | Only raftcache runs it. |
| `redis-8` | It has an option of Redis 8, so its peer must have `XCFGSET`. |
| `no-script` | It does not run in a script, although its commands may. |
| `max=N` | It is left out above this size. |
"""

from collections.abc import Collection
from dataclasses import dataclass
from fnmatch import fnmatchcase

ANY_VALUE = """
EXISTS <key>
TYPE <key>
OBJECT ENCODING <key>
MEMORY USAGE <key>
EXPIRE <key> 9000
RENAME <key> <new>; RENAME <new> <key>
COPY <key> <new> REPLACE # linear charged-whole
DEL <key> # consumes linear
DUMP <key> # linear
RESTORE <new> 0 @payload REPLACE # linear
"""

# Their cost depends only on whether the value is flat or a tree.
FLAT_OR_TREE = """
TTL <key>
PTTL <key>
EXPIRETIME <key>
PEXPIRETIME <key>
TOUCH <key>
OBJECT REFCOUNT <key>
OBJECT IDLETIME <key>
PEXPIRE <key> 9000000; PERSIST <key>
EXPIREAT <key> 9000000000
PEXPIREAT <key> 9000000000000
RENAMENX <key> <new>; RENAMENX <new> <key>
RENAME <key> <far>; RENAME <far> <key>
MOVE <key> 1; SELECT 1; MOVE <key> 0; SELECT 0
UNLINK <key> # consumes
WATCH <key>; UNWATCH
"""

OF_PRODUCERS = """
XADD <key> IDMP m000000 m000000 * f v
XADD <key> IDMP <member> <unique> * f v
XCFGSET <key> IDMP-DURATION 86400
XINFO STREAM <key>
"""

TABLE = {
    "string": ANY_VALUE + FLAT_OR_TREE + """
GET <key>
MGET <key> <other>
GETEX <key> EX 9000
GETDEL <key> # consumes
GETRANGE <key> <byte> <byte>
SUBSTR <key> <byte> <byte>
STRLEN <key>
DIGEST <key> # linear
SET <new> @text
SET <key> v IFEQ w
SETNX <key> v
SETEX <new> 9000 @text
PSETEX <new> 9000000 @text
GETSET <key> @text
MSET <new> @text
MSETNX <key> v <new> v
MSETEX 1 <new> @text EX 9000
DELEX <key> IFEQ w
DELIFEQ <key> w
APPEND <key> x
SETRANGE <key> <byte> <j>
LCS <key> key:0 LEN # max=10000
GETBIT <key> <bit>
SETBIT <key> <bit> 1
APPEND <key> x; GET <key>
MULTI; SETBIT <key> <bit> 1; SETBIT <key> 0 1; EXEC
BITFIELD <key> INCRBY u8 <bit> 1
BITFIELD_RO <key> GET u8 <bit>
BITCOUNT <key>
BITCOUNT <key> <byte> <byte>
BITPOS <key> 1
BITOP XOR <new> <key> <other>
""",
    "hash": ANY_VALUE + """
HGET <key> <member>
HMGET <key> @members
HEXISTS <key> <member>
HSTRLEN <key> <member>
HLEN <key>
HGETALL <key>
HKEYS <key>
HVALS <key>
HRANDFIELD <key>
HRANDFIELD <key> -100 WITHVALUES
HSCAN <key> 0
HSET <key> <member> <unique>
HSET <key> @pairs
HMSET <key> <member> <unique>
HSETNX <key> n<j> v
HINCRBY <key> <member> 1
HINCRBYFLOAT <key> <member> 1.5
HDEL <key> <member>
HDEL <key> @members; HSET <key> @pairs
HGETDEL <key> FIELDS 1 <member>
HEXPIRE <key> 9000 FIELDS 1 <member>
MULTI; HINCRBY <key> <member> 1; HGET <key> <member>; EXPIRE <key> 9000; EXEC
""",
    "expiring-hash": """
HGET <key> <member>
HLEN <key>
HGETALL <key>
HRANDFIELD <key>
HSET <key> <member> <unique>
HEXPIRE <key> 8000 FIELDS 1 <member>
HPEXPIRE <key> 8000000 FIELDS 1 <member>
HEXPIREAT <key> 9000000000 FIELDS 1 <member>
HPEXPIREAT <key> 9000000000000 FIELDS 1 <member>
HPERSIST <key> FIELDS 1 <member>
HTTL <key> FIELDS 1 <member>
HPTTL <key> FIELDS 1 <member>
HEXPIRETIME <key> FIELDS 1 <member>
HPEXPIRETIME <key> FIELDS 1 <member>
HGETEX <key> EX 8000 FIELDS 1 <member>
HSETEX <key> EX 8000 FIELDS 1 <member> v
""",
    "list": ANY_VALUE + """
LLEN <key>
LINDEX <key> <i>
LRANGE <key> 0 9
LRANGE <key> 0 -1
LPOS <key> <member>
LPUSH <key> x
RPUSH <key> x
LPUSHX <key> x
RPUSHX <key> x
RPUSH <key> @members; RPOP <key> 100
LPOP <key>
RPOP <key>
LMPOP 1 <key> LEFT
BLPOP <key> 1
BRPOP <key> 1
BLMPOP 1 1 <key> RIGHT
LMOVE <key> <key> LEFT RIGHT
LMOVE <key> <far> LEFT RIGHT
BLMOVE <key> <new> LEFT RIGHT 1
RPOPLPUSH <key> <new>
BRPOPLPUSH <key> <new> 1
LSET <key> <i> <unique>
LINSERT <key> BEFORE <member> x
LREM <key> 1 <member>
LTRIM <key> 1 -1
LTRIM <key> 0 <half> # consumes
SORT <key> ALPHA LIMIT 0 10
SORT_RO <key> BY nosort LIMIT 0 10
SORT <key> ALPHA STORE <new>
""",
    "repeating-list": """
LPOS <key> x COUNT 0
LREM <key> 0 x # consumes
""",
    "set": ANY_VALUE + """
SCARD <key>
SISMEMBER <key> <member>
SMISMEMBER <key> @members
SMEMBERS <key>
SRANDMEMBER <key>
SRANDMEMBER <key> -100
SSCAN <key> 0
SADD <key> n<j>
SADD <key> @members
SREM <key> <member>
SREM <key> @members; SADD <key> @members
SPOP <key>
SPOP <key> <half> # consumes
SMOVE <key> <new> <member>
SINTER <key> <other>
SADD <new> m000001; SINTER <new> <key>; SDIFF <new> <key>
SADD <far> m000001; SINTER <far> <key>
SINTERCARD 2 <key> <other> LIMIT 1
SUNION <key> <other>
SDIFF <key> <other>
SINTERSTORE <new> <key> <other>
SUNIONSTORE <new> <key> <other>
SUNIONSTORE <far> <key> <other>
SDIFFSTORE <new> <key> {v}absent
ZINTERCARD 2 <key> <other>
""",
    "integer-set": """
EXISTS <key>
SISMEMBER <key> <i>
SADD <key> @integers
SORT <key> LIMIT 0 10
SORT <key> BY key:* GET key:*
""",
    "sorted-set": ANY_VALUE + FLAT_OR_TREE + """
ZCARD <key>
ZSCORE <key> <member>
ZMSCORE <key> @members
ZRANK <key> <member>
ZREVRANK <key> <member>
ZCOUNT <key> 1 <i>
ZLEXCOUNT <key> - [<member>
ZRANGE <key> 0 9 WITHSCORES
ZRANGE <key> 0 -1 WITHSCORES
ZREVRANGE <key> 0 9
ZRANGEBYSCORE <key> <i> +inf LIMIT 0 10
ZREVRANGEBYSCORE <key> <i> -inf LIMIT 0 10
ZRANGEBYLEX <key> [<member> + LIMIT 0 10
ZREVRANGEBYLEX <key> [<member> - LIMIT 0 10
ZRANDMEMBER <key>
ZRANDMEMBER <key> -100
ZSCAN <key> 0
ZADD <key> <i> n<j>
ZADD <key> @scored
ZINCRBY <key> 9 <member>
ZREM <key> <member>
ZREM <key> @members; ZADD <key> @scored
ZPOPMIN <key>
ZPOPMAX <key>
ZMPOP 1 <key> MIN
BZPOPMIN <key> 1
BZPOPMAX <key> 1
BZMPOP 1 1 <key> MAX
ZREMRANGEBYRANK <key> 0 0
ZREMRANGEBYRANK <key> 0 <half> # consumes
ZREMRANGEBYRANK <key> 0 <under_half> # consumes
ZREMRANGEBYSCORE <key> <i> <i>
ZREMRANGEBYLEX <key> [<member> [<member>
ZRANGESTORE <new> <key> 0 9
ZINTER 2 <key> <other>
ZINTERCARD 2 <key> <other> LIMIT 1
ZUNION 2 <key> <other>
ZDIFF 2 <key> <other>
ZINTERSTORE <new> 2 <key> <other>
ZUNIONSTORE <new> 2 <key> <other>
ZDIFFSTORE <new> 2 <key> {v}absent
""",
    "geo": """
GEOADD <key> 1 1 <member>
GEODIST <key> <member> m000000
GEOHASH <key> <member>
GEOPOS <key> <member>
GEOSEARCH <key> FROMMEMBER m000055 BYRADIUS 2 km ASC WITHDIST
GEOSEARCH <key> FROMLONLAT 0 0 BYRADIUS 20000 km ASC COUNT 10
GEOSEARCHSTORE <new> <key> FROMMEMBER m000055 BYBOX 3 3 km
GEORADIUS <key> 0.05 0.05 2 km STORE <new>
GEORADIUS_RO <key> 0.05 0.05 2 km
GEORADIUSBYMEMBER <key> m000055 2 km
GEORADIUSBYMEMBER_RO <key> m000055 2 km
""",
    "hyperloglog": """
PFADD <key> n<unique>
PFCOUNT <key>
PFCOUNT <key> <other>
PFMERGE <new> <key> <other>
""",
    "stream": ANY_VALUE + """
XLEN <key>
XRANGE <key> <i> + COUNT 10
XRANGE <key> - +
XREVRANGE <key> + - COUNT 10
XREAD COUNT 10 STREAMS <key> <i>
XADD <key> * f v
XADD <key> MAXLEN <n> * f v
XDEL <key> <i>-1
XDELEX <key> DELREF IDS 1 <i>-1
XTRIM <key> MAXLEN <last>
XTRIM <key> MAXLEN <half> # consumes
XSETID <key> 9000000-<unique>
XREADGROUP GROUP new c COUNT 1 STREAMS <key> >
XREADGROUP GROUP g c COUNT 10 STREAMS <key> <i>
XACK <key> g <i>-1
XACKDEL <key> g IDS 1 <i>-1
XCLAIM <key> g d 0 <i>-1
XAUTOCLAIM <key> g d 0 <i> COUNT 1
XPENDING <key> g
XPENDING <key> g <i> + 10 c
XGROUP CREATE <key> h $; XGROUP DESTROY <key> h
XGROUP DESTROY <key> g # consumes
XGROUP CREATECONSUMER <key> g d; XGROUP DELCONSUMER <key> g d
XGROUP DELCONSUMER <key> g c # consumes
XGROUP SETID <key> new <i>
XINFO STREAM <key>
XINFO STREAM <key> FULL
XINFO GROUPS <key>
XINFO CONSUMERS <key> g
XREADGROUP GROUP g d COUNT 10 CLAIM 0 STREAMS <key> > # redis-8
XREADGROUP GROUP g d COUNT 10 CLAIM 9000000 STREAMS <key> > # redis-8
XNACK <key> g FAIL IDS 1 <i>-1; XREADGROUP GROUP g d COUNT 1 CLAIM 9000000 STREAMS <key> >
XAUTOCLAIM <key> g d 9000000 <i> COUNT 10
XPENDING <key> g IDLE 9000000 - + 10
XPENDING <key> g IDLE 9000000 - + 10 c
XGROUP SETID <key> new $; XTRIM <key> MAXLEN 10 ACKED # redis-8
""",
    "stream-groups": """
XADD <key> * f v; XREADGROUP GROUP g c COUNT 1 STREAMS <key> >
XADD <key> MAXLEN 1 * f v
XADD <key> MAXLEN 1 DELREF * f v # redis-8
XADD <key> MAXLEN 1 ACKED * f v # redis-8
XADD <key> <unique>-2 f v; XREADGROUP GROUP g c STREAMS <key> >; XACKDEL <key> g ACKED IDS 1 <unique>-2
XADD <key> <unique>-2 f v; XDELEX <key> DELREF IDS 1 <unique>-2
XGROUP CREATE <key> h $; XGROUP DESTROY <key> h
XINFO STREAM <key>
XINFO GROUPS <key> # max=10000
""",
    "stream-consumers": """
XREADGROUP GROUP g <member> STREAMS <key> 0
XREADGROUP GROUP g <member> COUNT 1 CLAIM 0 STREAMS <key> > # redis-8
XPENDING <key> g
XPENDING <key> g - + 10 <member>
XGROUP DELCONSUMER <key> g <member>
XINFO GROUPS <key>
XINFO CONSUMERS <key> g # max=10000
""",
    "stream-producers": OF_PRODUCERS,
    "stream-messages": OF_PRODUCERS,
    "json": ANY_VALUE + """
JSON.GET <key> $.object.<member>
JSON.GET <key> # linear
JSON.GET <key> $..number # linear
JSON.MGET <key> <other> $.array[<i>]
JSON.RESP <key> $.array[<i>]
JSON.TYPE <key> $.object
JSON.OBJLEN <key> $.object
JSON.OBJKEYS <key> $.object # linear
JSON.ARRLEN <key> $.array
JSON.ARRINDEX <key> $.array <i> # linear
JSON.STRLEN <key> $.text
JSON.DEBUG MEMORY <key> # linear
JSON.SET <key> $.object.<member> <unique>
JSON.SET <new> $ @document # linear
JSON.MSET <key> $.array[<i>] <unique>
JSON.MERGE <key> $.object {"<member>":<unique>}
JSON.NUMINCRBY <key> $.array[<i>] 1
JSON.NUMMULTBY <key> $.number -1
JSON.NUMPOWBY <key> $.number 1
JSON.TOGGLE <key> $.flag
JSON.STRAPPEND <key> $.text "x"
JSON.ARRAPPEND <key> $.array 1
JSON.ARRINSERT <key> $.array <i> 1
JSON.ARRPOP <key> $.array 0
JSON.ARRTRIM <key> $.array 1 -1
JSON.DEL <key> $.object.<member>
JSON.FORGET <key> $.array[0]
JSON.CLEAR <key> $.object # consumes linear
""",
    "bloom": ANY_VALUE + """
BF.EXISTS <key> <member>
BF.MEXISTS <key> @members
BF.CARD <key>
BF.INFO <key>
BF.ADD <key> n<unique>
BF.MADD <key> a<unique> b<unique>
BF.INSERT <key> ITEMS n<unique>
BF.RESERVE <new> 0.01 <n>00; BF.MADD <new> @members; DEL <new>
BF.SCANDUMP <key> 1 # linear
""",
    "script": """
EVAL @script 1 <key>
EVAL_RO @script 1 <key>
EVALSHA @sha 1 <key>
EVALSHA_RO @sha 1 <key>
FCALL one 1 <key>
FCALL_RO one 1 <key>
SCRIPT LOAD @script
SCRIPT EXISTS @sha
SCRIPT SHOW @sha
SCRIPT FLUSH; SCRIPT LOAD @script
FUNCTION LIST
FUNCTION STATS
FUNCTION DUMP
FUNCTION RESTORE @payload REPLACE
FUNCTION DELETE costs; FUNCTION LOAD @library
FUNCTION FLUSH; FUNCTION LOAD @library
""",
    "keyspace": """
GET key:<i>
SET key:<i> 1
SET <new> 1; DEL <new>
MSET key:<i> 1 <far> 1
INCR <new>
INCRBY <new> 2
INCREX <new> BYINT 1 EX 9000
DECR <new>
DECRBY <new> 2
INCRBYFLOAT <new> 1.5
MULTI; SET key:<i> 1; GET key:0; EXEC
MULTI; DISCARD
SET <new> 1; WAIT 0 1 # no-script
SET <new> 1; WAITAOF 0 0 1 # no-script
DBSIZE
RANDOMKEY
SCAN 0 COUNT 100
KEYS key:1
KEYS *
LOCK.ACQUIRE <new> me 9000000 # no-peer
LOCK.RENEW <new> me 1 9000000 # no-peer
LOCK.RELEASE <new> me 1 # no-peer
CLUSTERSCAN 0 COUNT 100 # no-peer
CLUSTER COUNTKEYSINSLOT 1 # no-peer
CLUSTER GETKEYSINSLOT 1 1 # no-peer
CLUSTER KEYSLOT key # no-peer
CLUSTER INFO # no-peer
CLUSTER NODES # no-peer
CLUSTER SHARDS # no-peer
CLUSTER SLOTS # no-peer
INFO
INFO everything
MEMORY STATS
MEMORY DOCTOR
MEMORY MALLOC-STATS
MEMORY PURGE
PING
ECHO x
TIME
ROLE
LASTSAVE
HELLO 2
SELECT 0
PUBLISH channel x
SPUBLISH channel x
SUBSCRIBE channel; UNSUBSCRIBE
PSUBSCRIBE channel*; PUNSUBSCRIBE
SSUBSCRIBE channel; SUNSUBSCRIBE
PUBSUB CHANNELS
PUBSUB NUMPAT
PUBSUB NUMSUB channel
PUBSUB SHARDCHANNELS
PUBSUB SHARDNUMSUB channel
CLIENT TRACKING ON; GET key:<i>; CLIENT TRACKING OFF
CLIENT LIST
CLIENT INFO
CONFIG GET maxmemory
COMMAND
SWAPDB 0 1; SWAPDB 0 1
SELECT 1; FLUSHDB; SELECT 0
FLUSHDB ASYNC # consumes
FLUSHALL SYNC # consumes
""",
}

# Patterns of the commands that have no case, with the reason.
LEFT_OUT = {
    "*|help lolwut module|list command|*": "returns constant text",
    "acl|* auth": "works on users, and reads no key",
    "client|* asking readonly readwrite reset quit monitor": "works on connections, and reads no key",
    "commandlog|* slowlog|* latency|* config|set config|resetstat": "works on a node's bounded statistics or its settings",
    "sentinel|* cluster|myid cluster|myshardid cluster|replicas cluster|slaves": "reads only the list of nodes",
    "script|kill function|kill script|debug debug": "needs a running script, or a setting for debugging",
    "object|freq": "needs an LFU policy, and makes the look-up of TYPE",
    "bf.loadchunk": "needs the chunks of a dump in order; RESTORE loads the same bytes",
}


@dataclass(frozen=True)
class Case:
    kind: str
    line: str
    notes: frozenset[str]
    size_max: float

    def rows(self, known: Collection[str]) -> list[str]:
        """The names of its commands in the command table."""
        heads = (command.lower().split()[:2] for command in self.line.split("; "))
        return ["|".join(head) if "|".join(head) in known else head[0] for head in heads]


def parse(kind: str, text: str) -> Case:
    line, _, rest = text.partition(" # ")
    notes = dict(note.partition("=")[::2] for note in rest.split())
    return Case(kind, line, frozenset(notes), float(notes.get("max", "inf")))


CASES = [parse(kind, line) for kind, lines in TABLE.items() for line in lines.splitlines() if line]


def coverage_faults(table: Collection[str]) -> list[str]:
    """Compares the cases with the names in the command table."""
    covered = {row for case in CASES for row in case.rows(table)}
    patterns = [pattern for group in LEFT_OUT for pattern in group.split()]
    missing = (row for row in table if row not in covered and not any(fnmatchcase(row, pattern) for pattern in patterns))
    unknown = (name for name in [*covered, *patterns] if not any(fnmatchcase(row, name) for row in table))
    return sorted([*(f"{row} has neither a case nor a reason" for row in missing), *(f"{name} is no command" for name in unknown)])
