//! Templates for the commands on collections. [`super::commands`] explains their syntax.
//!
//! Two kinds of commands need another one before them, which [`super::replies::agree`] looks at:
//!
//! - If the order of a reply can be that of a hash table, `OBJECT ENCODING` comes first.
//! - If a command chooses random elements, a command that lists all elements comes first.
//!
//! Writes with a random result change only the key `spare`, which the template then deletes.

/// Commands that belong together.
pub(super) struct Family {
    /// The reply of `TYPE`.
    pub(super) kind: &'static str,
    /// Creates the key `$`.
    pub(super) create: &'static str,
    pub(super) templates: &'static [&'static str],
}

/// For keys of any type.
pub(super) const GENERIC: &[&str] = &[
    "type|ttl|persist|exists|touch|dump|get|strlen|incr $",
    "object encoding $",
    "object encoding $",
    "mget $ K+",
    "expire $ S",
    "copy $ K replace|",
    "rename|renamenx $ key:2; copy key:2 $",
    "scan 0 count 10000 type string|list|hash|set|zset|stream",
];

/// The first command shows whether an element is empty.
const SORT: &str =
    "sort_ro $ alpha limit 0 1; sort|sort_ro $ alpha|alpha|by,weight:*|by,object:*->n| limit,RANK,RANK| asc|desc|";
const SORT_GET: &str = "sort $ alpha|by,weight:* get #|weight:*|object:*->n|none get,#| desc| store,key:2|";
const WEIGHTS: &str = "mset weight:1 COUNT weight:2 COUNT weight:e3 RANK; hset object:1|object:e2 n COUNT";

pub(super) const LISTS: Family = Family {
    kind: "list",
    create: "rpush $ EACH*",
    templates: &[
        "lpush|rpush $ ELEMENT+",
        "lpush|rpush|lpushx|rpushx $ ELEMENT+",
        "lpop|rpop $ COUNT|",
        "llen $",
        "lindex $ RANK",
        "lrange $ RANK,RANK|0,-1",
        "lset $ RANK ELEMENT",
        "linsert $ before|after ELEMENT ELEMENT",
        "lrem $ RANK ELEMENT",
        "ltrim $ RANK,RANK|1,-1|0,-2|COUNT,-1",
        "lpos $ ELEMENT rank,RANK|rank,-1| count,COUNT| maxlen,RANK||",
        "lmove $ K left|right left|right",
        "rpoplpush $ K",
        "lmpop 1,$|2,K,$ left|right count,COUNT|",
        "blpop|brpop K| $ TIMEOUT",
        "blmove $ K left|right left|right TIMEOUT",
        "brpoplpush $ K TIMEOUT",
        "blmpop TIMEOUT 2 K $ left|right count,COUNT|",
        "sort $ by nosort desc| limit,RANK,RANK| store,K||",
        SORT,
        SORT_GET,
        WEIGHTS,
        "eval RESTORE 2 $ spare; lrange spare 0 -1; del spare",
    ],
};

pub(super) const HASHES: Family = Family {
    kind: "hash",
    create: "hset $ EACH,V*",
    templates: &[
        "hset|hmset $ ELEMENT,V+",
        "hset|hsetnx $ ELEMENT N|F|ELEMENT",
        "hget|hexists|hstrlen $ ELEMENT",
        "hmget $ ELEMENT+",
        "hdel $ ELEMENT+",
        "hlen $",
        "hgetdel $ fields 2 ELEMENT ELEMENT",
        "hincrby $ ELEMENT N",
        "hincrbyfloat $ ELEMENT F",
        "object encoding $; hgetall|hkeys|hvals $",
        "object encoding $; hscan $ 0 count 10000 match,*1|match,e?|",
        "object encoding $; hkeys $; hrandfield $ RANK|",
        "object encoding $; hgetall $; hrandfield $ RANK withvalues",
        "eval RESTORE 2 $ spare; object encoding spare; object encoding $; hgetall spare; del spare",
    ],
};

pub(super) const SETS: Family = Family {
    kind: "set",
    create: "sadd $ EACH*",
    templates: &[
        "sadd $ ELEMENT+",
        "sadd $ ELEMENT+|N",
        "srem $ ELEMENT+",
        "scard $",
        "sismember $ ELEMENT",
        "smismember $ ELEMENT+",
        "smove $ K ELEMENT",
        "sinterstore|sunionstore|sdiffstore key:2|K $ K+",
        "sintercard 1,$|2,$,K|3,$,K,K limit,COUNT|",
        "object encoding $; smembers $",
        "object encoding $; sscan $ 0 count 10000 match,*1|match,e?|",
        "object encoding $; object encoding b; object encoding c; sdiff $ b|c|b,c|c,$|",
        "object encoding $; object encoding b; object encoding key:2; sinter $ b key:2|||",
        "sunionstore spare $ b c; object encoding spare; object encoding $; object encoding b; object encoding c; \
         sunion $ b c; del spare",
        "object encoding $; smembers $; srandmember $ RANK|",
        "copy $ spare; object encoding $; smembers $; spop spare RANK|; sintercard 2 $ spare; del spare",
        // Redis promises an order for these two.
        "sort $ by nosort store spare; lrange spare 0 -1; del spare",
        "eval AS_SCRIPT 0 sort $ by nosort",
        SORT,
        SORT_GET,
        WEIGHTS,
        "eval RESTORE 2 $ spare; object encoding spare; smembers spare; del spare",
    ],
};

