//! Commands that belong together: every answer is Redis's.

use raftcache_test_support::one_shard as ours;

use crate::resp_differential::both::differences;
use crate::resp_differential::client::{Words, words};
use crate::resp_differential::redis::Redis;

/// Each begins on a new connection, without keys.
const SCRIPTS: &[&str] = &[
    // `EXEC` with a word too many ends the transaction.
    "MULTI\nSET k 1\nEXEC foo\nGET k\nEXEC\nSET k 2",
    "EXEC foo\nMULTI\nSET k 1\nDISCARD x\nEXEC\nGET k",
    "MULTI\nSET k\nEXEC x\nEXEC\nMULTI\nGET k\nEXEC",
    "WATCH k\nEXEC foo\nSET k 1\nMULTI\nGET k\nEXEC",
    "MULTI\nGET k\nEXEC a b c\nMULTI\nexec a\nDISCARD\nEXEC",
    // Other errors, of which some end it and some do not.
    "MULTI\nMULTI\nWATCH k\nEXEC\nMULTI\nnosuch\nEXEC\nMULTI\nMULTI x\nSET k 1\nEXEC\nGET k",
    "WATCH\nUNWATCH x\nMULTI x\nDISCARD\nMULTI\nUNWATCH x\nEXEC",
    // Null where an array stands otherwise, and elsewhere.
    "WATCH k\nSET k 1\nMULTI\nSET k 2\nEXEC\nGET k",
    "COMMAND INFO nosuch get|x config|nosuch\nCOMMAND INFO nosuch\nCOMMAND DOCS nosuch",
    "GET no\nSET no v XX\nSET no v XX GET\nGETDEL no\nGETEX no\nGETSET a v\nMGET no a\nSET b v NX GET",
    "RANDOMKEY\nOBJECT ENCODING no\nOBJECT REFCOUNT no\nOBJECT FREQ no\nOBJECT IDLETIME no",
    "LATENCY LATEST\nLATENCY HISTORY command\nLATENCY RESET a\nLATENCY HISTOGRAM no\nLATENCY HISTORY\nLATENCY no",
    "SLOWLOG\nSLOWLOG no\nSLOWLOG GET 0\nSLOWLOG GET -2\nSLOWLOG GET x\nSLOWLOG GET 1 2\nSLOWLOG LEN 1",
    "CONFIG SET slowlog-log-slower-than -1\nSLOWLOG RESET\nGET k\nSLOWLOG LEN\nCONFIG GET slowlog-max-len",
    "CONFIG SET slowlog-max-len x\nCONFIG SET slowlog-log-slower-than -2\nCONFIG SET slowlog-max-len 1 no 1",
    "MEMORY USAGE no\nCONFIG GET nosuch\nCLIENT GETNAME\nCLIENT GETREDIR\nCLIENT TRACKINGINFO",
    "MULTI\nGET no\nMGET no no\nSET no v XX\nCLIENT GETNAME\nCOMMAND GETKEYS GET k\nEXEC",
    "MULTI\nCONFIG GET nosuch\nMEMORY USAGE no\nOBJECT ENCODING no\nGETEX no\nSET no v GET\nEXEC",
    "GETEX no PERSIST\nSET a v GET\nSET a v NX GET\nMEMORY USAGE no SAMPLES 1\nGETRANGE no 0 -1",
    "COMMAND LIST FILTERBY MODULE nosuch\nCOMMAND LIST FILTERBY PATTERN nosuch\nCOMMAND GETKEYS nosuch k",
    "COMMAND LIST FILTERBY ACLCAT nosuch\nCOMMAND COUNT x\nCOMMAND nosuch\nCOMMAND GETKEYS PING",
    "GET no\nHELLO 3 SETNAME\nHELLO x\nHELLO 9\nHELLO 2 AUTH\nGET no\nCLIENT GETNAME\nRESET\nGET no",
    "INFO nosuch\nCLIENT CACHING yes\nCLIENT TRACKING off\nCLIENT TRACKING x\nCLIENT INFO x",
    // Options of `CLIENT`.
    "CLIENT LIST TYPE master\nCLIENT LIST TYPE pubsub\nCLIENT LIST TYPE replica\nCLIENT LIST TYPE nope",
    "CLIENT LIST TYPE\nCLIENT LIST ID 999999\nCLIENT LIST ID -1 0\nCLIENT LIST ID x\nCLIENT LIST ID",
    "CLIENT LIST FOO bar\nCLIENT\nCLIENT foo\nCLIENT NO-EVICT x",
    "CLIENT KILL\nCLIENT KILL 1.2.3.4:5\nCLIENT KILL ID\nCLIENT KILL ID 999999\nCLIENT KILL ID x\nCLIENT KILL ID 0",
    "CLIENT KILL TYPE nope\nCLIENT KILL TYPE slave\nCLIENT KILL TYPE replica\nCLIENT KILL ADDR 1.2.3.4:5",
    "CLIENT KILL LADDR 1.2.3.4:5\nCLIENT KILL USER nope\nCLIENT KILL USER default SKIPME yes ID 999999",
    "CLIENT KILL SKIPME maybe\nCLIENT KILL FOO 1\nCLIENT KILL ID 999999 TYPE\nCLIENT KILL ID 9 SKIPME",
    "CLIENT PAUSE\nCLIENT PAUSE x\nCLIENT PAUSE -1\nCLIENT PAUSE 1 FOO\nCLIENT PAUSE 1 all x\nCLIENT PAUSE 1 WRITE\nSET k v",
    "CLIENT PAUSE 20\nPING\nCLIENT PAUSE 20 WRITE\nGET k\nMULTI\nSET k v\nEXEC\nCLIENT UNPAUSE\nCLIENT UNPAUSE x",
    "CLIENT UNBLOCK\nCLIENT UNBLOCK x\nCLIENT UNBLOCK 999999\nCLIENT UNBLOCK 999999 FOO\nCLIENT UNBLOCK 999999 TIMEOUT",
    "CLIENT UNBLOCK 999999 error\nCLIENT UNBLOCK 999999 error x\nCLIENT UNBLOCK x FOO",
    "CLIENT LIST ID 1,2\nCLIENT LIST ID 99999999999999999999\nCLIENT LIST ID 0\nCLIENT LIST ID 01\nCLIENT LIST x",
    "CLIENT LIST TYPE normal x\nCLIENT LIST type NORMAL2\nCLIENT INFO x\nCLIENT ID x\nCLIENT GETNAME x",
    "CLIENT KILL a b c\nCLIENT KILL ID 01\nCLIENT KILL ID +1\nCLIENT KILL ID 99999999999999999999",
    "CLIENT KILL LADDR\nCLIENT KILL USER\nCLIENT KILL USER default ID 999999 ID 0",
    "CLIENT KILL TYPE master ID 1\nCLIENT KILL TYPE x SKIPME maybe\nCLIENT KILL TYPE normal TYPE pubsub",
    "CLIENT PAUSE 1.5\nCLIENT PAUSE 01\nCLIENT PAUSE +1\nCLIENT PAUSE 99999999999999999999\nCLIENT PAUSE x FOO",
    "CLIENT PAUSE 0 WRITE\nSET k v\nCLIENT PAUSE 0\nGET k\nclient pause 1 All\nCLIENT UNPAUSE",
    "CLIENT UNBLOCK 1.5\nCLIENT UNBLOCK -1\nCLIENT UNBLOCK 99999999999999999999\nCLIENT UNBLOCK 0 timeout",
    "MULTI\nCLIENT KILL ID 999999\nCLIENT KILL 1.2.3.4:5\nCLIENT PAUSE 0\nCLIENT UNPAUSE\nCLIENT UNBLOCK x\nEXEC",
    // What they tell.
    "CLIENT SETNAME me\nCLIENT INFO\nMULTI\nGET k\nCLIENT INFO\nSET k v\nEXEC\nCLIENT INFO\nRESET\nCLIENT INFO",
    "CLIENT NO-EVICT on\nCLIENT INFO\nCLIENT NO-EVICT off\nnosuch\nCLIENT INFO\nSELECT 0\nclient info",
    // Sections of `INFO`.
    "INFO nosuch nope\nINFO KEYSPACE\nINFO server|x\nSET k v\nINFO keyspace\nINFO Keyspace nosuch\nDEL k\nINFO keyspace",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_are_answered_as_redis_does() {
    let Some(redis) = Redis::start().await else { return };
    let node = ours::serve().await;
    let mut differ = Vec::new();
    for script in SCRIPTS {
        let commands: Vec<Words> = script.lines().map(words).collect();
        differ.extend(differences(node.port, redis.port, &commands).await);
    }
    assert!(differ.is_empty(), "{}", differ.join("\n"));
}
