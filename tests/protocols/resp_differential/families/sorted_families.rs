//! Input for sorted sets and streams.

use super::Family;
use super::templates::GENERIC;

/// Lexicographical ranges are defined only for equal scores, so they have fixed cases. They follow `$fill`.
macro_rules! lex_case {
    ($fill:literal) => {
        concat!(
            $fill,
            "\nZRANGEBYLEX k [1 (2\nZRANGEBYLEX k (1 [2 LIMIT 1 2\nZRANGEBYLEX k [ + LIMIT 2 -1\n\
             ZREVRANGEBYLEX k [3 (10 LIMIT 1 3\nZREVRANGEBYLEX k - +\nZRANGE k (2 - BYLEX REV\n\
             ZLEXCOUNT k [2 [2\nZLEXCOUNT k (2 [2\nZLEXCOUNT k [3 [1\nZLEXCOUNT k - (\nZLEXCOUNT k +a +\n\
             ZRANGESTORE d k + [10 BYLEX REV LIMIT 1 200\nZRANGE d 0 -1 WITHSCORES\n\
             ZREMRANGEBYLEX k (1 [2\nZRANGE k 0 -1\nZREMRANGEBYLEX k [ (a\nEXISTS k"
        )
    };
}

#[rustfmt::skip]
pub const SORTED_SETS: Family = Family {
    fill: "ZADD $key",
    element: "# m#",
    dump: "ZRANGE $key 0 -1 WITHSCORES",
    commands: &[
        "ZADD $key $pair+",
        "ZADD $key $flag $flag? $pair+",
        "ZADD $key $flag? INCR $pair",
        "ZINCRBY $key $pair",
        "ZREM $key $member+",
        "ZCARD $key",
        "ZSCORE $key $member",
        "ZMSCORE $key $member+",
        "ZRANK $key $member",
        "ZREVRANK $key $member",
        "ZRANDMEMBER $key",
        "ZRANDMEMBER $key 0|1|3|-4|1000 WITHSCORES?",
        "ZSCAN $key $scan",
        "ZCOUNT $key $min $max",
        "ZLEXCOUNT $key $ends",
        "ZRANGE $key $range WITHSCORES?",
        "ZRANGESTORE $key $key $range",
        "ZREVRANGE $key $index $index WITHSCORES?",
        "ZRANGEBYSCORE $key $min $max WITHSCORES? $window?",
        "ZREVRANGEBYSCORE $key $max $min $window? WITHSCORES?",
        "ZRANGEBYLEX $key $ends $window?",
        "ZREVRANGEBYLEX $key $ends $window?",
        "ZREMRANGEBYRANK $key $index $index",
        "ZREMRANGEBYSCORE $key $min $max",
        "ZREMRANGEBYLEX $key $ends",
        "ZPOPMIN $key $count?",
        "ZPOPMAX $key $count?",
        "ZMPOP $counted MIN|MAX $pop_count?",
        "BZPOPMIN $key+ $timeout",
        "BZPOPMAX $key+ $timeout",
        "BZMPOP $timeout $counted MIN|MAX $pop_count?",
        "ZUNION $operands $aggregate? WITHSCORES?",
        "ZINTER $operands WITHSCORES? $aggregate?",
        "ZDIFF $counted WITHSCORES?",
        "ZUNIONSTORE $key $operands $aggregate?",
        "ZINTERSTORE $key $operands $aggregate?",
        "ZDIFFSTORE $key $counted",
        "ZINTERCARD $counted $limit?",
    ],
    rules: &[
        ("pair", &["$score $member"]),
        ("score", &["0|1|2|3|300", "1|2|-1", "0.1|-2.5|1e-7|1700000000.123|1e30", "inf|-inf|+3|0x10|.5"]),
        ("flag", &["NX|XX|GT|LT|CH"]),
        ("min", &["-inf|(-inf|(1|(2|(0.1|590", "$score"]),
        ("max", &["+inf|(inf|(3|5|(300", "$score"]),
        ("ends", &["-|+ -|+"]),
        ("window", &["LIMIT 0|0|1|2|200|-1 0|1|3|200|-1"]),
        ("range", &["$index $index REV?", "$min $max BYSCORE $window?", "$max $min REV $window? BYSCORE", "$ends BYLEX REV? $window?"]),
        ("pop_count", &["COUNT $count"]),
        ("limit", &["LIMIT $count"]),
        ("operands", &["$counted", "2 $key $key WEIGHTS $weight $weight", "3 $key $key $key WEIGHTS $weight $weight $weight"]),
        ("weight", &["1|2|0.1|0.7|inf"]),
        ("aggregate", &["AGGREGATE SUM|MIN|MAX"]),
    ],
    cases: &[
        lex_case!("ZADD k 0 1 0 10 0 11 0 2 0 20 0 3"),
        lex_case!("EVAL for--[[]]n=1,(600)do(redis.call)('ZADD',KEYS[1],0,n)end 1 k"),
        "ZADD k -0 a 1e17 b 4e18 c 9e18 d 5e-324 e 1.7976931348623157e308 f 0x1.8p-3 g 1e-5 h -INFINITY i 1. j\n\
         ZRANGE k 0 -1 WITHSCORES\nZSCAN k 0\nZRANDMEMBER k 20 WITHSCORES\nZINCRBY k -0 new\nZINCRBY k 1e308 f\n\
         ZCOUNT k ( 1e999\nZCOUNT k 1e-999 0x1\nZCOUNT k nan 1\nZCOUNT k ((1 2",
        "ZADD k 1 a nan b\nZADD k 1e309 a\nZADD k 1e-400 a\nZADD k 0x a\nZADD k 1e a\nZADD k XX 1 a\nZADD k NX CH\n\
         ZINCRBY k nx a\nEXISTS k\nZADD k inf a\nZINCRBY k -inf a\nZADD k GT INCR -inf a\nZADD k NX INCR -inf a\n\
         ZADD k CH 1 b 2 b 2 b\nZADD k INCR 1 a 2 b\nZRANGE k 0 -1 LIMIT 1 -1\nZRANGE k 0 -1 LIMIT 0 1\nZRANGE k 0 1 REV REV",
        "ZADD a inf x 0 y 1 z\nZADD b -inf x inf y\nSADD s x y w\nZUNION 3 a b s WITHSCORES\n\
         ZUNION 2 a s WEIGHTS -1 0 AGGREGATE MIN WITHSCORES\nZINTER 2 a b WEIGHTS 0 1 WITHSCORES\n\
         ZINTER 2 a b WEIGHTS 0 1 AGGREGATE MAX WITHSCORES\nZDIFF 2 s a WITHSCORES\nZUNION 1 a WEIGHTS nan\n\
         EXPIRE s 1000\nZINTERSTORE s 2 s a WEIGHTS 0 -1\nZRANGE s 0 -1 WITHSCORES\nTTL s\nZDIFFSTORE s 2 a a\nEXISTS s",
        "ZADD k 1 a 2 b 3 c 4 d\nSET s v\nBZPOPMIN none k s 0\nBZPOPMAX s k 0\nBZMPOP 0 2 none k MAX COUNT 2\n\
         BZPOPMAX k 0\nBZPOPMIN k 0.01\nBZMPOP 0.01 1 k MIN",
    ],
    generic: GENERIC,
    ..Family::DEFAULT
};

