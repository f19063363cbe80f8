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
//! | `…+` | one to four of the placeholders before it, as in `K+` and `KV+` |

use crema_shard::sim::rng::Rng;

/// Commands that Redis 7.0 and Crema both have.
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
    "bitfield_ro K get T O get T O",
    "bitop and K K+",
    "bitop or K K+",
    "bitop xor K K+",
    "bitop not K K",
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
    "mset KV+",
    "msetnx KV+",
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
    "pfcount H H",
    "pfmerge H H",
    "del H",
    "exists H",
    "set H V",
    "client getname",
    "client setname V",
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
    "return {(ARGV[1] or ''):gsub('(a+)(b?)', '%2-%1')}",
    "#!lua flags=no-writes\nreturn redis.call('del', KEYS[1])",
    "#!lua\nreturn redis.call('strlen', KEYS[1])",
    "redis.call('set', KEYS[1], 'before the error')\nerror('on purpose')",
    "return redis.call('multi')",
    "x = 1",
    "return os.time()",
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

const KEYS: [&str; 5] = ["a", "b", "c", "key:1", "key:2"];
const LOGLOGS: [&str; 3] = ["log:1", "log:2", "log:3"];
const PATTERNS: [&str; 8] = ["*", "key:*", "?", "[ab]", "[^a]", "k*:1", "nosuch", "\\a"];

/// Draws commands from a seed.
pub struct Commands {
    rng: Rng,
    /// Seconds of wall time.
    now: u64,
}

impl Commands {
    /// `now` is the wall time in seconds.
    pub fn new(seed: u64, now: u64) -> Commands {
        Commands { rng: Rng::new(seed), now }
    }

    /// Some commands, perhaps as a transaction.
    pub fn draw(&mut self) -> Vec<Vec<Vec<u8>>> {
        if !self.rng.permille(60) {
            return vec![self.one()];
        }
        let words = |name: &str| vec![name.as_bytes().to_vec()];
        let mut all = Vec::new();
        if self.rng.permille(500) {
            all.push(self.fill("watch K+"));
            all.extend((0..self.rng.range(0, 3)).map(|_| self.one()));
        }
        all.push(words("multi"));
        for _ in 0..self.rng.range(0, 6) {
            let command = self.one();
            match command[0].as_slice() {
                // Redis allows them here, and Crema does not, or not after WATCH.
                b"pubsub" | b"script" | b"function" | b"client" | b"config" | b"select" => {}
                // They belong to the transaction itself.
                b"exec" | b"discard" | b"multi" | b"watch" => {}
                _ => all.push(command),
            }
        }
        all.push(words(if self.rng.permille(900) { "exec" } else { "discard" }));
        all
    }

    fn one(&mut self) -> Vec<Vec<u8>> {
        let template = *self.rng.pick(TEMPLATES);
        let command = self.fill(template);
        // Scripts cannot ask about nodes.
        let only_plain = ["command", "pubsub"].iter().any(|name| template.starts_with(name));
        if only_plain || !self.rng.permille(200) {
            return command;
        }
        ["eval", AS_SCRIPT, "0"].map(Vec::from).into_iter().chain(command).collect()
    }

    fn fill(&mut self, template: &str) -> Vec<Vec<u8>> {
        let mut command = Vec::new();
        for word in template.split(' ') {
            let (places, times) = match word.strip_suffix('+') {
                Some(places) => (places, self.rng.range(1, 4)),
                None => (word, 1),
            };
            let is_place = places.chars().all(|place| place.is_ascii_uppercase()) && !command.is_empty();
            if !is_place {
                command.push(word.as_bytes().to_vec());
                continue;
            }
            for _ in 0..times {
                for place in places.chars() {
                    let argument =
                        if place != 'H' && self.rng.permille(10) { b"x".to_vec() } else { self.argument(place) };
                    command.push(argument);
                }
            }
        }
        command
    }

    fn argument(&mut self, place: char) -> Vec<u8> {
        let rng = &mut self.rng;
        let text = match place {
            'K' => (*rng.pick(&KEYS)).to_owned(),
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
            'S' => rng.range(100, 1000).to_string(),
            'M' => rng.range(100_000, 1_000_000).to_string(),
            'U' => (self.now + rng.range(100, 1000)).to_string(),
            'W' => ((self.now + rng.range(100, 1000)) * 1000).to_string(),
            other => other.to_string(),
        };
        text.into_bytes()
    }
}
