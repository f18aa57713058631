//! Templates and edge cases of hashes, lists and sets.

use super::Family;
use super::templates::GENERIC;

#[rustfmt::skip]
pub const HASHES: Family = Family {
    fill: "HSET $key",
    element: "m# #",
    dump: "HGETALL $key",
    commands: &[
        "HSET $key $pair+", "HMSET $key $pair+", "HSETNX $key $pair", "HDEL $key $member+",
        "HINCRBY $key $member $index|9223372036854775807", "HINCRBYFLOAT $key $member 0.5|-2.25|1e2|3|inf",
        "HGET $key $member", "HMGET $key $member+", "HEXISTS $key $member", "HSTRLEN $key $member", "HLEN $key",
        "HGETALL $key", "HKEYS $key", "HVALS $key", "HRANDFIELD $key", "HRANDFIELD $key $index withvalues?",
        "HSCAN $key $scan",
    ],
    rules: &[("pair", &["$member $member", "$member 0|-7|1.5|inf|007|9223372036854775807"])],
    cases: &[
        "HSET h z 1 a 2 m 3 z 4\nHDEL h a\nHSET h a 5 m 6\nHGETALL h\nHKEYS h\nHVALS h\nOBJECT ENCODING h",
        "SET s v EX 2147483647\nTTL s\nSETEX s 315619200 v\nGETEX s EX 9000000000000000\nTTL s\nHSET h a 1\n\
         PEXPIRE h 9000000000000000000\nTTL h\nPEXPIRE h 9223372036854775807",
        "HSET h a 1\nEXPIRE h 1000\nHSET h b 2\nTTL h\nHDEL h a b a\nEXISTS h\nHSET h a 1\nTTL h",
        "SET s v\nHSET s a 1 b\nHMSET s a 1 b\nHINCRBY s a x\nHINCRBYFLOAT s a x\nHINCRBYFLOAT s a inf\nHRANDFIELD s x",
        "HINCRBY h a -9223372036854775808\nHINCRBY h a -1\nHINCRBYFLOAT no a inf\nHDEL no a\nEXISTS no",
        "HSET h a 10.5 b inf c x\nHINCRBYFLOAT h a 0.1\nHINCRBYFLOAT h b 1\nHINCRBYFLOAT h c 1\nHINCRBY h a 1",
        "HSET h a 1\nHRANDFIELD h -9223372036854775808\nHRANDFIELD h 4611686018427387904 WITHVALUES\n\
         HRANDFIELD h -2 WITHVALUES\nHRANDFIELD h 0\nHRANDFIELD no 1 WITHVALUES\nHRANDFIELD h 1 x",
        "HSCAN h x\nHSCAN h 0 COUNT 0\nHSET h a 1\nHSCAN h 0 COUNT 0\nHSCAN h 0 TYPE hash\nHSCAN h 0 MATCH",
        "HSET h a 1\nWATCH h\nHDEL h b\nHSETNX h a 2\nMULTI\nHLEN h\nEXEC\nWATCH h\nHSET h a 1\nMULTI\nHLEN h\nEXEC",
        "HSET h a 1\nCOPY h g\nHSET g b 2\nHGETALL h\nMOVE h 1\nMSETNX g 1\nSETBIT g 0 1\nBITOP NOT d g\n\
         SET s v\nBITOP NOT g s\nTYPE g\nSELECT 1\nHGETALL h\nSELECT 0",
    ],
    generic: GENERIC,
    ..Family::DEFAULT
};

