//! Expected replies write a line end as `|`. Where Redis has the same feature, they are the replies of Redis 7.0.

use super::*;
use crate::script::{hex, sha1};
use std::cell::Cell;

const LIMITS: Limits = Limits { memory_bytes: 8 << 20, node_bytes: 0, instructions: 2_000_000, reply_bytes: 64 << 10 };

#[derive(Default)]
struct FakeServer {
    stopped: Cell<bool>,
}

impl Server for FakeServer {
    fn call(&self, args: Args<'_>, proto: Proto, out: &mut BytesMut) {
        assert!(!self.stopped.get(), "a stopped script calls no command");
        match args.get(0) {
            b"echo" => encode::bulk(out, args.get(1)),
            b"count" => encode::int(out, args.len() as i64 - 1),
            b"reply" => out.extend(String::from_utf8_lossy(args.get(1)).replace('|', "\r\n").bytes()),
            b"nil" => encode::nil(out, proto),
            b"huge" => encode::bulk(out, &vec![0; 2 * LIMITS.memory_bytes]),
            b"stop" => self.stopped.set(true),
            _ => encode::error(out, b"BAD command"),
        }
    }

    fn must_stop(&self) -> bool {
        self.stopped.get()
    }
}

fn lua() -> Lua {
    Lua::new(LIMITS, 1, Default::default()).unwrap()
}

fn invocation(proto: Proto) -> Invocation<'static> {
    Invocation { server: Rc::new(FakeServer::default()), keys: &[b"k"], args: &[b"a"], proto }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).replace("\r\n", "|")
}

fn eval_in(lua: &mut Lua, proto: Proto, source: &str) -> Result<String, Abort> {
    let (sha, mut out) = (sha1(source.as_bytes()), BytesMut::new());
    match lua.compile(&sha, source.as_bytes()) {
        Ok(_) => lua.eval(&sha, invocation(proto), &mut out)?,
        Err(e) => encode::error(&mut out, &e),
    }
    Ok(text(&out).replace(&hex(&sha), "SHA"))
}

fn eval(lua: &mut Lua, source: &str) -> String {
    eval_in(lua, Proto::Resp2, source).unwrap_or_else(|abort| panic!("{source:.200}: {abort:?}"))
}

/// Runs the scripts in one interpreter. Each reply must contain the expected text.
fn assert_replies_contain(cases: &[(&str, &str)]) {
    let mut lua = lua();
    for (source, expected) in cases {
        let reply = eval(&mut lua, source);
        assert!(reply.contains(expected), "{source:.200}: {reply:.200}");
    }
}

#[test]
fn results_become_replies_in_the_protocol_of_the_client() {
    let mut lua = lua();
    for (source, resp2, resp3) in [
        ("return", "$-1|", "_|"),
        ("return {-2.9, true, false, nil, 1}", "*3|:-2|:1|$-1|", "*3|:-2|:1|_|"),
        ("return KEYS[1] .. ARGV[1]", "$2|ka|", "$2|ka|"),
        ("redis.setresp(3) return {true, false}", "*2|:1|:0|", "*2|#t|#f|"),
        ("return {{ok = 'a\\nb'}, {err = 'c\\rd'}}", "*2|+a b|-c d|", "*2|+a b|-c d|"),
        ("return {double = 1.5}", "$3|1.5|", ",1.5|"),
        ("return {big_number = '12'}", "$2|12|", "(12|"),
        ("return {map = {a = 1}}", "*2|$1|a|:1|", "%1|$1|a|:1|"),
        ("return {set = {a = 1}}", "*1|$1|a|", "~1|$1|a|"),
        ("return {verbatim_string = {format = 'md', string = 'x'}}", "$1|x|", "=5|md :x|"),
        ("return setmetatable({}, {__index = error})", "*0|", "*0|"),
    ] {
        assert_eq!(eval(&mut lua, source), resp2, "{source}");
        assert_eq!(eval_in(&mut lua, Proto::Resp3, source).unwrap(), resp3, "{source}");
    }
}