#[rustfmt::skip]
pub const STREAMS: Family = Family {
    fill: "XADD $key #-1 f v#",
    element: "",
    dump: "XINFO STREAM $key FULL COUNT 0",
    commands: &[
        "XADD $key 700-* $field+",
        "XADD $key NOMKSTREAM? $trim? $new_id $field+",
        "XTRIM $key $trim",
        "XDEL $key $id+",
        "XLEN $key",
        "XRANGE $key $start $end $limit?",
        "XREVRANGE $key $end $start $limit?",
        "XREAD $limit? STREAMS $key $id",
        "XREAD BLOCK 1 $limit? STREAMS $key $key $id $id",
        "XSETID $key 2|600-1|700-9|700-50 $counter? $counter?",
        "XINFO STREAM $key",
        "XINFO STREAM $key FULL $limit?",
    ],
    rules: &[
        ("field", &["f|g $member"]),
        ("id", &["1-1|2-1|3-1|300-1|600-1", "0|2|3-2|595|700|700-1"]),
        ("new_id", &["0-*|3-*|600-*|700-*", "$id"]),
        ("trim", &["MAXLEN =? 0|1|3|500|599", "MINID =? $id"]),
        ("start", &["-|-|+|(1-1|(2|(599-1", "$id"]),
        ("end", &["+|+|-|(3-1|(2|(700-0", "$id"]),
        ("limit", &["COUNT $count"]),
        ("counter", &["ENTRIESADDED 2|1000", "MAXDELETEDID $id"]),
    ],
    cases: &[
        "XADD k 0 f v\nXADD k 0-* f v\nXADD k +01-+2 f v\nXADD k 2--1 f v\nXADD k 2- f v\nXADD k - f v\nXADD k *-1 f v\n\
         XADD k 2-18446744073709551615 f v\nXADD k 18446744073709551616 f v\n\
         XADD k 99999999999999-18446744073709551615 f v\nXADD k * f v\nXADD k * f v f w\n\
         XADD k 18446744073709551615-18446744073709551615 f v\nXADD k * f v\nXRANGE k - +\nXRANGE k (- +\n\
         XRANGE k - (0-0\nXRANGE k (18446744073709551615-18446744073709551615 +\nXRANGE k 1-* +\nXDEL k 0-1 x\nXLEN k",
        "XADD k MAXLEN 0 1 f v\nEXISTS k\nXINFO STREAM k\nXADD k MAXLEN ~ 5 LIMIT 10 2 f v\nXADD k MAXLEN 5 *\n\
         XTRIM k LIMIT 0\nXTRIM k LIMIT 1\nXTRIM k MAXLEN 1 LIMIT 1\nXTRIM k MAXLEN 1 MINID 1\nXTRIM k MAXLEN ~\n\
         XTRIM k MAXLEN ~ 1 LIMIT -1\nXTRIM k MINID ~ 9\nXSETID k 0 ENTRIESADDED 0\nXADD k 1 f v\nXINFO STREAM k FULL",
        "XADD k 1 f v\nXREAD STREAMS k $\nXREAD STREAMS k >\nXREAD STREAMS k k 0\nXREAD COUNT 1 COUNT 2\n\
         XREAD GROUP g c STREAMS k 0\nXREAD NOACK STREAMS k 0\nXREAD BLOCK -1 STREAMS k 0\nXREAD COUNT streams k 0\n\
         XREAD BLOCK 0 STREAMS none k 0 0\nXREAD BLOCK 10 STREAMS k $\n\
         EVAL return(redis.call('XREAD','STREAMS',KEYS[1],0)) 1 k",
        "XADD k 1 f v\nXREAD BLOCK 9223372036854775807 STREAMS k 0\nXGROUP CREATE k g 0\n\
         XREADGROUP GROUP g c BLOCK 9223372036854775807 STREAMS k >\n\
         XREADGROUP GROUP g c BLOCK 9223372036854775807 STREAMS none >",
    ],
    generic: GENERIC,
    ..Family::DEFAULT
};