#[rustfmt::skip]
pub const LISTS: Family = Family {
    fill: "RPUSH $key",
    element: "m# m3",
    dump: "LRANGE $key 0 -1",
    commands: &[
        "LPUSH $key $member+", "RPUSH $key $member+", "LPUSHX $key $member+", "RPUSHX $key $member+",
        "LPOP $key $count?", "RPOP $key $count?", "BLPOP $key+ $timeout", "BRPOP $key+ $timeout",
        "LMPOP $counted $end $limit?", "BLMPOP $timeout $counted $end $limit?", "LMOVE $key $key $end $end",
        "BLMOVE $key $key $end $end $timeout", "RPOPLPUSH $key $key", "BRPOPLPUSH $key $key $timeout",
        "LSET $key $index $member", "LINSERT $key BEFORE|after $member $member", "LREM $key $index $member|m3",
        "LTRIM $key 0|1|$index -1|-2|$index", "LLEN $key", "LINDEX $key $index", "LRANGE $key $index $index",
        "LPOS $key $member", "LPOS $key m3 $search+",
    ],
    rules: &[
        ("end", &["LEFT|right"]),
        ("limit", &["COUNT $count"]),
        ("search", &["RANK $index", "COUNT $count", "MAXLEN $count"]),
    ],
    cases: &[
        "RPUSH l a b c d e f\nOBJECT ENCODING l\nBLPOP no l 0\nBRPOP l 0\nBLMOVE l d LEFT RIGHT 0\nBRPOPLPUSH l d 0\n\
         BLMPOP 0 2 no l RIGHT COUNT 5\nEXISTS l\nLRANGE d 0 -1",
        "BLPOP l 0.001\nBRPOP l 0.001\nBLMOVE l d LEFT LEFT 0.001\nBRPOPLPUSH l d 0.001\nBLMPOP 0.001 1 l LEFT",
        "BLPOP l x\nBLPOP l -1\nBLMOVE l d UP LEFT x\nBLMPOP x 1 l UP\nBLMPOP x 0 l LEFT\nSET s v\nBLPOP no s 0",
        "SELECT 3\nRPUSH l a b\nBLPOP l 0\nLMPOP 1 l LEFT\nSELECT 0",
        "RPUSH l a\nEXPIRE l 1000\nLMOVE l l LEFT RIGHT\nTTL l\nSET s v\nRPOPLPUSH l s\nRPOPLPUSH no s\nLLEN l",
        "LPOP l 0\nLINDEX l x\nLSET l x a\nLRANGE l x 1\nRPUSH l a\nLPOP l 0\nRPOP l 1 2\nLINDEX l x\nLSET l -2 a",
        "LMPOP 0 l LEFT\nLMPOP x l LEFT\nLMPOP 2 l LEFT\nLMPOP 3 l LEFT\nLMPOP 1 l LEFT COUNT 0 x\n\
         LMPOP 1 l LEFT COUNT 1 COUNT 1",
        "RPUSH l a a b a a a c a\nLREM l -3 a\nLRANGE l -9223372036854775808 9223372036854775807\n\
         LPOS l a RANK 9223372036854775807 COUNT 0\nLINDEX l -9223372036854775808\nLTRIM l 1 0\nEXISTS l",
        "RPUSH l a\nWATCH l\nLREM l 0 b\nLPOP l 0\nLINSERT l AFTER b c\nMULTI\nLLEN l\nEXEC\n\
         WATCH l\nRPOPLPUSH l l\nMULTI\nLLEN l\nEXEC",
    ],
    generic: GENERIC,
    ..Family::DEFAULT
};

#[rustfmt::skip]
pub const SETS: Family = Family {
    fill: "SADD $key",
    element: "m#",
    dump: "SMEMBERS $key",
    commands: &[
        "SADD $key $member+", "SADD f:absent $index+", "SREM $key $member+", "SMOVE $key $key $member",
        "SPOP $key $count?", "SCARD $key", "SISMEMBER $key $member", "SMISMEMBER $key $member+", "SMEMBERS $key",
        "SRANDMEMBER $key $index?", "SSCAN $key $scan", "SINTER $key+", "SUNION $key+", "SDIFF $key+",
        "SINTERSTORE $key $key+", "SUNIONSTORE $key $key+", "SDIFFSTORE $key $key+", "SINTERCARD $counted $limit?",
    ],
    rules: &[("limit", &["LIMIT $count"])],
    cases: &[
        "SADD a 10 -3 2 2 7\nSADD b 100 7 10\nSADD c 9\nSMEMBERS a\nOBJECT ENCODING a\nSINTER a b\nSDIFF a b\n\
         SUNION b c\nSUNIONSTORE d a b\nSMEMBERS d\nSADD a 02\nSCARD a\nOBJECT ENCODING a",
        "SET s v\nSINTER no s\nSDIFF no s\nSINTERCARD 2 no s\nSMOVE no s a\nSADD a x\nSMOVE a s x\nSMOVE a a x\nSCARD a",
        "SET d v EX 1000\nSADD a x\nSUNIONSTORE d a\nTTL d\nSDIFFSTORE d d d\nEXISTS d\nSET d v\nSINTERSTORE d no\nEXISTS d",
        "SINTERCARD 0 a\nSINTERCARD x a\nSINTERCARD 2 a\nSINTERCARD 1 a LIMIT -1\nSINTERCARD 1 a LIMIT",
        "SPOP a\nSPOP a 1\nSADD a x\nSPOP a 0\nSPOP a -1\nSPOP a 1 2\nSRANDMEMBER a -9223372036854775808\n\
         SRANDMEMBER a -3\nSPOP a 9223372036854775807\nEXISTS a",
        "SADD a x\nSADD b x\nWATCH a\nSADD a x\nSREM a y\nSMOVE b a x\nMULTI\nSCARD a\nEXEC",
    ],
    generic: GENERIC,
    ..Family::DEFAULT
};