#[test]
fn a_returned_reply_of_a_command_is_unchanged() {
    for reply in ["+OK|", "-NO x|", "*2|:-1|*1|$0||", "_|", "#f|", ",-inf|", "(1|", "=5|txt:a|", "%1|:1|:2|", "~1|:1|"]
    {
        let source = format!("redis.setresp(3) return server.pcall('reply', '{reply}')");
        assert_eq!(eval_in(&mut lua(), Proto::Resp3, &source).unwrap(), reply);
    }
}

#[test]
fn numbers_become_arguments_as_in_redis_8() {
    for (number, argument) in [
        ("-5", "-5"),
        ("2^53", "9007199254740992"),
        ("0.1", "0.1"),
        ("1e17", "100000000000000000"),
        ("1e-5", "0.00001"),
        ("-1/0", "-inf"),
    ] {
        assert_eq!(eval(&mut lua(), &format!("return {{ok = redis.call('echo', {number})}}")), format!("+{argument}|"));
    }
}

#[test]
fn an_uncaught_error_names_the_script_and_the_line() {
    for (source, error) in [
        ("error('x')", "ERR user_script:2: x"),
        ("error()", "ERR nil"),
        ("error({err = 'MY x'})", "MY x"),
        ("error({})", "ERR unknown error"),
        ("return redis.call('x')", "BAD command"),
        ("redis.call('echo', {})", "ERR Lua redis lib command arguments must be strings or integers"),
        ("return x", "ERR user_script:2: Script attempted to access nonexistent global variable 'x'"),
        ("math.random(0)", "ERR user_script:2: bad argument #1 to 'random' (interval is empty)"),
        ("unpack(nil)", "ERR user_script:2: bad argument #1 to 'unpack' (table expected, got nil)"),
        ("pairs(nil)", "ERR user_script:2: bad argument #1 to 'pairs' (table expected, got nil)"),
    ] {
        assert_eq!(eval(&mut lua(), &format!("#!lua\n{source}")), format!("-{error} script: SHA, on @user_script:2.|"));
    }
}

#[test]
fn a_caught_error_is_a_plain_value() {
    assert_replies_contain(&[
        ("return {pcall(redis.call, 'x')}", "$11|BAD command|"),
        ("return {pcall(math.random, 0)}", "|bad argument #1"),
        ("return {pcall(function() math.random(0) end)}", "|user_script:1: bad argument #1"),
        ("return {xpcall(function() math.random(0) end, type)}", "|string|"),
        ("return {xpcall(function() redis.call('x') end, function(e) return e.err end)}", "$11|BAD command|"),
        ("return {coroutine.resume(coroutine.create(function() math.random(0) end))}", "|bad argument #1"),
    ]);
}

#[test]
fn wrapped_functions_keep_their_results() {
    assert_replies_contain(&[
        ("return {pcall(math.max, 2, 3)}", "*2|:1|:3|"),
        ("local f = coroutine.wrap(function(a) return coroutine.yield(a) end) return {f(1), f(2)}", "*2|:1|:2|"),
        ("local parts = {'7', 'return '} return load(function() return table.remove(parts) end)()", ":7|"),
        ("return {table.maxn {[9] = 1}, table.foreach({5}, math.max), table.foreachi({6}, math.max)}", ":9|:5|:6|"),
        ("for name in pairs(math) do if name == 'pi' then return rawget(math, name) end end", ":3|"),
        ("local t = {} for i = 1, 7900 do t[i] = 'a' end return redis.call('count', unpack(t))", ":7900|"),
    ]);
}

#[test]
fn shared_tables_are_read_only() {
    let mut lua = lua();
    for table in [
        "_G",
        "redis",
        "cjson",
        "getmetatable('')",
        "getmetatable('').__index",
        "getmetatable(_G)",
        "select(2, pairs(math))",
        "rawget(_G, 'table')",
        "loadstring('return _G')()",
    ] {
        for write in ["t.call = 1", "rawset(t, 1, 1)", "setmetatable(t, nil)", "table.insert(t, 1, 1)"] {
            let reply = eval(&mut lua, &format!("local t = {table} {write}"));
            assert!(reply.contains("Attempt to modify a readonly table"), "{table}, {write}: {reply}");
        }
    }
}

