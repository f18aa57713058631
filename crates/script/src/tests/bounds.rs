//! Time, memory, reply size and stack.

use raftcache_core::types::script::{REPLY_DEPTH_MAX, REPLY_ELEMENT_BYTES};

use super::*;
use crate::vm::{CACHE_BYTES_MAX, CACHE_SCRIPTS_MAX};
use crate::{SOURCE_BYTES_MAX, STACK_BYTES};

#[test]
fn a_halt_ends_any_script_at_that_poll() {
    let mut vm = LuaVm::new();
    for text in [
        "while true do end",
        "repeat pcall(function() while true do end end) until false",
        "local function f() while true do xpcall(f,f) end end f()",
        "pcall(function() while true do end end) redis.call('echo','late')",
        "xpcall(error,function() while true do end end) return 1",
        "return string.find(('a'):rep(40),('a*'):rep(40)..'b')",
        "return pcall(string.gsub,('a'):rep(1e5),'.-b','')",
        "local t={('a'):rep(7000):byte(1,-1)} table.sort(t)",
        "local t={('a'):rep(7000):byte(1,-1)} pcall(table.sort,t,rawequal)",
        "local function f() pcall(f) while true do pcall(f) end end f()",
        "local function f() string.gsub('a','a',function() pcall(f) while true do end end) end f()",
    ] {
        let mut host = Host { halt_at: Some(50), ..Host::default() };
        assert_eq!(vm.run(invocation(&source(text)), &mut host), Err(Abort::Halted), "{text}");
        assert_eq!((host.polls, host.calls.len()), (50, 0), "{text}");
        assert_eq!(run(&mut vm, "return 1"), Ok(RespValue::Integer(1)));
    }
}

#[test]
fn a_script_cannot_catch_the_halt_or_the_panic_of_a_command() {
    let mut vm = LuaVm::new();
    assert_eq!(run(&mut vm, "pcall(redis.pcall,'halt') return 1"), Err(Abort::Halted));
    let outcome = run(&mut vm, "pcall(redis.pcall,'panic') return 1");
    assert!(matches!(outcome, Err(Abort::Internal(_))), "{outcome:?}");
    assert_eq!(run(&mut vm, "return 1"), Ok(RespValue::Integer(1)));
}

#[test]
fn polls_are_rare_with_little_data_and_follow_each_builtin_with_much() {
    let polls = |text| {
        let mut host = Host::default();
        LuaVm::new().run(invocation(&source(text)), &mut host).unwrap();
        host.polls
    };
    assert!((50..500).contains(&polls("for i=1,10000 do end")));
    assert!(polls("local s=('a'):rep(2^21) for i=1,20 do tonumber(s) end") >= 40);
}

#[test]
fn searches_without_interrupts_are_linear_or_refused() {
    expect(
        "
        return ('a'):rep(4e6):find(('a'):rep(2e6)..'b') => Null
        ('b'):rep(1e6):match('['..('a'):rep(1e5)..'b]*') => -ERR user_script:1: pattern too complex @1
        ('b'):rep(1e6):find('[]%]'..('a'):rep(1e5)..'b]+') => -ERR user_script:1: pattern too complex @1
        return #('b'):rep(1e3):match('['..('a'):rep(100)..'b]*') => 1000
        ",
    );
}

#[test]
fn a_script_cannot_catch_a_memory_error() {
    let mut kept = LuaVm::new();
    let mut vm = LuaVm::new();
    for body in [
        "return ('a'):rep(1e9)",
        "local s='a' while true do s=s..s end",
        "local t={} while true do t={t,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15} end",
        "local t={} while true do t[#t+1]=redis.call('echo',('a'):rep(1e5)..#t) end",
        "local s,t=('a'):rep(1e6),{} for i=1,99 do t[i]=s end redis.call('x',unpack(t))",
        "local s,t=('a'):rep(1e6),{} for i=1,99 do t[i]=s end cjson.encode(t)",
    ] {
        for call in ["f()", "pcall(f)", "xpcall(f,type)", "xpcall(error,f)"] {
            let script = source(&format!("local function f() {body} end {call} return 1"));
            let small = Invocation { memory_bytes_max: 3 << 20, ..invocation(&script) };
            assert_eq!(vm.run(small, &mut Host::default()), Err(Abort::Memory), "{body} {call}");
            assert_eq!(vm.cached(), None);
            let lowered = kept.run_within(invocation(&script), 1 << 20, &mut Host::default());
            assert_eq!(lowered, Err(Abort::Memory), "{body} {call}");
            assert_eq!(kept.compiler_bytes(&script), 0, "a lowered limit keeps the cache");
            assert_eq!(run(&mut kept, "return #cjson.encode({1})"), Ok(RespValue::Integer(3)));
            kept.collect();
        }
    }
}

#[test]
fn garbage_does_not_exhaust_a_small_limit() {
    let script = source("for i=1,20000 do local t={i,tostring(i)} end return 1");
    let small = Invocation { memory_bytes_max: 256 << 10, ..invocation(&script) };
    assert_eq!(LuaVm::new().run(small, &mut Host::default()), Ok(RespValue::Integer(1)));
}

#[test]
fn large_garbage_does_not_exhaust_the_limit() {
    expect("local s=('a'):rep(2.5e6) for i=1,30 do local copy=s..i end return 1 => 1");
}

#[test]
fn polls_do_not_grow_the_stack_of_a_long_loop() {
    expect(
        "local s=('a'):rep(2^21) local kb=gcinfo() for i=1,5e4 do type(i) end return gcinfo()-kb<99 => 1",
    );
}

