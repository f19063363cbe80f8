//! Random commands. A template has words and placeholders:
//!
//! | | |
//! |---|---|
//! | `K` | a key |
//! | `H` | the key of a HyperLogLog |
//! | `V` | a value |
//! | `N` | an integer, sometimes a very large one |
//! | `F` | a floating-point number |
//! | `I` | an index, sometimes negative |
//! | `O` | an offset of a bit |
//! | `B` | a bit |
//! | `T` | a type of BITFIELD |
//! | `S` | seconds, and `M` milliseconds, from now |
//! | `U` | a time in seconds, and `W` in milliseconds |
//! | `P` | a pattern |
//! | `L` | a script, and `X` the SHA-1 of one |
//! | `Y` | a library of functions |
//! | `$` | a key, the same one in the whole template |
//! | `ELEMENT`, `RANK`, … | arguments for collections, see `Commands::for_collection` |
//! | `a,b` | both words |
//! | `a\|b\|` | one of the choices, here also nothing |
//! | `K+`, `K,V+` | one to four times |
//! | `EACH*` | once for each element of a new collection |
//! | `a; b` | two commands |

use super::types::{EQUAL_SCORES, Family, GENERIC, HASHES, LISTS, PLACES, SETS, SORTED_SETS, STREAMS, WORK_QUEUES};
use crema_shard::sim::rng::Rng;

const STRINGS: Family = Family { kind: "string", create: "set $ V|N", templates: TEMPLATES };
const FAMILIES: [&Family; 9] =
    [&STRINGS, &LISTS, &HASHES, &SETS, &SORTED_SETS, &EQUAL_SCORES, &PLACES, &STREAMS, &WORK_QUEUES];