#[test]
fn dangerous_globals_do_not_exist() {
    for name in "io debug require package dofile loadfile print newproxy getfenv setfenv".split(' ') {
        assert_replies_contain(&[(&format!("return loadstring('return {name}')()"), "nonexistent global")]);
    }
}

#[test]
fn settings_end_with_the_script() {
    let next = "for i = 1, 2e5 do local t = {} end return {type(redis.call('nil')), math.random(1e9), KEYS}";
    let replies = ["", "redis.setresp(3) math.randomseed(1) collectgarbage('stop') KEYS[2] = 1"].map(|first| {
        let mut lua = lua();
        eval(&mut lua, first);
        [eval(&mut lua, next), eval(&mut lua, next)]
    });
    assert_eq!(replies[0], replies[1]);
    assert_ne!(replies[0][0], replies[0][1], "each run gets other random numbers");
}

#[test]
fn no_script_can_catch_an_abort() {
    for (body, abort) in [
        ("while true do end", Abort::Instructions),
        ("redis.pcall('stop')", Abort::Stopped),
        ("local s = 'x' while true do s = s .. s end", Abort::Memory),
        ("redis.pcall('huge')", Abort::Memory),
    ] {
        for call in [
            "f()",
            "pcall(pcall, f)",
            "xpcall(f, f)",
            "xpcall(error, f)",
            "coroutine.resume(coroutine.create(f))",
            "pcall(coroutine.wrap(f))",
            "load(f)",
            "pcall(table.sort, {1, 2}, f)",
            "pcall(string.gsub, 'a', 'a', f)",
        ] {
            let mut lua = lua();
            let source = format!("local function f() {body} end {call} redis.call('nil')");
            assert_eq!(eval_in(&mut lua, Proto::Resp2, &source), Err(abort), "{source}");
            assert_eq!(lua.needs_replacement(), abort != Abort::Stopped);
            assert_eq!(eval(&mut lua, "return 1"), ":1|");
        }
    }
}

#[test]
fn work_outside_of_the_hook_is_limited() {
    let sparse: String = (0..30).map(|i| format!("[{}] = 1,", 1 << i)).collect();
    for (source, abort) in [
        ("local t = {} t[1], t[2] = t, t return t", Abort::ReplyTooLarge),
        ("error(('x'):rep(1e5))", Abort::ReplyTooLarge),
        (&format!("table.remove({{{sparse}}}, 1)"), Abort::Instructions),
        (&format!("table.foreachi({{{sparse}}}, redis.debug)"), Abort::Instructions),
        (
            "local function f(n) for i = 1, n < 60 and 2 or 0 do coroutine.wrap(f)(n + 1) end end f(0)",
            Abort::Instructions,
        ),
    ] {
        assert_eq!(eval_in(&mut lua(), Proto::Resp2, source), Err(abort), "{source}");
    }
}

#[test]
fn hostile_scripts_end_in_errors() {
    let test = || {
        let parameters = "a, ".repeat(190);
        assert_replies_contain(&[
            ("\x1bLua", "binary chunk"),
            ("assert(loadstring(string.dump(function() end)))", "binary chunk"),
            (&"(".repeat(1000), "too many syntax levels"),
            (&format!("return [{}[", "=".repeat(1 << 20)), "larger than 1 MiB"),
            (&format!("return {}a", "a or ".repeat(30_000)), "branches"),
            ("local n = 0 load(function() collectgarbage() n = n + 1 return ({'x', '=1'})[n] end)()", "readonly"),
            (&format!("coroutine.wrap(function({parameters} ...) error('x', ...) end)()"), ": x"),
            ("unpack({}, -2^31, 2^31 - 1)", "too many results"),
            ("local function f() f() end f()", "stack overflow"),
            ("local function f() assert(pcall(f)) end f()", "stack overflow"),
            ("local function f() coroutine.wrap(f)() end f()", "stack overflow"),
            ("local function f() string.gsub('a', 'a', f) end f()", "stack overflow"),
            ("local t = {} t[1] = t return t", "-ERR reached lua stack limit"),
            ("local t = {} t.map = {[t] = 1} return t", "-ERR reached lua stack limit"),
            ("local t, s = {}, ('x'):rep(1e5) for i = 1, 999 do t[i] = s end redis.call(unpack(t))", "16 MiB"),
        ]);
    };
    std::thread::Builder::new().stack_size(8 << 20).spawn(test).unwrap().join().unwrap();
}