#[test]
fn a_grown_heap_is_dropped() {
    let mut vm = LuaVm::new();
    let script = source("return #('a'):rep(4e7)");
    let large = Invocation { memory_bytes_max: usize::MAX, ..invocation(&script) };
    assert_eq!(vm.run(large, &mut Host::default()), Ok(RespValue::Integer(40_000_000)));
    assert_eq!(vm.cached(), None);
}

#[test]
fn the_heap_and_a_copy_share_the_total() {
    let table = "local s,t=('a'):rep(1e6),{} for i=1,5 do t[i]=s end";
    for copy in ["redis.pcall('x',unpack(t))", "cjson.encode(t)", "cmsgpack.pack(t)"] {
        let script = source(&format!("local held=('b'):rep(6e6) {table} {copy} return #held"));
        let within = |total_bytes| {
            LuaVm::new().run_within(invocation(&script), total_bytes, &mut Host::default())
        };
        assert_eq!(within(20_000_000), Ok(RespValue::Integer(6_000_000)), "{copy}");
        assert_eq!(within(11_000_000), Err(Abort::Memory), "{copy}");
    }
}

#[test]
fn a_collection_frees_garbage_and_arguments_but_keeps_the_cache() {
    let mut vm = LuaVm::new();
    let script = source("return #(ARGV[1] .. 'b')");
    let args = &[Bytes::from(vec![b'a'; 4 << 20])];
    vm.run(Invocation { args, ..invocation(&script) }, &mut Host::default()).unwrap();
    assert!(vm.has_grown() && vm.take_peak_bytes() > 4 << 20);
    vm.collect();
    assert!(!vm.has_grown() && vm.heap_bytes() < 2 << 20, "{}", vm.heap_bytes());
    assert_eq!(vm.compiler_bytes(&script), 0);
}

#[test]
fn the_cache_is_bounded() {
    let mut vm = LuaVm::new();
    for number in 0..CACHE_SCRIPTS_MAX as i64 + 9 {
        assert_eq!(run(&mut vm, &format!("return {number}")), Ok(RespValue::Integer(number)));
    }
    assert_eq!(vm.cached().unwrap().0, CACHE_SCRIPTS_MAX);
    for number in 0..6 {
        run(&mut vm, &format!("local s='{number}{}'", "a".repeat(1_000_000))).unwrap();
    }
    let (scripts, bytes) = vm.cached().unwrap();
    assert!(scripts == 4 && bytes <= CACHE_BYTES_MAX, "{scripts} {bytes}");
}

#[test]
fn a_reply_is_bounded() {
    let mut vm = LuaVm::new();
    let fits = REPLY_BYTES - REPLY_ELEMENT_BYTES;
    assert!(run(&mut vm, &format!("return ('a'):rep({fits})")).is_ok());
    for text in [
        &format!("return ('a'):rep({fits}+1)"),
        "error(('a'):rep(2e6))",
        "return {err=('\\255'):rep(5e5)}",
        "local t={} t[1]=t return t",
        "local t={} t.map={[t]=t} return t",
        "local t={} for i=1,99 do t={t,t} end return t",
    ] {
        assert_eq!(run(&mut vm, text), Err(Abort::ReplySize), "{text}");
    }
    let deep = run(&mut vm, "local t={} for i=1,999 do t={t} end return t").unwrap();
    let (open, close) = ("[".repeat(REPLY_DEPTH_MAX), "]".repeat(REPLY_DEPTH_MAX));
    assert_eq!(render(&deep), format!("{open}-ERR reached lua stack limit{close}"));
}

fn on_script_stack(test: impl FnOnce() + Send + 'static) {
    std::thread::Builder::new().stack_size(STACK_BYTES).spawn(test).unwrap().join().unwrap();
}

/// Chains of `link` in nested parentheses: the deepest syntax tree that the parser accepts.
fn deepest(link: &str) -> String {
    let mut bytes = 1000;
    let chains: Vec<_> = (1..990)
        .map(|length| link.repeat(length) + ")")
        .rev()
        .take_while(|chain| {
            bytes += chain.len() + 1;
            bytes <= SOURCE_BYTES_MAX
        })
        .collect();
    let inner_first: String = chains.iter().rev().map(String::as_str).collect();
    format!("local a return {}a{inner_first}", "(".repeat(chains.len()))
}

#[test]
fn the_stack_holds_the_deepest_source() {
    on_script_stack(|| {
        for link in ["+a", ".a", "()", " or a"] {
            let reply = render(&run(&mut LuaVm::new(), &deepest(link)).unwrap());
            assert!(!reply.contains("recursion depth"), "{reply}");
        }
        for open in ["(", "{", "-(", "function() return ", "`{"] {
            let error = crate::check(&source(&format!("return {}", open.repeat(9999))));
            assert!(error.is_err(), "{open}");
        }
    });
}

#[test]
fn the_stack_holds_the_deepest_recursion() {
    on_script_stack(|| {
        let nested = "local t={} for i=1,990 do t={t} end";
        for recursion in [
            "error(select(2,pcall(f)),0)",
            "string.gsub('a','a',f)",
            "table.sort({1,2},f)",
            "return setmetatable({},{__index=f}).x",
            "tostring(setmetatable({},{__tostring=f}))",
        ] {
            // The deepest level with room for it also recurses in Rust.
            let text = format!(
                "{nested} local done local function f() \
                 local ok,e=pcall(function() {recursion} end) \
                 done=done or pcall(function() cjson.decode(cjson.encode(t)) end) error(e,0) end f()"
            );
            let reply = render(&run(&mut LuaVm::new(), &text).unwrap());
            assert!(
                reply.contains("stack overflow") || reply.contains("error handling"),
                "{reply}"
            );
        }
    });
}
