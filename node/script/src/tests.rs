use std::time::Duration;

use super::*;

/// Enough time for every script that ends, also under a sanitizer on a slow machine.
const LIMITS: Limits = Limits { time: Duration::from_mins(1), overtime_until: Duration::ZERO, memory: 2 << 20 };
/// For scripts that may run until their time limit.
const BRIEF: Limits = Limits { time: Duration::from_millis(300), ..LIMITS };

#[expect(clippy::unnecessary_wraps, reason = "stands for the function that executes commands")]
fn echo(words: &Args<'_>) -> Result<Reply, Reply> {
    Ok(Reply::Array(words.iter().map(|word| Reply::Bulk(bytes::Bytes::copy_from_slice(word))).collect()))
}

fn run(text: &str) -> Reply {
    run_within(LIMITS, text)
}

fn run_within(limits: Limits, text: &str) -> Reply {
    let call = Call { text: text.as_bytes(), keys: &[b"k1", b"k2"], args: &[b"a", b"7"], limits, random: 1 };
    let ran = super::run(call, &Interrupt::default(), |args| {
        Ok(match args {
            [b"fail"] => Reply::error("WRONGTYPE it fails"),
            [b"map"] => Reply::Map(vec![(Reply::text("f"), Reply::text("v"))]),
            [b"nil"] => Reply::Nil,
            words => echo(words)?,
        })
    });
    ran.result.unwrap_or_else(|reason| reason)
}

fn text(text: &str) -> String {
    text_within(LIMITS, text)
}