#[test]
fn too_many_arguments_cause_no_panic() {
    let mut lua = lua();
    for function in ["redis.call", "redis.log", "pcall"] {
        let setup = "local t = {} for i = 1, 7950 do t[i] = '0' end";
        let grow =
            format!("local function f(n, ...) pcall({function}, ...) if n > 0 then return f(n - 1, '0', ...) end end");
        eval(&mut lua, &format!("{setup} {grow} f(60, unpack(t))"));
    }
}

#[test]
fn memory_can_run_out_at_any_allocation() {
    let source = "local t = {} for i = 1, 1e9 do t = {t, pcall(redis.call, 'x'), redis.call('echo', i), \
                  coroutine.wrap(function() return redis.sha1hex(i) end)(), loadstring('return 1')} end";
    for memory_bytes in (0..20_000).step_by(97) {
        let mut lua = Lua::new(Limits { memory_bytes, ..LIMITS }, 1, Default::default()).unwrap();
        assert_eq!(eval_in(&mut lua, Proto::Resp2, source), Err(Abort::Memory), "{memory_bytes}");
    }
}

#[test]
fn the_cache_is_bounded() {
    let mut lua = lua();
    for i in 0..2 * MAX_CACHED_SOURCES {
        assert_eq!(eval(&mut lua, &format!("return {i}")), format!(":{i}|"));
    }
    assert!(lua.cache.scripts.len() <= MAX_CACHED_SOURCES && !lua.needs_replacement());
}

#[test]
fn a_shebang_line_declares_flags() {
    for (source, expected) in [
        ("return", Ok(None)),
        ("#!lua flags=\n", Ok(Some(vec![]))),
        ("#!lua flags=allow-oom,no-writes\n", Ok(Some(vec!["no-writes", "allow-oom"]))),
        ("#!lua", Err("ERR Invalid script shebang")),
        ("#!lua flags=x\n", Err("ERR Unexpected flag in script shebang: x")),
    ] {
        let flags = lua().compile(&[0; 20], source.as_bytes());
        assert_eq!(flags.map(|flags| flags.map(|flags| flags.names().collect())), expected.map_err(Vec::from));
    }
}

#[test]
fn a_library_registers_functions_in_both_forms() {
    let source = b"#!lua name=lib
        redis.register_function('f', function(keys, args) return redis.call('echo', keys[1] .. args[1]) end)
        redis.register_function {
            function_name = 'g', description = 'd', flags = {'no-writes'}, callback = function() return KEYS end }";
    let (mut lua, mut out) = (lua(), BytesMut::new());
    eval(&mut lua, "return KEYS");
    let library = lua.load_library(&[0; 20], source, Rc::new(FakeServer::default())).unwrap();
    let flags = Flags { no_writes: true, ..Flags::default() };
    assert_eq!(library.name, b"lib");
    assert_eq!(library.functions[1], Function { name: "g".into(), description: Some("d".into()), flags });
    (0..2).for_each(|function| lua.fcall(&[0; 20], function, invocation(Proto::Resp2), &mut out).unwrap());
    let error = "Script attempted to access nonexistent global variable 'KEYS' script: g, on @user_function:4.";
    assert_eq!(text(&out), format!("$2|ka|-ERR user_function:4: {error}|"));
}

#[test]
fn a_stopped_function_needs_a_new_interpreter() {
    let source = b"#!lua name=lib\nredis.register_function('f', function() redis.pcall('stop') redis.call('nil') end)";
    let mut lua = lua();
    lua.load_library(&[0; 20], source, Rc::new(FakeServer::default())).unwrap();
    assert!(!lua.needs_replacement());
    assert_eq!(lua.fcall(&[0; 20], 0, invocation(Proto::Resp2), &mut BytesMut::new()), Err(Abort::Stopped));
    assert!(lua.needs_replacement());
}