pub(super) const SORTED_SETS: Family = Family {
    kind: "zset",
    create: "zadd $ SCORE,EACH*",
    templates: &[
        "zadd $ SCORE,ELEMENT+",
        "zadd $ nx|xx|| gt|lt|| ch| SCORE,ELEMENT+",
        "zadd $ nx|xx|| gt|lt|| incr SCORE|F ELEMENT",
        "zincrby $ SCORE|F ELEMENT",
        "zrem $ ELEMENT+",
        "zcard $",
        "zscore|zrank|zrevrank $ ELEMENT",
        "zrank|zrevrank $ ELEMENT withscore",
        "zmscore $ ELEMENT+",
        "zcount $ BOUND BOUND",
        "zrange $ RANK,RANK|0,-1 rev| withscores|",
        "zrange $ BOUND BOUND byscore rev| limit,COUNT,RANK| withscores|",
        "zrevrange $ RANK RANK withscores|",
        "zrangebyscore|zrevrangebyscore $ BOUND BOUND withscores| limit,RANK,RANK|",
        "zrangestore key:2|K $ RANK,RANK|BOUND,BOUND,byscore|-inf,BOUND,byscore,limit,COUNT,RANK rev||",
        "zremrangebyrank $ RANK RANK",
        "zremrangebyscore $ BOUND BOUND",
        "zpopmin|zpopmax $ COUNT|",
        "zmpop 1,$|2,K,$ min|max count,COUNT|",
        "bzpopmin|bzpopmax K| $ TIMEOUT",
        "bzmpop TIMEOUT 2 K $ min|max count,COUNT|",
        "zunion|zinter 2 $ K weights,SCORE,SCORE| aggregate,min|aggregate,max|aggregate,sum|aggregate,count| withscores|",
        "zunionstore|zinterstore key:2|K 3 $ K K weights,SCORE,SCORE,SCORE| aggregate,min|aggregate,max|",
        "zdiff 1,$|2,$,K|3,$,K,K withscores|",
        "zdiffstore key:2|K 2 $ K",
        "zintercard 2 $ K limit,COUNT|",
        "sadd spare ELEMENT+; zunion|zinter|zdiff 2 $,spare|spare,$ withscores; del spare",
        "object encoding $; zscan $ 0 count 10000 match,*1|match,e?|",
        "zrange $ 0 -1; zrandmember $ RANK|",
        "zrange $ 0 -1 withscores; zrandmember $ RANK withscores",
        // In Redis, SORT changes the encoding of a sorted set.
        "copy $ spare; sort_ro spare alpha limit 0 1; sort spare alpha|by,nosort| desc| limit,RANK,RANK|; del spare",
        "eval RESTORE 2 $ spare; object encoding spare; zrange spare 0 -1 withscores; del spare",
    ],
};

/// Redis defines ranges of members only if all scores are equal.
pub(super) const EQUAL_SCORES: Family = Family {
    kind: "zset",
    create: "zadd $ 0,EACH*",
    templates: &[
        "zadd $ 0,ELEMENT+",
        "zlexcount $ LEX LEX",
        "zrange $ LEX LEX bylex rev| limit,COUNT,RANK|",
        "zrangebylex|zrevrangebylex $ LEX LEX limit,RANK,RANK|",
        "zrangestore key:2 $ LEX LEX bylex rev|; zrange key:2 0 -1",
        "zremrangebylex $ LEX LEX; zadd $ 0,ELEMENT+",
    ],
};

pub(super) const PLACES: Family = Family {
    kind: "zset",
    create: "geoadd $ DEGREES,DEGREES,EACH*",
    templates: &[
        "geoadd $ nx|xx|| ch| DEGREES,DEGREES,ELEMENT+",
        "geopos|geohash|zmscore $ ELEMENT+",
        "geodist $ ELEMENT ELEMENT UNIT|",
        "georadius|georadius_ro $ DEGREES DEGREES LENGTH UNIT withdist| withcoord| withhash| count,COUNT| asc|desc|",
        "georadiusbymember|georadiusbymember_ro $ ELEMENT LENGTH UNIT withdist| count,COUNT,any|| asc|desc|",
        "geosearch $ frommember,ELEMENT|fromlonlat,DEGREES,DEGREES byradius,LENGTH|bybox,LENGTH,LENGTH UNIT \
         asc|desc| count,COUNT|count,COUNT,any|| withdist| withcoord| withhash|",
        "geosearchstore key:2|K $ frommember ELEMENT bybox LENGTH LENGTH UNIT count,COUNT|",
        "georadius $ DEGREES DEGREES LENGTH UNIT store key:2; zrange key:2 0 -1 withscores",
        // The last digits of a distance depend on the library for mathematics.
        "georadius $ DEGREES DEGREES LENGTH UNIT storedist spare; zrange spare 0 LENGTH byscore; del spare",
    ],
};