/// Commands that Redis and Crema both have, apart from those on collections.
const TEMPLATES: &[&str] = &[
    "append K V",
    "bitcount K",
    "bitcount K I I",
    "bitcount K I I bit",
    "bitcount K I I byte",
    "bitfield K get T O",
    "bitfield K set T O N",
    "bitfield K overflow sat incrby T O N get T O",
    "bitfield K incrby T O N set T O N",
    "bitfield K overflow fail incrby T O N set T O N",
    "bitfield_ro K get T O get T O",
    "bitop and K K+",
    "bitop or K K+",
    "bitop xor K K+",
    "bitop not K K",
    "bitop diff|diff1|andor|one K K+",
    "bitpos K B",
    "bitpos K B I",
    "bitpos K B I I",
    "bitpos K B I I bit",
    "copy K K",
    "copy K K replace",
    "copy K K db 3",
    "dbsize",
    "decr K",
    "decrby K N",
    "del K+",
    "delex K ifeq|ifne|x V|N",
    "delex K ifdeq|ifdne DIGEST",
    "delex K ifeq|",
    "digest K",
    "dump K",
    "echo V",
    "exists K+",
    "expire K S",
    "expire K S nx",
    "expire K S xx",
    "expire K S gt",
    "expire K S lt",
    "expire K S xx lt",
    "expire K S xx gt",
    "expire K S nx xx",
    "expire K -1",
    "expireat K U",
    "expireat K U gt",
    "expireat K 1",
    "expiretime K",
    "flushdb",
    "get K",
    "getbit K O",
    "getdel K",
    "getex K",
    "getex K ex S",
    "getex K px M",
    "getex K exat U",
    "getex K persist",
    "getex K ex -1",
    "getex K ex N",
    "getrange K I I",
    "getset K V",
    "incr K",
    "incrby K N",
    "incrbyfloat K F",
    "keys P",
    "lcs K K",
    "lcs K K len",
    "lcs K K idx",
    "lcs K K idx minmatchlen 2 withmatchlen",
    "lcs K K idx len",
    "mget K+",
    "mset K,V+",
    "msetnx K,V+",
    "mset K",
    "mset K V K",
    "object encoding K",
    "persist K",
    "pexpire K M",
    "pexpireat K W",
    "pexpiretime K",
    "ping",
    "ping V",
    "psetex K M V",
    "psetex K 0 V",
    "pttl K",
    "randomkey",
    "rename K K",
    "renamenx K K",
    "scan 0 count 10000",
    "scan 0 count 10000 match P",
    "scan 0 count 10000 type string",
    "set K V",
    "set K V ex S",
    "set K V px M",
    "set K V exat U",
    "set K V pxat W",
    "set K V nx",
    "set K V xx",
    "set K V get",
    "set K V ifeq|ifne V|N get| keepttl|ex,S||",
    // With GET, Redis sends two replies for a malformed hash code.
    "set K V ifdeq|ifdne DIGEST keepttl|ex,S||",
    "increx K byint,N|byfloat,F| lbound,I|| ubound,I|| saturate|| ex,S||",
    "msetex 2 K V K V nx|xx| ex,S|keepttl|",
    "set K V keepttl",
    "set K V xx get keepttl",
    "set K V nx get",
    "set K V nx xx",
    "set K V ex 0",
    "set K V ex N",
    "set K N",
    "set K N",
    "set K F",
    "setbit K O B",
    "setex K S V",
    "setex K -5 V",
    "setnx K V",
    "setrange K I V",
    "setrange K O V",
    "strlen K",
    "substr K I I",
    "time x",
    "touch K+",
    "ttl K",
    "type K",
    "unlink K+",
    "pfadd H V+",
    "pfadd H",
    "pfcount H",
    "pfadd H EACH*; strlen H",
    "pfcount H H",
    "pfmerge H H",
    "del H",
    "exists H",
    "set H V",
    "client getname",
    "client setname V; client setname first|second",
    "client id x",
    "client nosuch",
    "command getkeys mset K V K V",
    "command getkeys nosuch",
    "config get databases",
    "get",
    "get K K",
    "nosuch K N",
    "object nosuch K",
    "select x",
    "multi x",
    "exec",
    "discard",
    "wait 0 0 0",
    "waitaof 1|2|x 0|-1 0|-1",
    "object idletime key:2",
    "function stats",
    "command getkeysandflags lmove K K left right",
    "publish K V",
    "pubsub channels",
    "pubsub numsub K K",
    "pubsub numpat",
    "watch K+",
    "unwatch",
    "eval L 2 K K V N",
    "eval L 2 K K V N",
    "eval L 2 K K N F",
    "eval L 1 K V",
    "eval L I K",
    "eval_ro L 2 K K V N",
    "evalsha X 1 K",
    "evalsha_ro X 0",
    "script load L",
    "script exists X+",
    "script flush",
    "script flush K",
    "script kill",
    "function load Y",
    "function load replace Y",
    "function delete one",
    "function flush",
    "function list libraryname one withcode",
    "fcall add 1 K N",
    "fcall LOOK 1 K",
    "fcall look I K",
    "fcall_ro add 1 K N",
    "fcall_ro look 1 K",
    "command getkeys eval L 2 K K V",
];

/// Runs the command in its arguments.
pub const AS_SCRIPT: &str = "return redis.pcall(unpack(ARGV))";

const RESTORE: &str = "return redis.call('restore', KEYS[2], 0, redis.call('dump', KEYS[1]) or '')";
const XADD: &str = "for i = 1, #ARGV, 2 do redis.call('xadd', KEYS[1], ARGV[i], 'field', ARGV[i + 1]) end";