fn text_within(limits: Limits, text: &str) -> String {
    match run_within(limits, text) {
        Reply::Bulk(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Reply::Error(error) => error.to_string(),
        other => format!("{other:?}"),
    }
}

#[test]
fn values_become_replies_and_back() {
    assert_eq!(run("return 3.9"), Reply::Integer(3));
    assert_eq!(run("return {1, 'x', nil, 2}"), Reply::Array(vec![Reply::Integer(1), Reply::text("x")]));
    assert_eq!(run("return {ok = 'fine'}"), Reply::Status("fine".to_owned()));
    assert_eq!(text("return redis.call('set', KEYS[2], ARGV[1], 1.5)[4]"), "1.5");
    assert_eq!(text("return redis.call('map')[2]"), "v");
    assert_eq!(text("redis.setresp(3); return redis.call('map').map.f"), "v");
    assert_eq!(text("return tostring(redis.call('nil'))"), "false");
}

#[test]
fn arguments_reach_the_command_as_they_were_given() {
    let joined = |args: &str| text(&format!("return table.concat(redis.call({args}), '|')"));
    assert_eq!(joined(r"'x', '', 'a\0b', '1.50', KEYS[1]"), "x||a\0b|1.50|k1");
    assert_eq!(
        joined("'x', 0, -0, -7, 'y', 2^53, 2^62, 0.1, -0.001, 9999.125, 1e-9, 1e30, 1/3, 1/0"),
        "x|0|0|-7|y|9007199254740992|4611686018427387904|0.1|-0.001|9999.125|1e-9|1e+30|0.3333333333333333|inf"
    );
    // Redis has lost digits of both (redis/redis#1526, redis/redis#1804).
    assert_eq!(joined("100000000000000, '12039611435714932082'"), "100000000000000|12039611435714932082");
    for wrong in ["{}", "nil", "true", "type", "cjson.null"] {
        assert!(joined(&format!("'x', 1, {wrong}, 'y'")).contains("must be strings or integers"), "{wrong}");
    }
    assert_eq!(text("return select('#', redis.pcall('fail')) .. select('#', redis.call('x'))"), "11");
}

#[test]
fn lists_with_gaps_are_as_long_as_in_redis() {
    let script = b"redis.setresp(3) return #redis.call('mget', ARGV[1])";
    for (found, length) in [("01", 0), ("101", 1), ("011", 0), ("1001", 1), ("1101", 4), ("00001", 0)] {
        let call = Call { text: script, keys: &[], args: &[found.as_bytes()], limits: LIMITS, random: 1 };
        let value = |digit: &u8| if *digit == b'1' { Reply::text("x") } else { Reply::Nil };
        let ran = super::run(call, &Interrupt::default(), |args| Ok(Reply::Array(args[1].iter().map(value).collect())));
        assert_eq!(ran.result, Ok(Reply::Integer(length)), "{found}");
    }
}

/// Each coroutine has its own stack. The arguments are garbage as soon as they are passed, and replies keep the
/// collector running.
#[test]
fn long_lists_of_arguments_are_read_from_the_stack_of_any_coroutine() {
    let script = "local function word(i) return i % 2 == 0 and i + 0.5 or ('k' .. i):rep(i % 5) end
        local function words(count) local all = {} for i = 1, count do all[i] = word(i) end return unpack(all) end
        local function echo(count)
            local reply = redis.call(words(count))
            for i = 1, count do assert(reply[i] == tostring(word(i))) end
            return #reply
        end
        return echo(9) + coroutine.wrap(echo)(2000) + coroutine.wrap(function() return coroutine.wrap(echo)(30) end)()";
    let call = Call { text: script.as_bytes(), keys: &[], args: &[], limits: LIMITS, random: 1 };
    assert_eq!(super::run(call, &Interrupt::default(), echo).result, Ok(Reply::Integer(2039)));
}

/// The function behind `redis.call` outlives a run, but the caller's closure, with its user's permissions, must not.
#[test]
fn each_run_gives_its_commands_to_its_own_caller() {
    let script = b"local _, reply = pcall(redis.call, 'x') return reply";
    let call = Call { text: script, keys: &[], args: &[], limits: LIMITS, random: 1 };
    let interrupt = &Interrupt::default();
    for number in 0..3 {
        let stopped = super::run(call, interrupt, |_| Err(Reply::error("ERR stopped")));
        assert_eq!(stopped.result, Err(Reply::error("ERR stopped")));
        assert_eq!(super::run(call, interrupt, |_| Ok(Reply::Integer(number))).result, Ok(Reply::Integer(number)));
    }
    let interpreter = Interpreter::take().unwrap();
    let execute = interpreter.commands.function(&interpreter.lua, ReplyUse::Used).unwrap();
    interpreter.watch.begin(LIMITS);
    interpreter.watch.limit_memory(&interpreter.lua);
    let mut answer = |_: &Args<'_>, _| Ok(Reply::Integer(7));
    assert_eq!(interpreter.commands.serve(&mut answer, || execute.call::<i64>("x")).unwrap(), 7);
    assert!(execute.call::<i64>("x").is_err());
    assert_eq!(interpreter.watch.end(), Some(Reply::error("ERR no script is running")));
}

#[test]
fn errors_of_commands_can_be_caught() {
    assert!(text("redis.call('fail')").starts_with("WRONGTYPE it fails script: "));
    assert_eq!(text("return redis.pcall('fail').err"), "WRONGTYPE it fails");
    assert_eq!(text("local ok, e = pcall(redis.call, 'fail'); return e"), "WRONGTYPE it fails");
    assert_eq!(text("return redis.error_reply('MINE no')"), "MINE no");
    assert!(text("return 1 +").starts_with("ERR Error compiling script (new function): user_script:1:"));
    assert!(text("return nothing").contains("Script attempted to access nonexistent global variable 'nothing'"));
    assert!(text("return 'a' + 1").starts_with("ERR user_script:1: attempt to perform arithmetic on a string value"));
}

#[test]
fn no_script_changes_what_later_ones_see() {
    let run = |text: &str| {
        let call = Call { text: text.as_bytes(), keys: &[], args: &[], limits: LIMITS, random: 1 };
        super::run(call, &Interrupt::default(), |_| Ok(Reply::OK)).result.unwrap()
    };
    for attack in [
        "x = 1",
        "string.find = nil",
        "rawset(string, 'find', false)",
        "rawset(_G, 'x', 1)",
        "redis.call = nil",
        "setmetatable(_G, {})",
        "getmetatable('').__index = {}",
        "getmetatable(_G).__index = {}",
        "table.insert(math, 1)",
        "KEYS = nil",
    ] {
        assert!(matches!(run(attack), Reply::Error(_)), "{attack}");
    }
    let check = "return tostring(rawget(_G, 'x')) .. type(string.find) .. ('abc'):upper() .. type(redis.call)";
    assert_eq!(run(check), Reply::text("nilfunctionABCfunction"));
    for missing in [
        "io",
        "os.exit()",
        "os.getenv('HOME')",
        "require",
        "dofile",
        "loadfile",
        "debug",
        "package",
        "print",
        "setfenv",
    ] {
        assert!(matches!(run(&format!("return {missing}")), Reply::Error(_)), "{missing}");
    }
}

#[test]
fn a_script_ends_that_takes_too_long_or_too_much() {
    for slow in [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "local s = string.rep('x', 100000) for i = 1, 1e6 do s:upper() end",
    ] {
        assert!(text_within(BRIEF, slow).contains("took longer than 300 ms"), "{slow}");
    }
    for hungry in ["return string.rep('x', 1e9)", "pcall(string.rep, 'x', 1e9) return 'caught'"] {
        assert!(text(hungry).contains("not enough memory"), "{hungry}");
    }
    assert!(text("local t = {} for i = 1, 1e9 do t[i] = 'x' .. i end").contains("memory"));
}

#[test]
fn libraries_read_what_they_write() {
    let json = r#"return cjson.encode(cjson.decode('{"a":[1,2.5,"x\\n\\u00e4",true,null]}'))"#;
    assert_eq!(text(json), r#"{"a":[1,2.5,"x\nä",true,null]}"#);
    assert_eq!(text("return cjson.encode({})"), "{}");
    assert_eq!(text("return cjson.encode({1, 2, 1/3, 1e20})"), "[1,2,0.33333333333333,1e+20]");
    let packed =
        "local v = cmsgpack.unpack(cmsgpack.pack({1, -5, 300, 'text', 1.5, {k = true}})) return v[4] .. v[2] + v[3]";
    assert_eq!(text(packed), "text295");
    assert_eq!(
        text("return table.concat({struct.unpack('>I2sb', struct.pack('>I2sb', 513, 'ab', -3))}, ',')"),
        "513,ab,-3,7"
    );
    assert_eq!(text("return bit.tohex(bit.bxor(bit.lshift(1, 31), 255)) .. bit.band(7, 5)"), "800000ff5");
    assert_eq!(text("return redis.sha1hex('')"), "da39a3ee5e6b4b0d3255bfef95601890afd80709");
}

/// Random patterns and texts give the same results as with Lua's own functions.
#[test]
fn patterns_match_as_in_lua() {
    const PARTS: [&str; 33] = [
        "a", "b", ".", "%a", "%d", "%S", "%W", "[ab]", "[^a]", "[a-c%d]", "[]a]", "a*", "a+", "a-", "b?", ".-", ".*",
        "%s*", "(a)", ")", "()", "(.-)", "(%w+)", "%b()", "%f[%a]", "%f[%A]", "$", "^", "%1", "%", "[", "-", "%.",
    ];
    const TEXTS: [&str; 8] = ["", "a", "aab", "abcabc", "a(b(a)b)a", "  key = value  ", "2026-12-22T21:30", "x.y-z%1]"];
    const CALLS: [&str; 6] = [
        "return s:find(p)",
        "return s:find(p, -3)",
        "return s:match(p)",
        "local all = {} for one, two in s:gmatch(p) do all[#all + 1] = tostring(one) .. tostring(two) end return unpack(all)",
        "return s:gsub(p, '<%0%1>')",
        "return s:gsub(p, function(one) return one ~= 'a' and '!' end, 2)",
    ];
    let lua = Lua::new();
    let mut random = 1_u64;
    let mut next = |below: usize| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (random >> 33) as usize % below
    };
    let mut matches = 0;
    for _ in 0..20_000 {
        let pattern: String = (0..=next(4)).map(|_| PARTS[next(PARTS.len())]).collect();
        let text = TEXTS[next(TEXTS.len())];
        let call = CALLS[next(CALLS.len())];
        let script = format!(
            "local s, p = {text:?}, {pattern:?}
            local all = {{ pcall(function() {call} end) }}
            if not all[1] then return 'an error' end
            for index = 1, #all do all[index] = tostring(all[index]) end
            return table.concat(all, '|')"
        );
        let theirs: String = lua.load(&script).eval().unwrap();
        let call = Call { text: script.as_bytes(), keys: &[], args: &[], limits: LIMITS, random: 1 };
        let ours = super::run(call, &Interrupt::default(), |_| Ok(Reply::OK)).result.unwrap();
        assert_eq!(ours, Reply::text(&theirs), "{script}");
        matches += usize::from(theirs != "an error" && theirs != "true|nil");
    }
    assert!(matches > 5000, "{matches}");
}

#[test]
fn nothing_outlives_its_time_or_memory() {
    for endless in [
        "while true do end",
        "xpcall(function() while true do end end, function() while true do end end)",
        "while true do pcall(function() while true do end end) end",
        "while true do redis.call('x') end",
        "return ('a'):rep(100000):find('a*a*a*b')",
        "return ('a'):rep(200):gfind(('.*'):rep(12) .. 'b')()",
        "while true do string.rep('', 2^31 - 1) end",
        "local s, t = ('x'):rep(3e5), {} for i = 1, 5e4 do t[i] = s end table.sort(t)",
    ] {
        let error = text_within(BRIEF, endless);
        assert!(error.contains("the script took"), "{endless}: {error}");
    }
    for large in [
        "local t = {} for i = 1, 25 do t = {t, t} end return t",
        "local t = {} for i = 1, 40 do t = {t, t} end return cjson.encode(t)",
        "cjson.encode_sparse_array(false, 0) return cjson.encode({[2^40] = 1})",
        "local s, t = ('x'):rep(2e5), {} for i = 1, 7000 do t[i] = s end return #struct.pack(('c0'):rep(7000), unpack(t))",
        "local e, t = {ok = ('x'):rep(2e5)}, {} for i = 1, 1000 do t[i] = e end return t",
    ] {
        // On a slow machine the time limit is reached first.
        let error = text_within(BRIEF, large);
        assert!(error.contains("the result is longer than") || error.contains("the script took"), "{large}: {error}");
    }
}

#[test]
fn functions_of_libraries_refuse_what_they_could_not_interrupt() {
    for (script, error) in [
        ("table.insert({}, -2147483647, 1)", "position out of bounds"),
        ("table.insert({}, 2^32 - 2147483647, 1)", "position out of bounds"),
        (
            "local t = {} for i = 1, 64 do t['k' .. i] = 1 end t.k0 = 1 for i = 29, 0, -1 do t[2^i] = 1 end table.remove(t, 1)",
            "gaps",
        ),
        ("cmsgpack.unpack(('\\0'):rep(1e4))", "too many results"),
        ("struct.unpack(('b'):rep(1e4), ('x'):rep(1e4))", "too many results"),
    ] {
        assert!(text(script).contains(error), "{script}: {}", text(script));
    }
    assert_eq!(text("local t = {'c', 'a'} table.insert(t, 2, 'b') table.sort(t) return table.concat(t)"), "abc");
    assert_eq!(
        run("local t = {} for i = 1, 9000 do t[i] = 'k' .. i end return #cmsgpack.unpack(cmsgpack.pack(t))"),
        Reply::Integer(9000)
    );
}

#[test]
fn a_first_line_may_say_how_a_script_is_meant() {
    assert_eq!(run("#!lua flags=no-writes\nreturn 1"), Reply::Integer(1));
    assert_eq!(check(b"#!lua\nreturn 1"), Ok(()));
}

#[test]
fn hostile_scripts_end_with_an_error() {
    for script in include_str!("hostile.txt").lines().filter(|line| !line.starts_with('#')) {
        assert!(run_within(BRIEF, script).is_error(), "{script}");
    }
    assert_eq!(text("return table.concat({unpack({1, 2, 3}, 2)}) .. select('#', unpack({}, 2^40, 1))"), "230");
    assert_eq!(text("return coroutine.wrap(function(a) coroutine.yield(a .. 'b') end)('a')"), "ab");
    assert_eq!(text("return type(loadstring('')) .. loadstring('return 7')()"), "function7");
}

#[test]
fn compiling_has_a_time_limit() {
    let slow = format!("a = a{}", " or a".repeat(200_000));
    assert!(matches!(check(slow.as_bytes()), Err(Reply::Error(error)) if error.text().contains("took longer")));
}

/// Lua hashes only every other byte of a string of 32 to 63 bytes, beginning with the last one.
fn colliding(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{number:016}").chars().flat_map(|digit| [digit, 'x']).collect()).collect()
}

#[test]
fn strings_that_collide_in_luas_table_count_for_the_time_limit() {
    let strings = colliding(100_000);
    let args: Vec<&[u8]> = strings.iter().map(String::as_bytes).collect();
    let json = format!("[\"{}\"]", strings.join("\",\""));
    let mut msgpack = [&[0xdd][..], &100_000_u32.to_be_bytes()].concat();
    msgpack.extend(args.iter().flat_map(|arg| [&[0xd9, 32], *arg].concat()));
    let cases: [(&str, &Args<'_>); 4] = [
        ("return #ARGV", &args),
        ("return #redis.call('all')", &[]),
        ("return #cjson.decode(ARGV[1])", &[json.as_bytes()]),
        ("return #cmsgpack.unpack(ARGV[1])", &[&msgpack]),
    ];
    for (script, args) in cases {
        let limits = Limits::new(Duration::from_millis(100), 32 << 20);
        let call = Call { text: script.as_bytes(), keys: &[], args, limits, random: 1 };
        let ran = super::run(call, &Interrupt::default(), |_| {
            Ok(Reply::Array(strings.iter().map(|text| Reply::text(text)).collect()))
        });
        assert!(
            matches!(&ran.result, Err(Reply::Error(error)) if error.text().contains("took longer")),
            "{script}: {ran:?}"
        );
    }
}

#[test]
fn an_interrupt_ends_a_descheduled_script_only_if_it_is_slow() {
    let interrupt = Interrupt::default();
    let _request = interrupt.request();
    let run = |rest: &str| {
        let text = format!("redis.call('sleep') {rest}");
        let call = Call { text: text.as_bytes(), keys: &[], args: &[], limits: BRIEF, random: 1 };
        let sleep = |_: &Args<'_>| {
            std::thread::sleep(BRIEF.time);
            Ok(Reply::OK)
        };
        super::run(call, &interrupt, sleep).result
    };
    assert_eq!(run("for _ = 1, 100 do end return 1"), Ok(Reply::Integer(1)));
    assert_eq!(run("while true do end"), Err(mizuya_store::resp::Declined::NotNow.reply()));
}

fn suspendable(limits: Limits, source: &'static str) -> Suspendable {
    use mizuya_store::commands::{Access, request::Script};
    let script =
        Script { source: source.into(), keys: Vec::new(), args: Vec::new(), access: Access::Write, permissions: None };
    Suspendable::new(script, limits, 1).unwrap()
}

/// Resumes until the script does more than pause.
fn next(script: &mut Suspendable, input: Result<Reply, Reply>) -> ScriptProgress {
    let mut progress = script.resume(input);
    while matches!(progress, ScriptProgress::Paused) {
        progress = script.resume(Ok(Reply::Nil));
    }
    progress
}

#[test]
fn many_scripts_wait_on_one_thread_also_inside_pcall_and_continue_on_another() {
    let source = "local _, n = pcall(function() for n in function() return redis.call('next') end do return n end end) return n + 1";
    let mut scripts: Vec<_> = (0..200).map(|_| suspendable(LIMITS, source)).collect();
    for script in &mut scripts {
        assert!(matches!(next(script, Ok(Reply::Nil)), ScriptProgress::Command(args, _) if args == ["next"]));
    }
    // Dropping stops a script that waits.
    scripts.truncate(150);
    let finish = move || {
        for (number, mut script) in (0..).zip(scripts) {
            let ScriptProgress::Ended(ran) = next(&mut script, Ok(Reply::Integer(number))) else {
                panic!("it goes on")
            };
            assert_eq!(ran.result, Ok(Reply::Integer(number + 1)));
        }
    };
    std::thread::spawn(finish).join().unwrap();
}

/// Each thread ends before the next step, so `make sanitize` reports any pointer into its thread-local pools.
#[test]
fn a_script_outlives_each_thread_that_has_resumed_it() {
    fn on_new_thread<T: Send>(step: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| scope.spawn(step).join().unwrap())
    }
    // Each `pcall` begins on one thread, and catches an error that is raised on the next.
    let source = "local caught = {} for i = 1, 3 do
        caught[i] = select(2, pcall(function() error(redis.call('next') .. i, 0) end)) end return table.concat(caught)";
    let waiting_for_last_reply = || {
        let mut script = on_new_thread(|| suspendable(LIMITS, source));
        for reply in [Reply::Nil, Reply::text("a"), Reply::text("b")] {
            let progress = on_new_thread(|| next(&mut script, Ok(reply)));
            assert!(matches!(&progress, ScriptProgress::Command(args, _) if args == &["next"]), "{progress:?}");
        }
        script
    };

    let mut finished = waiting_for_last_reply();
    let progress = on_new_thread(|| next(&mut finished, Ok(Reply::text("c"))));
    let ScriptProgress::Ended(ran) = progress else { panic!("the script has not ended: {progress:?}") };
    assert_eq!(ran.result, Ok(Reply::text("a1b2c3")));

    let stopped = waiting_for_last_reply();
    on_new_thread(move || drop(stopped));
}