pub(super) const STREAMS: Family = Family {
    kind: "stream",
    create: "eval XADD 1 $ NEXT,EACH*; xgroup create $ g1 0; xgroup create $ g2 0|LAST; \
             xreadgroup group g1 ann count COUNT streams $ >",
    templates: &[
        "xadd $ NEXT ELEMENT,V+",
        "xadd $ nomkstream| NEXT|NEXT|ID field V",
        "xadd $ maxlen,RANK|maxlen,=,RANK|minid,ID NEXT field V",
        "xadd spare * field V; xlen spare; del spare",
        "xlen $",
        "xrange $ -|ID|AFTER +|ID|AFTER count,COUNT|",
        "xrevrange $ +|ID|AFTER -|ID|AFTER count,COUNT|",
        "xdel $ ID+",
        "xtrim $ maxlen,RANK|minid,ID|minid,=,ID",
        // `~` removes whole blocks, which must end where those of Redis end.
        "eval XADD 1 spare 1-*,EACH*; xtrim spare maxlen ~ COUNT; xlen spare; del spare",
        "eval XADD 1 spare 1-*,COUNT*; xtrim spare maxlen,~,RANK|minid,~,1-150 limit,RANK||; \
         xadd spare maxlen ~ RANK 2-0 field 1; xlen spare; del spare",
        "xsetid $ ID|NEXT entriesadded,M|entriesadded,RANK|| maxdeletedid,ID||",
        "xread count,COUNT| streams $,ID|$,K,ID,ID|$,LAST",
        "xread block MILLIS streams $ ID|0|LAST",
        "xgroup create $ GROUP|g3 ID|0|LAST mkstream| entriesread,COUNT||",
        "xgroup setid $ GROUP ID|0|LAST entriesread,COUNT||",
        "xgroup destroy $ g2|g3|g3",
        "xgroup createconsumer|delconsumer $ GROUP CONSUMER",
        "xreadgroup group GROUP CONSUMER count,COUNT| noack||| streams $ >",
        "xreadgroup group GROUP CONSUMER count,COUNT| streams $,0|$,ID|$,K,>,>|$,K,ID,>",
        "xreadgroup group GROUP CONSUMER block MILLIS streams $ >",
        "xack $ GROUP ID+",
        "xpending $ GROUP",
        "xpending $ GROUP idle,IDLE| -|ID|AFTER +|+|ID COUNT CONSUMER|",
        "xclaim $ GROUP CONSUMER IDLE ID+ idle,9000000|time,1000|| retrycount,COUNT|| force| justid| lastid,ID|||",
        "xautoclaim $ GROUP CONSUMER IDLE -|ID|AFTER count,COUNT| justid|",
        "xinfo stream $ full|full,count,COUNT|",
        "xinfo groups $",
        "xinfo consumers $ GROUP",
        "eval RESTORE 2 $ spare; xinfo stream spare full; del spare",
    ],
};

/// What Redis has added to streams since version 8.2.
pub(super) const WORK_QUEUES: Family = Family {
    templates: &[
        "xadd $ keepref|delref|acked maxlen,RANK|minid,ID|maxlen,=,COUNT| NEXT field V",
        "xadd $ NEXT ELEMENT,V+",
        // With KEEPREF, the result of `~` depends on the sizes of blocks.
        "xtrim $ maxlen,RANK|minid,ID|maxlen,~,RANK|minid,~,ID delref|delref|acked",
        "xdelex $ keepref|delref|acked| ids 1,ID|2,ID,ID|3,ID,ID,ID|2,ID",
        "xackdel $ GROUP keepref|delref|acked| ids 1,ID|2,ID,ID|3,ID,ID,ID",
        "xnack $ GROUP silent|fail|fatal ids 1,ID|2,ID,ID|3,ID,ID,ID retrycount,COUNT|| force|",
        "xreadgroup group GROUP CONSUMER count,COUNT| noack||| streams $ >|>|0",
        "xreadgroup group GROUP CONSUMER claim IDLE noack||| streams $ >",
        "xack $ GROUP ID+",
        "xdel $ ID",
        "xpending $ GROUP -,+,1000|idle,IDLE,-,+,COUNT|",
        "xclaim $ GROUP CONSUMER IDLE ID+ justid|",
        "xautoclaim $ GROUP CONSUMER IDLE - count,COUNT|",
        "xgroup delconsumer $ GROUP CONSUMER",
        "xinfo stream $ full",
        "xinfo groups $",
        "xadd $ idmp,CONSUMER,COUNT|idmpauto,CONSUMER NEXT field V",
        "xadd spare idmp CONSUMER COUNT * f V; xadd spare idmpauto CONSUMER * f COUNT; xlen spare",
        "del spare; xadd spare 9999999999999-1 f V; xidmprecord spare CONSUMER COUNT 9999999999999-1|ID; del spare",
        "xcfgset spare idmp-maxsize,COUNT|idmp-duration,1000|idmp-duration,x|",
    ],
    ..STREAMS
};