#[test]
fn an_invalid_library_is_refused() {
    let mut lua = lua();
    for (source, expected) in [
        ("return", "Missing library metadata"),
        ("#!lua\n", "Library name was not given"),
        ("#! name=a\n", "Engine '' not found"),
        ("#!lua name=a\n", "No functions registered"),
        ("#!lua name=a\nredis.call('nil')", "nonexistent global variable 'call'"),
        ("#!lua name=a\nredis.register_function()", "arguments to redis.register_function"),
        ("#!lua name=a\nserver.register_function()", "arguments to server.register_function"),
        ("#!lua name=a\nwhile true do end", "FUNCTION LOAD timeout"),
        ("#!lua name=a\nfor i = 1, 2 do redis.register_function('f', function() end) end", "already exists"),
    ] {
        let error = text(&lua.load_library(&[0; 20], source.as_bytes(), Rc::new(FakeServer::default())).unwrap_err());
        assert!(error.contains(expected), "{source}: {error}");
        assert_eq!(eval(&mut lua, "return redis.call('count')"), ":0|");
    }
}

#[test]
fn loading_a_library_can_be_stopped() {
    let source = b"#!lua name=a\nfor i = 1, 1000 do end redis.register_function('f', function() end)";
    for stopped in [false, true] {
        let server = Rc::new(FakeServer { stopped: stopped.into() });
        assert_eq!(lua().load_library(&[0; 20], source, server).is_err(), stopped);
    }
}

#[test]
fn os_has_only_a_clock() {
    let names = "local all = {} for name in pairs(os) do all[#all + 1] = name end return all";
    assert_replies_contain(&[(names, "*1|$5|clock|"), ("return type(os.clock())", "number")]);
}

#[test]
fn the_lowest_index_is_no_part_of_an_array() {
    let script = "local t, i = {1, 2, 3}, -2147483648 local before = t[i] t[i] = 7 return {before == nil, t[i], #t}";
    assert_eq!(eval(&mut lua(), script), "*3|:1|:7|:3|");
}

/// Keys with equal hashes would have the same order in both tables. See `build.rs`.
#[test]
fn long_strings_that_differ_only_in_an_id_have_different_hashes() {
    let [one, other] = [1_000, 2_000].map(|first| {
        let fill =
            format!("local t, all = {{}}, {{}} for i = 1, 64 do t[({first} + i) .. string.rep('x', 446)] = i end");
        eval(&mut lua(), &format!("{fill} for _, i in pairs(t) do all[#all + 1] = i end return all"))
    });
    assert!(one.starts_with("*64|"), "{one}");
    assert_ne!(one, other);
}

#[test]
fn a_script_gets_the_memory_that_others_do_not_use_and_garbage_does_not_count() {
    let keeps =
        |mb: usize| format!("local t = {{}} for i = 1, {mb} * 1000 do t[i] = string.rep('x', 980) .. i end return #t");
    let of_all = Arc::new(AtomicUsize::new(0));
    let limits = Limits { node_bytes: 32 << 20, instructions: 1_000_000_000, ..LIMITS };
    for (of_others, mb, fits) in [(0, 27, true), (0, 34, false), (20, 15, false), (40, 6, true)] {
        of_all.store(of_others << 20, std::sync::atomic::Ordering::Relaxed);
        let result = eval_in(&mut Lua::new(limits, 1, of_all.clone()).unwrap(), Proto::Resp2, &keeps(mb));
        assert_eq!(result.map(drop), if fits { Ok(()) } else { Err(Abort::Memory) }, "{mb} MB");
        assert_eq!(of_all.load(std::sync::atomic::Ordering::Relaxed), of_others << 20);
    }
}

#[test]
fn results_of_libraries_grow_with_the_memory_of_the_node() {
    let limits = Limits { node_bytes: 80 << 20, instructions: 1_000_000_000, ..LIMITS };
    let mut lua = Lua::new(limits, 1, Arc::default()).unwrap();
    let mut reply = |source| format!("{:?}", eval_in(&mut lua, Proto::Resp2, source));
    assert!(reply("return #cmsgpack.pack(('x'):rep(1e3):rep(2e4))").contains(":20000005"));
    assert!(reply("return #('x'):rep(5e7)").contains("larger than 40 MiB"));
}