const SCRIPTS: &[&str] = &[
    "return 1",
    "return {KEYS[1], KEYS[2], ARGV[1], ARGV[2], 3.99, true, false, nil, 5}",
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end",
    "local n = redis.call('incr', KEYS[1]) if n == 1 then redis.call('expire', KEYS[1], 500) end return n > 2",
    "redis.call('set', KEYS[1], ARGV[1]) redis.call('incr', KEYS[2]) return redis.call('mget', 'a', 'b', 'c')",
    "redis.call('append', KEYS[1], 'z') redis.call('rename', KEYS[1], KEYS[2]) return redis.call('dbsize')",
    "redis.call('del', KEYS[1]) redis.call('set', 'c', 1) local k = redis.call('keys', '*') table.sort(k) return k",
    "redis.call('flushdb') redis.call('set', KEYS[1], 0.1) return redis.call('scan', 0)",
    "redis.setresp(3) return {redis.call('get', KEYS[1]), {map = {a = 1}}, {set = {b = true}}, {double = 1.5}}",
    "local ok, e = pcall(redis.call, 'incrby', KEYS[1], ARGV[1]) return {ok, type(e)}",
    "return {redis.status_reply('fine'), redis.error_reply('MY error'), redis.sha1hex(ARGV[1] or '')}",
    "return cjson.encode({cjson.decode(cjson.encode(ARGV)), {k = KEYS[1]}, 0.1, cjson.null})",
    "local packed = cmsgpack.pack(ARGV, {1.5, -7, {a = true}}) return {packed, (cmsgpack.unpack(packed))}",
    "local n = #(ARGV[1] or '') return {struct.pack('>Hd', n, n / 3), bit.tohex(bit.bxor(bit.rol(n, 29), 77))}",
    "local n = tonumber(ARGV[2] or '') or 0.1 return {redis.call('echo', n), redis.call('echo', n * 2^70), {double = n}}",
    "redis.call('zadd', 'spare', 1.1, 'a') redis.setresp(3) return redis.call('zpopmin', 'spare', 1)",
    "local old = cjson.encode_number_precision() cjson.encode_number_precision(3) cjson.encode_invalid_numbers('null') \
     local text = cjson.encode({1234, 0.012345, 999.9, 1/0}) cjson.encode_number_precision(old) \
     return {text, cjson.encode_invalid_numbers(), cjson.encode_invalid_numbers(false), cjson.encode_sparse_array()}",
    "cjson.decode_array_with_array_mt(true) local t = cjson.decode('[[],{}]') cjson.decode_array_with_array_mt(false) \
     return {cjson.encode(t), cjson.encode(cjson.decode('[[]]'))}",
    "return {redis.call('pubsub', 'numsub', KEYS[1]), redis.call('publish', 'a', 'b'), redis.call('blpop', 'no', 0)}",
    "return {(ARGV[1] or ''):gsub('(a+)(b?)', '%2-%1')}",
    "#!lua flags=no-writes\nreturn redis.call('del', KEYS[1])",
    "#!lua\nreturn redis.call('strlen', KEYS[1])",
    "redis.call('set', KEYS[1], 'before the error')\nerror('on purpose')",
    "return redis.call('multi')",
    "x = 1",
    "return io.read()",
    "return (",
];

/// Of the first script, also in upper case, and of none.
const SHAS: [&str; 3] = [
    "e0e1f9fabfc9d4800c877a703b823ac0578ff8db",
    "E0E1F9FABFC9D4800C877A703B823AC0578FF8DB",
    "ffffffffffffffffffffffffffffffffffffffff",
];

const LIBRARIES: &[&str] = &[
    "#!lua name=one\nredis.register_function('add', function(k, a) return redis.call('incrby', k[1], a[1]) > 0 end)",
    "#!lua name=one\nredis.register_function{function_name='look', flags={'no-writes'}, callback=function(k) return k end}",
    "#!lua name=two\nredis.register_function('look', function(k) return redis.call('get', k[1]) end)",
    "#!lua name=three\nlocal nothing",
    "return 1",
];

/// At the start of a round, these keys have the type of its family.
const KEYS: [&str; 3] = ["a", "b", "c"];
const KEY_OF_OTHER_TYPE: &str = "key:1";
const MISSING_KEY: &str = "key:2";
/// Sizes of new collections. Encodings change after 128 and 512 elements.
const SIZES: [u64; 16] = [2, 4, 4, 8, 8, 8, 8, 20, 20, 20, 20, 60, 127, 200, 511, 700];
const PREFIXES: [&str; 3] = ["", "e", "an element that is nearly too long for a compact encoding:"];
const ODD_ARGUMENTS: [&str; 8] = ["x", "", "-1", "0", "1.5", "(", "2147483648", "9223372036854775808"];
const ODD_ELEMENTS: [&str; 8] = ["", "-1", "01", "-0", "1.5", "é\0\r\n", "70000", "-9223372036854775808"];
const LOGLOGS: [&str; 3] = ["log:1", "log:2", "log:3"];
const PATTERNS: [&str; 8] = ["*", "key:*", "?", "[ab]", "[^a]", "k*:1", "nosuch", "\\a"];

/// A command to send.
#[derive(Clone, Debug)]
pub struct Command {
    /// Its name and arguments.
    pub words: Vec<Vec<u8>>,
    /// The key that it is meant for, and the type that it expects. `None` inside a transaction.
    pub target: Option<(&'static str, &'static str)>,
}

