//! What a script can reach, and the functions of Lua 5.1.

use super::*;

#[test]
fn nothing_shared_can_be_written() {
    expect(
        "
        x=1 => -ERR user_script:1: Attempt to modify a readonly table @1
        KEYS={} => -ERR user_script:1: Attempt to modify a readonly table @1
        rawset(_G,'a',1) => -ERR Attempt to modify a readonly table @1
        setmetatable(_G,{}) => -ERR Attempt to modify a readonly table @1
        return x => -ERR user_script:1: Script attempted to access nonexistent global variable 'x' @1
        return getmetatable('').__index==string => 1
        ",
    );
    let walk = "
        local seen, writable = {[KEYS]=true, [ARGV]=true}, {}
        local function walk(name, t)
          if type(t) ~= 'table' or seen[t] then return end
          seen[t] = true
          if pcall(rawset, t, 'x', 1) then table.insert(writable, name) end
          walk(name, getmetatable(t))
          for key, value in pairs(t) do walk(key, value) end
        end
        walk('_G', _G) walk('strings', getmetatable(''))
        return writable";
    assert_eq!(run(&mut LuaVm::new(), walk), Ok(RespValue::Array(Vec::new())));
}

#[test]
fn a_failed_command_raises_a_plain_table() {
    expect(
        "
        return {xpcall(function() redis.call('x') end,type)} => [Null 'table']
        return {pcall(redis.call,'x')} => [Null 'WRONGTYPE no']
        pcall(redis.call,'x')¶error('other',0) => -ERR other @2
        local a¶string.gsub('x','x',redis.call) => -WRONGTYPE no @2
        return select('#',redis.pcall('x')) => 1
        ",
    );
}

#[test]
fn the_globals_are_these() {
    let list =
        "local t={} for k in pairs(_G) do t[#t+1]=k end table.sort(t) return table.concat(t,' ')";
    let names = "ARGV KEYS _G _VERSION assert bit cjson cmsgpack collectgarbage coroutine error gcinfo \
        getmetatable ipairs math next os pairs pcall rawequal rawget rawset redis select server \
        setmetatable string struct table tonumber tostring type unpack xpcall";
    assert_eq!(run(&mut LuaVm::new(), list), Ok(RespValue::text(names)));
}

#[test]
fn a_coroutine_cannot_catch_a_limit() {
    for (body, abort) in [
        ("while true do end", Abort::Halted),
        ("redis.call('halt')", Abort::Halted),
        ("return ('x'):rep(1e8)", Abort::Memory),
    ] {
        let script =
            source(&format!("coroutine.resume(coroutine.create(function() {body} end)) return 1"));
        let mut host = Host { halt_at: Some(100), ..Host::default() };
        assert_eq!(LuaVm::new().run(invocation(&script), &mut host), Err(abort), "{body}");
    }
}

#[test]
fn bytecode_is_not_a_script() {
    let bytecode = crate::compile::compile(b"return 1").ok().unwrap().bytecode;
    let script = ScriptSource::new(bytecode.into());
    let reply = LuaVm::new().run(invocation(&script), &mut Host::default()).unwrap();
    assert!(render(&reply).starts_with("-ERR Error compiling script"), "{reply:?}");
}

#[test]
fn a_script_cannot_ask_for_builtins_that_bypass_ours() {
    expect(
        "
        --!optimize 2¶return tostring(1e15) => '1e+15'
        --!optimize 2¶return bit32.band(1,1) => -ERR user_script:2: Script attempted to access nonexistent global variable 'bit32' @2
        ",
    );
}

#[test]
fn lua_5_1_functions_answer_as_in_redis() {
    expect(
        "
        return {tostring(0.1+0.2),tostring(1700000000123),tostring(nil)} => ['0.3' '1700000000123' 'nil']
        return {tostring(1700000000123456),tostring(-1/0)} => ['1.7000000001235e+15' '-inf']
        return ('%d%% %5s %s %.1f'):format(1e15,0.1+0.2,1e15,0.26) => '1000000000000000%   0.3 1e+15 0.3'
        local t={'a',1/3,2} return {table.concat(t,','),type(t[2])} => ['a,0.33333333333333,2' 'number']
        return table.concat({1,2,3},'',2) => '23'
        return {math.mod(7,3),table.getn({1,2}),string.gfind('ab','.')()} => [1 2 'a']
        return select('#',unpack({},1,7997)) => 7997
        return unpack({},1,7998) => -ERR user_script:1: too many results to unpack @1
        return {unpack({1,2,3},2)} => [2 3]
        return {collectgarbage('step'),collectgarbage(),collectgarbage('count')>0,gcinfo()>0} => [Null 0 1 1]
        collectgarbage('x') => -ERR user_script:1: bad argument #1 to 'collectgarbage' (invalid option 'x') @1
        local t={3,1,2} table.sort(t) return t => [1 2 3]
        local t={3,1,2} table.sort(t,function(a,b) return a>b end) return t => [3 2 1]
        return {table.foreach({a=1},function(k) return k end),table.foreachi({5},math.max)} => ['a' 5]
        local n=('ab'):rep(20) return {('x'..n..n):find(n,3)} => [4 43]
        local n=('a.'):rep(20) return {(n..n):find(n,-40,true)} => [41 80]
        local n=('a'):rep(40) return {n:find(n..'b')==nil,n:find(n..'(.?)')} => [1 1 40 '']
        return {('a b'):gsub('%w','%0%0')} => ['aa bb' 2]
        ",
    );
}

#[test]
fn a_rewritten_text_keeps_its_lines_and_its_syntax_errors() {
    expect(
        "
        local function f(...) -- it's¶error(arg[1]..'\\z',0) end¶f('a') => -ERR az @2
        return #'a\0b\\\0' => 4
        ",
    );
    for text in ["return 'a\\", "return [==[a]]", "--[[", "function(... end) arg end end"] {
        assert!(crate::check(&source(text)).is_err(), "{text}");
    }
}

#[test]
fn random_numbers_are_those_of_redis_and_go_on_between_runs() {
    expect(
        "
        return {math.random(1000000),math.random(1000000)} => [396465 840486]
        return {math.random(1000000),math.random(1000000)} => [353337 446584]
        math.randomseed(7) return {math.random(1000000),math.random(5,900)} => [266445 616]
        return tostring(math.random()) => '0.26549059351231'
        math.random(0) => -ERR user_script:1: bad argument #1 to 'random' (interval is empty) @1
        ",
    );
}

/// Differences from Redis that the manual lists.
#[test]
fn the_concatenation_operator_writes_all_digits() {
    expect("return {1e15 ..'',0.1+0.2 ..''} => ['1000000000000000' '0.30000000000000004']");
}

#[test]
fn a_discarded_pass_draws_no_random_number() {
    let mut vm = crate::LuaVm::new();
    let [discarded, kept, next] = [false, true, true].map(|is_kept| {
        super::Interpreter::begin_pass(&mut vm);
        let drawn = super::run(&mut vm, "return math.random(1000000)").unwrap();
        super::Interpreter::end_pass(&mut vm, is_kept);
        drawn
    });
    assert_eq!(discarded, kept);
    assert_ne!(kept, next);
}
