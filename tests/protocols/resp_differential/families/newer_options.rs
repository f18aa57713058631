//! Options and server commands that are newer than Redis 7.0.

use super::{Family, Oracle, compare_everywhere};

const NEWER_OPTIONS: Family = Family {
    oracle: Oracle::Valkey9,
    fill: "ZADD $key",
    element: "#.5 m#",
    dump: "ZCARD $key",
    commands: &["ZRANK|ZREVRANK $key m3|m5|m500|none WITHSCORE"],
    generic: &["TYPE $key"],
    cases: &[
        "ZADD z 1 a 2 noscores\nZRANK z a x\nZREVRANK z a withscore x\nZRANK no a WITHSCORE\nZSCAN z 0 NOSCORES\n\
         ZSCAN z 0 MATCH noscores\nZSCAN z 0 noscores MATCH a NOSCORES COUNT 5\nZSCAN no 0 NOSCORES",
        "SET s abc\nBITCOUNT s 1\nBITCOUNT s -1\nBITCOUNT s -9\nBITCOUNT s 9\nBITCOUNT s x\nBITCOUNT no 1",
        "WAITAOF 0 0 0\nWAITAOF 2 0 0\nWAITAOF x 0 0\nWAITAOF 0 -1 0\nWAITAOF 0 0 -1\nWAITAOF 0 0 x",
        "COMMANDLOG GET 0 slow\nCOMMANDLOG GET -2 slow\nCOMMANDLOG LEN x\nCOMMANDLOG RESET slow\n\
         COMMANDLOG GET 1 large-reply\nLATENCY GRAPH x\nSCRIPT DEBUG NO\nCLIENT NO-TOUCH x",
        "CLIENT KILL MAXAGE 0\nCLIENT KILL MAXAGE x\nCLIENT KILL MAXAGE 9999\nCLIENT KILL IDLE 0\nCLIENT KILL DB x\n\
         CLIENT KILL DB 16\nCLIENT KILL FLAGS ?\nCLIENT KILL CAPA z\nCLIENT KILL NOT-ID 0\nCLIENT KILL NOT-USER no\n\
         CLIENT KILL NOT-IDLE 1\nCLIENT KILL ID 998 999 TYPE primary",
    ],
    ..Family::DEFAULT
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_options_match_valkey() {
    compare_everywhere(&NEWER_OPTIONS).await;
}