/// Draws commands from a seed.
pub struct Commands {
    rng: Rng,
    /// Seconds of wall time.
    now: u64,
    family: &'static Family,
    /// About how many elements the collections of this round have.
    size: u64,
    /// Most elements are this text and a number.
    prefix: &'static str,
    /// False if SORT could meet a set or a sorted set by accident. Their templates take care of order and encoding.
    can_sort: bool,
    /// The key of `$`.
    key: &'static str,
    /// Counts the repetitions of `*`.
    repetition: u64,
    /// Grows with each stream id of `NEXT`.
    last_id: u64,
}

impl Commands {
    /// `now` is the wall time in seconds.
    pub fn new(seed: u64, now: u64) -> Commands {
        let rng = Rng::new(seed);
        Commands {
            rng,
            now,
            family: &STRINGS,
            size: 1,
            prefix: "",
            can_sort: false,
            key: KEYS[0],
            repetition: 0,
            last_id: 0,
        }
    }

    /// Commands for an empty database. They create keys of one type, and then use them.
    pub fn round(&mut self) -> Vec<Command> {
        self.family = *self.rng.pick(&FAMILIES);
        (self.size, self.prefix, self.last_id) = (*self.rng.pick(&SIZES), *self.rng.pick(&PREFIXES), 0);
        let others: Vec<_> = FAMILIES.into_iter().filter(|other| other.kind != self.family.kind).collect();
        let other = *self.rng.pick(&others);
        self.can_sort = !matches!(other.kind, "set" | "zset");
        let mut all = self.create(other, KEY_OF_OTHER_TYPE);
        for key in KEYS {
            all.extend(self.create(self.family, key));
        }
        for _ in 0..(5 * self.family.templates.len()).min(300) {
            let key = *self.rng.pick(&KEYS);
            all.extend(match self.rng.below(100) {
                0..6 => self.transaction(),
                6..10 => self.create(self.family, key),
                _ => self.some(),
            });
        }
        all
    }

    fn create(&mut self, family: &Family, key: &'static str) -> Vec<Command> {
        // All streams begin with the same ids, so that `ID` finds entries.
        let last_id = std::mem::take(&mut self.last_id);
        self.key = key;
        let commands = ["del $"].into_iter().chain(family.create.split("; ")).map(|t| self.fill(t, false)).collect();
        self.last_id = self.last_id.max(last_id);
        commands
    }

    fn transaction(&mut self) -> Vec<Command> {
        let mut all = Vec::new();
        if self.rng.permille(500) {
            all.push(self.fill("watch K+", false));
            all.extend((0..self.rng.range(0, 3)).flat_map(|_| self.some()));
        }
        all.push(self.fill("multi", false));
        for command in (0..self.rng.range(0, 6)).flat_map(|_| self.some()) {
            match command.words[0].as_slice() {
                // Redis allows them here, and Crema does not, or not after WATCH.
                b"script" | b"function" if matches!(&command.words[1][..], b"load" | b"delete") => {
                    all.push(Command { target: None, ..command });
                }
                b"pubsub" | b"script" | b"function" | b"client" | b"config" | b"select" => {}
                // They belong to the transaction itself.
                b"exec" | b"discard" | b"multi" | b"watch" => {}
                // Crema knows a script also if its transaction does not run. `SHAS` would show this.
                b"eval" | b"eval_ro" if command.words[1] == SCRIPTS[0].as_bytes() => {}
                _ => all.push(Command { target: None, ..command }),
            }
        }
        let end = if self.rng.permille(900) { "exec" } else { "discard" };
        all.push(self.fill(end, false));
        all
    }

    /// The commands of one template.
    fn some(&mut self) -> Vec<Command> {
        let template = *match self.rng.below(100) {
            0..4 => self.rng.pick(TEMPLATES),
            4..12 => self.rng.pick(GENERIC),
            _ => self.rng.pick(self.family.templates),
        };
        let can_block = template.contains("TIMEOUT") || template.contains("MILLIS");
        if can_block && self.rng.permille(700) || template.contains("sort") && !self.can_sort {
            return Vec::new();
        }
        self.key = self.any_key();
        let has_mistakes = !can_block && !template.contains(';') && self.rng.permille(60);
        let only_plain = ["command", "eval RESTORE"].iter().any(|name| template.starts_with(name));
        let as_script = !only_plain && self.rng.permille(200);
        let command = |text: &str| {
            let mut words = self.fill(text, has_mistakes).words;
            if as_script {
                words.splice(..0, ["eval", AS_SCRIPT, "0"].map(Vec::from));
            }
            Command { words, target: text.contains('$').then_some((self.key, self.family.kind)) }
        };
        let mut all = Vec::from_iter(template.split("; ").map(command));
        // If all its writes overflow, the string still grows. WATCH of Redis 8.8 misses that change.
        if template.contains("overflow fail") {
            all.push(Command { words: vec![b"unwatch".into()], target: None });
        }
        all
    }