#[test]
fn a_script_that_computes_pauses_and_can_be_stopped_there() {
    let endless = "local s = ('x'):rep(500000) while true do pcall(function() while true do end end) end";
    let mut script = suspendable(LIMITS, endless);
    while script.memory() < 500_000 {
        assert!(matches!(script.resume(Ok(Reply::Nil)), ScriptProgress::Paused));
    }
    let ScriptProgress::Ended(ran) = script.resume(Err(Reply::error("ERR killed"))) else { panic!("it goes on") };
    assert_eq!(ran.result, Err(Reply::error("ERR killed")));
    let ScriptProgress::Ended(ran) = next(&mut suspendable(BRIEF, endless), Ok(Reply::Nil)) else {
        panic!("it goes on")
    };
    assert!(matches!(ran.result, Err(Reply::Error(error)) if error.text().contains("took longer")));
}

#[test]
fn the_deepest_nesting_fits_the_stack_of_a_script_that_waits() {
    let source = "local function f(n) if n > 0 then return select(2, pcall(f, n - 1)) end
        return #cjson.encode(cjson.decode(('['):rep(999) .. '1' .. (']'):rep(999))) end return f(190)";
    let ScriptProgress::Ended(ran) = next(&mut suspendable(LIMITS, source), Ok(Reply::Nil)) else {
        panic!("it goes on")
    };
    assert_eq!(ran.result, Ok(Reply::Integer(1999)));
}
