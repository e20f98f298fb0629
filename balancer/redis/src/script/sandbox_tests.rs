//! Tests of the interpreter and its libraries, without rows.

use super::meter::{Budget, Stop};
use super::sandbox::{Entry, Host, Input, evaluate};
use super::source::Script;
use crate::resp::reply::{Protocol, Reply};
use bytes::{Bytes, BytesMut};
use std::time::Duration;

/// Limits that do not depend on the speed of the machine.
const BUDGET: Budget = Budget { steps: 3_000_000, time: Duration::from_secs(3_600), ..Budget::INLINE };

/// Replies to `fail` with an error, to `miss` with a missing row, and to other commands with their words.
#[derive(Default)]
struct Echo {
    has_missed: bool,
}

impl Host for Echo {
    fn run(&mut self, words: &[Bytes]) -> Reply {
        self.has_missed |= words[0] == "miss";
        if words[0] == "fail" { Reply::Error("WRONGTYPE no".into()) } else { Reply::bulks(words.iter().cloned()) }
    }

    fn added_bytes(&self) -> usize {
        0
    }

    fn is_speculative(&self) -> bool {
        self.has_missed
    }
}

fn run(code: &str) -> Result<Reply, Stop> {
    let script = match Script::new(code.as_bytes()) {
        Ok(script) => script,
        Err(reply) => return Ok(reply),
    };
    let input = Input {
        script: &script,
        entry: Entry::Script,
        keys: &["k".into()],
        arguments: &["a".into()],
        seed: 1,
        budget: BUDGET,
    };
    evaluate(&input, Box::<Echo>::default()).0
}

/// Checks lines of the form `script => reply`. The reply is in RESP3 without the lengths of strings, and `…` matches any text.
fn check(lines: &str) {
    for line in lines.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let (code, expected) = line.split_once(" => ").unwrap();
        let shown = run(code).map_or_else(
            |stop| format!("{stop:?}"),
            |reply| {
                let mut out = BytesMut::new();
                reply.encode(Protocol::Resp3, &mut out);
                String::from_utf8_lossy(&out)
                    .lines()
                    .filter(|line| !line.starts_with('$'))
                    .collect::<Vec<_>>()
                    .join(" ")
            },
        );
        let pattern = expected.replace('…', "\0");
        let mut parts = pattern.split('\0');
        let rest = shown.strip_prefix(parts.next().unwrap());
        let rest = rest.and_then(|rest| parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1)));
        assert!(rest.is_some_and(|rest| rest.is_empty() || expected.ends_with('…')), "{code}: {shown}");
    }
}

#[test]
fn values_are_converted_as_in_redis() {
    check(
        "return {1, 2.9, 'x', true, false, {KEYS[1], ARGV[1]}, nil, 7} => *6 :1 :2 x :1 _ *2 k a
        return redis.status_reply('a\\r\\nb') => +a  b
        return redis.error_reply('MY text') => -MY text
        return redis.error_reply('text') => -ERR text
        return {{double = 1.5}, {map = {a = 1}}, {set = {a = true}}} => *3 ,1.5 %1 a :1 ~1 a
        redis.setresp(3) return true => #t
        return true => :1
        return redis.call('echo', 2^53, 0.1, -3) => *4 echo 9007199254740992 0.1 -3
        return redis.call('echo', -tonumber('0'), 17e17, 1e30) => *4 echo 0 1700000000000000000 1e+30
        local a = {} a[1] = a return a => *1 *1 … -ERR reached lua stack limit
        local a = {} for i = 1, 7999 do a[i] = 'x' .. i end return #redis.call('echo', unpack(a)) => :8000",
    );
}