    fn any_key(&mut self) -> &'static str {
        match self.rng.below(20) {
            0 => KEY_OF_OTHER_TYPE,
            1 => MISSING_KEY,
            _ => self.rng.pick::<&str>(&KEYS),
        }
    }

    fn fill(&mut self, template: &str, has_mistakes: bool) -> Command {
        let is_place = |word: &str| word.ends_with(|last: char| last.is_ascii_uppercase());
        let mut words = Vec::new();
        for choices in template.split(' ') {
            let choice = *self.rng.pick(&choices.split('|').collect::<Vec<_>>());
            let (group, times) = match choice.split_at(choice.len().saturating_sub(1)) {
                (group, "+") if is_place(group) => (group, self.rng.range(1, 4)),
                (group, "*") if is_place(group) => (group, self.size),
                _ => (choice, 1),
            };
            for repetition in 0..times {
                self.repetition = repetition;
                for word in group.split_terminator(',') {
                    let is_wrong = has_mistakes && is_place(word) && word != "H" && self.rng.permille(250);
                    words.push(match word.len() {
                        1 if is_wrong => b"x".to_vec(),
                        _ if is_wrong => Vec::from(*self.rng.pick(&ODD_ARGUMENTS)),
                        1 => self.argument(char::from(word.as_bytes()[0])),
                        _ => self.for_collection(word).into_bytes(),
                    });
                }
            }
        }
        if has_mistakes && template.contains('$') && self.rng.permille(200) {
            words.pop();
        }
        Command { words, target: None }
    }

    fn for_collection(&mut self, place: &str) -> String {
        let (number, rng) = (self.rng.below(self.size + self.size / 4 + 2), &mut self.rng);
        let element = |n: u64| format!("{}{n}", self.prefix);
        let id = |n: u64| format!("{}-{}", n / 2, n % 2);
        match (place, rng.below(40)) {
            ("EACH", 0..8) => element(self.size + self.repetition),
            // Not in ascending order. The factor divides no size.
            ("EACH", _) => element(self.repetition * 11 % self.size),
            ("ELEMENT", 0) => (*rng.pick(&ODD_ELEMENTS)).to_owned(),
            ("ELEMENT", 1) => "l".repeat(*rng.pick(&[30, 64, 64, 65, 2100, 9000])),
            ("ELEMENT", _) => element(number),
            ("RANK", 0..12) => format!("-{}", number + 1),
            ("RANK", _) | ("COUNT", 0..3) => number.to_string(),
            ("COUNT", _) => rng.below(6).to_string(),
            ("SCORE", 0..2) => (*rng.pick(&["inf", "-inf", "1e17", "1e-7", "1e300", "4503599627370497"])).to_owned(),
            ("SCORE", 2..10) => format!("{}.{}", number as i64 - 3, rng.below(100)),
            ("BOUND", 0..10) => (*rng.pick(&["-inf", "+inf", "-inf", "(inf"])).to_owned(),
            ("BOUND", 10..20) => format!("({number}"),
            ("SCORE" | "BOUND", _) => (number as i64 - 2).to_string(),
            ("LEX", 0..10) => (*rng.pick(&["-", "+"])).to_owned(),
            ("LEX", _) => format!("{}{}", rng.pick(&["[", "("]), element(number)),
            ("DEGREES", 0..4) => format!("{}.{:06}", rng.below(169) as i64 - 84, rng.below(1_000_000)),
            ("DEGREES", _) => format!("{}.{:06}", rng.range(43, 46), rng.below(1_000_000)),
            ("LENGTH", n) => (rng.below(400) << (n % 3 * 4)).to_string(),
            ("UNIT", _) => (*rng.pick(&["km", "km", "KM", "mi", "m", "ft"])).to_owned(),
            ("NEXT", n) => {
                self.last_id += 1;
                if n < 4 { format!("{}-*", self.last_id / 2) } else { id(self.last_id) }
            }
            ("ID", 0..4) => (number / 2).to_string(),
            ("ID", 4..12) => id(rng.below(6)),
            ("ID", _) => id(rng.below(self.last_id + 2)),
            ("AFTER", _) => format!("({}", id(number)),
            // That of "value", and of nothing else.
            ("DIGEST", n) => {
                ["87d57e269b9df0f0", "87D57E269B9DF0F0", "0123456789abcdef", "0"][n as usize % 4].to_owned()
            }
            ("LAST", _) => "$".to_owned(),
            ("GROUP", n) => if n < 30 { "g1" } else { "g2" }.to_owned(),
            ("CONSUMER", _) => (*rng.pick(&["ann", "ann", "bob", "cy"])).to_owned(),
            ("IDLE", n) => if n < 30 { "0" } else { "5000000" }.to_owned(),
            ("TIMEOUT" | "MILLIS", 0..2) => (*rng.pick(&["x", "-1"])).to_owned(),
            ("TIMEOUT", _) => "0.002".to_owned(),
            ("MILLIS", _) => "2".to_owned(),
            ("RESTORE", _) => RESTORE.to_owned(),
            ("AS_SCRIPT", _) => AS_SCRIPT.to_owned(),
            ("XADD", _) => XADD.to_owned(),
            (word, _) => word.to_owned(),
        }
    }

    fn argument(&mut self, place: char) -> Vec<u8> {
        let rng = &mut self.rng;
        let text = match place {
            '$' => self.key.to_owned(),
            'K' => self.any_key().to_owned(),
            'H' => (*rng.pick(&LOGLOGS)).to_owned(),
            'L' => (*rng.pick(SCRIPTS)).to_owned(),
            'X' => (*rng.pick(&SHAS)).to_owned(),
            'Y' => (*rng.pick(LIBRARIES)).to_owned(),
            'P' => (*rng.pick(&PATTERNS)).to_owned(),
            'V' => match rng.below(5) {
                0 => rng.range(0, 100).to_string(),
                1 => (0..rng.range(0, 60)).map(|_| char::from(b'a' + rng.below(4) as u8)).collect(),
                2 => String::new(),
                3 => return (0..rng.range(1, 20)).map(|_| rng.below(256) as u8).collect(),
                _ => "value".to_owned(),
            },
            'N' => match rng.below(8) {
                0 => i64::MAX.to_string(),
                1 => i64::MIN.to_string(),
                2 => (i64::MAX / 1000 + rng.below(3) as i64 - 1).to_string(),
                3 => "9223372036854775808".to_owned(),
                4 => "01".to_owned(),
                _ => (rng.range(0, 400) as i64 - 200).to_string(),
            },
            'F' => match rng.below(8) {
                0 => (*rng.pick(&["0x10", "inf", "-inf", "nan", "1e400", "1e-30", " 1", "1 ", "+5", ".5", "5."]))
                    .to_owned(),
                1 => format!("{}e{}", rng.range(1, 99), rng.range(0, 40) as i64 - 20),
                2 => format!("-0.{}", rng.next_u64()),
                3 => rng.next_u64().to_string(),
                _ => format!("{}.{}", rng.range(0, 1000) as i64 - 500, rng.range(0, 99)),
            },
            'I' => (rng.range(0, 60) as i64 - 30).to_string(),
            'O' => match rng.below(6) {
                0 => format!("#{}", rng.below(5)),
                _ => rng.below(200).to_string(),
            },
            'B' => rng.below(2).to_string(),
            'T' => format!("{}{}", *rng.pick(&["u", "i"]), *rng.pick(&[1, 4, 8, 13, 32, 63, 64, 65])),
            // Far from now and from each other, so that the time between the two servers decides nothing.
            'S' => rng.range(1000, 10_000_000).to_string(),
            'M' => rng.range(1_000_000, 10_000_000_000).to_string(),
            'U' => (self.now + rng.range(100_000, 10_000_000)).to_string(),
            'W' => ((self.now + rng.range(100_000, 10_000_000)) * 1000).to_string(),
            other => other.to_string(),
        };
        text.into_bytes()
    }
}