#[test]
fn errors_name_the_script_and_the_line() {
    check(
        "redis.call('fail') => -WRONGTYPE no script: …, on @user_script:1.
        return redis.pcall('fail') => -WRONGTYPE no
        return {pcall(redis.call, 'fail')} => *2 _ WRONGTYPE no
        return {xpcall(function() error('a', 0) end, function(e) return e .. 'b' end)} => *2 _ ab
        error('x') => -ERR user_script:1: x script: …
        error() => -ERR unknown error script: …
        return ( => -ERR Error compiling script (new function): user_script:1: …
        redis.call() => -ERR Please specify at least one argument…
        redis.call('echo', {}) => -ERR Lua redis lib command arguments must be strings or integers…
        return type(select(2, pcall(cjson.decode, '{'))) => string",
    );
}

#[test]
fn script_cannot_affect_later_scripts() {
    check(
        "x = 1 => -ERR user_script:1: Attempt to modify a readonly table…
        string.len = nil => -ERR …readonly table…
        rawset(_G, 'x', 1) => -ERR …readonly table…
        setmetatable(redis, nil) => -ERR …readonly table…
        getmetatable('').__index.len = nil => -ERR …readonly table…
        loadstring('x = 1')() => -ERR …readonly table…
        table.insert(math, 'x') => _
        return math[1] => _
        cjson.encode_max_depth(1) return cjson.encode({{}}) => -ERR …excessive nesting (2)…
        return cjson.encode({{}}) => [{}]",
    );
    let random = "local a = math.random(1e9) math.randomseed(7) return {a, math.random(1e9)}";
    assert_eq!(run(random), run(random));
}

/// The expected numbers are Valkey's.
#[test]
fn seed_gives_the_numbers_of_redis() {
    let draw = "return string.format('%.9f %d %d', math.random(), math.random(1e9), math.random(-9.5, 99.5))";
    for (seed, numbers) in [
        ("7", "0.266444197 682035231 19"),
        ("'42'", "0.744525000 342701479 3"),
        ("-1", "0.300025727 45311517 30"),
        ("-2.9", "0.429223419 340721052 58"),
        ("2^32 + 7", "0.266444197 682035231 19"),
        ("1e30", "0.170828036 749901981 1"),
    ] {
        check(&format!("math.randomseed({seed}) {draw} => {numbers}"));
    }
}

#[test]
fn system_and_bytecode_are_unreachable() {
    for name in "os io debug package require dofile loadfile print newproxy getfenv setfenv module".split(' ') {
        check(&format!(
            "return {name} => -ERR user_script:1: Script attempted to access nonexistent global variable '{name}'…"
        ));
    }
    check(
        "return {loadstring(string.dump(function() end)) == nil} => *1 :1
        \x1bLua => -ERR Error compiling script…",
    );
}

#[test]
fn stopped_script_cannot_continue() {
    check(
        "while true do end => Time
        while true do pcall(function() while true do end end) end => Time
        local function f() while true do end end while true do xpcall(f, f) end => Time
        while true do coroutine.resume(coroutine.create(function() while true do end end)) end => Time
        local function f(n) for i = 1, n do coroutine.wrap(f)(n - 1) end end f(15) => Time
        pcall(string.rep, 'x', 1e9) return 1 => Memory
        local s = 'x' while true do s = s .. s end => Memory
        local s = ('x'):rep(1e6) while true do redis.call('set', s) end => Memory
        local a = {('x'):rep(1e4)} for i = 1, 60 do a = {a, a} end return a => Memory
        local a = {} for i = 1, 60 do a = {a, a} end return cjson.encode(a) => Time
        return ('a'):rep(100):find('.-.-.-.-.-b') => Time
        for i = 1, 5000 do redis.call('echo') end => _
        for i = 1, 5000 do redis.call('miss') end => Time
        return 1 => :1",
    );
}

#[test]
fn loops_of_library_functions_are_stopped() {
    let holes = "local t = {1, 2, 3, 4, [5] = 1, [10] = 1, [20] = 1, [40] = 1, [80] = 1, [160] = 1, [320] = 1, [640] = 1, [1280] = 1, \
        [2560] = 1, [5120] = 1, [10240] = 1, [20480] = 1, [40960] = 1, [81920] = 1, [163840] = 1, [327680] = 1, [655360] = 1, \
        [1310720] = 1, [2621440] = 1, [5242880] = 1}";
    check(&format!(
        "('a'):rep(100):match('.-.-.-.-.-.-.-.-b', 1e300) => _
        ('a'):rep(100):match('.*.*.*.*.*.*.*.*b', -1e300) => Time
        for _ in ('b' .. ('a'):rep(100)):gmatch('a-a-a-a-a-a-a-a-b') do end => Time
        ('a'):rep(60):gsub(('a?'):rep(60) .. 'b', '', 2^32) => Time
        ('a'):rep(1e5):gsub('', ('%1'):rep(1e5)) => Time
        ('a'):rep(1e6):find(('a'):rep(5e5) .. 'b', 1, true) => Time
        ('('):rep(1e5):find('%b()') => Time
        table.insert({{}}, -2^31, 1) => -ERR user_script:1: position out of bounds…
        table.insert({{}}, 2^31, 1) => -ERR user_script:1: position out of bounds…
        {holes} table.insert(t, 1, 1) => Time
        {holes} table.remove(t, 1) => Time
        {holes} table.foreachi(t, math.randomseed) => Time
        local t = {{}} for i = 1, 1e5 do t[i] = -i end table.sort(t) => Time
        local t = {{}} for i = 1, 1e5 do t[i] = -i end table.sort(t, rawequal) => Time"
    ));
}

#[test]
fn slow_instructions_count_as_several() {
    check(
        r"local s = ('x'):rep(1e5) for i = 1, 2e4 do local t = s .. 'y' end => Time
        for i = 1, 2e5 do rawequal(i, i) end => Time
        return {tonumber((' '):rep(4000) .. '1'), tonumber((' '):rep(5000) .. '1') == nil} => *2 :1 :1
        return {'a\0b' < 'a\0c', 'a' < 'a\0', 'a\0' <= 'a\0', 'a\255' > 'ab', '' < 'a', not ('b' < 'a\0')} => *6 :1 :1 :1 :1 :1 :1",
    );
}

#[test]
fn hash_of_a_string_depends_on_all_its_bytes() {
    // A table returns keys with equal hashes in the order of their insertion, or in the reverse, except for the first.
    for bytes in [100, 1_000] {
        check(&format!(
            "local t, last, turns = {{}}, {{0, 0}}, 0 for i = 1, 100 do t[('x'):rep({bytes}) .. string.char(i) .. 'y'] = i end \
            for _, i in pairs(t) do if (i > last[2]) ~= (last[2] > last[1]) then turns = turns + 1 end last = {{last[2], i}} end \
            return turns > 20 => :1"
        ));
    }
}

#[test]
fn code_that_compiles_slowly_is_refused() {
    check(&format!("local a return a{} => -ERR Error compiling …has 10001 of the words…", " or a".repeat(10_001)));
    check("loadstring('return a' .. (' or a'):rep(9000)) => Time");
    check("return select(2, loadstring(('break '):rep(10001))) => the script has 10001 of the words…");
}

#[test]
fn metered_library_functions_keep_their_results() {
    check(
        r"return {('a.b.c'):find('.', 3, true)} => *2 :4 :4
        return {('k=v'):find('(%w)=(%w)', -3)} => *4 :1 :3 k v
        return {('abc'):find('', 10)} => *2 :4 :3
        return {string.match(123, '%d', '2')} => *1 2
        return {('aaa'):gsub('a', 'b', 2)} => *2 bba :2
        return {('aaa'):gsub('a', 'b', -1)} => *2 aaa :0
        return {('ab'):gsub('', '-')} => *2 -a-b- :3
        ('a'):gsub('[a', '') => -ERR …malformed pattern…
        string.find(nil, 'a') => -ERR …bad argument #1 to 'find'…
        local t = {3, 1} table.insert(t, 2) table.insert(t, 1, 9) table.sort(t) return {table.remove(t, 1), table.remove(t), t} => *3 :1 :9 *2 :2 :3
        local t = {1, 3, 2} table.sort(t, function(a, b) return a > b end) return t => *3 :3 :2 :1",
    );
}

#[test]
fn search_costs_only_the_text_that_it_reads() {
    check(
        "local s, at, n = ('123456789,'):rep(1e4), 0, 0 while at do n, at = n + 1, s:find(',', at + 1, true) end return n => :10001
        return #('x'):rep(5000):match('^(.-)(%d*)$') => :5000",
    );
}

#[test]
fn deep_recursion_is_an_error() {
    check(
        "local function f() return 1 + f() end f() => -ERR …stack overflow…
        local function f() return (('x'):gsub('x', f)) end f() => -ERR …stack overflow…
        local function f() return coroutine.wrap(f)() end f() => -ERR …stack overflow…
        ('a'):rep(3e5):find(('.?'):rep(3e5)) => -ERR …the pattern is 600000 bytes; the limit is 1024…
        unpack({}, -2^31, 2^31 - 1) => -ERR …too many results to unpack…
        cjson.decode(('['):rep(1e4)) => -ERR …too many nested data structures…
        local a = {} a[1] = a cjson.encode(a) => -ERR …excessive nesting…
        cmsgpack.unpack(('\\145'):rep(1e4)) => -ERR …Bad data format…",
    );
}

#[test]
fn json_is_encoded_and_decoded_like_cjson() {
    check(
        r#"return cjson.encode({1, 0.1, 1e14, 1e-5, 1234567890123, true, cjson.null, {}}) => [1,0.1,1e+14,1e-05,1234567890123,true,null,{}]
        return cjson.encode({a = '/"\n\1é'}) => {"a":"\/\"\n\u0001é"}
        return cjson.encode({[1] = 1, [3] = 3}) => [1,null,3]
        return cjson.encode({[100] = 1}) => -ERR …excessively sparse array…
        return cjson.encode(0/0) => -ERR …must not be NaN or Inf…
        return cjson.decode(' {"a": [1e2, "\\u00e9\\ud83d\\ude00\\n!", null, false]} ').a[1] => :100
        return cjson.decode('"\\u00e9\\ud83d\\ude00\\/"') => é😀/
        return cjson.decode('null') == cjson.null => :1
        return cjson.decode(cjson.encode('\255')) == '\255' => :1
        for _, t in ipairs{'', '[1,]', '[1 2]', '{1:2}', '{"a" 1}', '"a', '"\\', '"\\ud83d"', '1 1', 'x'} do assert(not pcall(cjson.decode, t), t) end => _"#,
    );
}

#[test]
fn binary_libraries_round_trip() {
    check(
        r"return cmsgpack.pack({1, -1, 300, 'a', {b = true}}, 1.5) == '\149\1\255\205\1\44\161a\129\161b\195\202\63\192\0\0' => :1
        for _, n in ipairs{0, 200, -100, 7e4, -7e4, 2^40, -2^40, 0.1} do assert(cmsgpack.unpack(cmsgpack.pack(n)) == n) end => _
        return {cmsgpack.unpack_one(cmsgpack.pack('a', 'b'))} => *2 :2 a
        return {cmsgpack.unpack_limit(cmsgpack.pack('a', 'b'), 5, 2)} => *2 :-1 b
        cmsgpack.unpack('\221\255\255\255\255') => -ERR …Missing bytes in input…
        cmsgpack.unpack('\129\192\1') => -ERR …
        return struct.pack('>HxI3<h', 1, 2, -2) == '\0\1\0\0\0\2\254\255' => :1
        return {struct.unpack('bBc0sd', struct.pack('bBc0sd', -1, 2, 'ab', 'c', 8))} => *5 :-1 ab c :8 :15
        return struct.size('!bi') => :8
        struct.unpack('i', 'abc') => -ERR …data string too short…
        struct.pack('I99999999999', 1) => -ERR …integral size overflow…
        return {bit.tobit(2^32 + 1), bit.bor(1, 2, 4), bit.lshift(1, 31), bit.arshift(-8, 1), bit.tohex(255, -4)} => *5 :1 :7 :-2147483648 :-4 00FF
        return redis.sha1hex('') => da39a3ee5e6b4b0d3255bfef95601890afd80709",
    );
}

#[test]
fn scripts_see_the_version_of_the_server() {
    let code = "return string.format('%s %x', redis.REDIS_VERSION, redis.REDIS_VERSION_NUM)";
    assert_eq!(run(code), Ok(Reply::text("7.4.0 70400")));
}
