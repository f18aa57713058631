//! Conversions, errors, the `redis` table and the shebang line.

use raftcache_core::types::{FlatBuilder, FlatShape};

use super::*;

#[test]
fn results_become_replies() {
    expect(
        r#"
        return => Null
        return {true,false,1.9,-1.9,'a',function() end} => [1 Null 1 -1 'a' Null]
        return {1e30,0/0,2^53} => [-9223372036854775808 -9223372036854775808 9007199254740992]
        return {1,nil,3} => [1]
        return 1,2 => 1
        redis.setresp(3) return {true,false} => [Bool(true) Bool(false)]
        return true => 1
        return {ok='a\r\nb'} => +a  b
        return {ok=1} => []
        return {err='x y\nz'} => -x y z
        return {{double=1.5},{double=2},{double='1'}} => [Double(1.5) Double(2.0) []]
        return {big_number='1\n2'} => BigNumber(b"1 2")
        return {map={a=1}} => Map([(Bulk(b"a"), Integer(1))])
        return {set={a=1}} => Set([Bulk(b"a")])
        return {verbatim_string={format='md',string='x'}} => Verbatim([109, 100, 32], b"x")
        return setmetatable({},{__index=function() return 'x' end}) => []
        local t={1} return {t,t} => [[1] [1]]
        "#,
    );
}

#[test]
fn replies_of_commands_survive_the_round_trip_in_resp3_and_flatten_in_resp2() {
    let (a, one) = (|| RespValue::text("a"), || RespValue::Integer(1));
    let flat = |shape| {
        let mut flat = FlatBuilder::new(shape);
        flat.bulk(b"a");
        flat.double(0.1);
        flat.finish()
    };
    for (reply, resp2) in [
        (flat(FlatShape::Pairs), "['a' '0.1']"),
        (flat(FlatShape::Map), "['a' '0.1']"),
        (RespValue::by_protocol(a(), one()), "'a'"),
        (RespValue::NestedMap(vec![(a(), one())]), "[['a' 1]]"),
        (RespValue::Status("OK".into()), "+OK"),
        (RespValue::error("ERR x"), "-ERR x"),
        (RespValue::Null, "Null"),
        (RespValue::Bool(false), "0"),
        (RespValue::Double(1.5), "'1.5'"),
        (RespValue::BigNumber("12".into()), "'12'"),
        (RespValue::verbatim("a".to_owned()), "'a'"),
        (RespValue::Array(vec![a(), RespValue::Array(vec![one()])]), "['a' [1]]"),
        (RespValue::Map(vec![(a(), one())]), "['a' 1]"),
        (RespValue::Set(vec![a()]), "['a']"),
    ] {
        let mut host = Host { canned: Some(reply.clone()), ..Host::default() };
        let mut vm = LuaVm::new();
        let mut run = |text| vm.run(invocation(&source(text)), &mut host).unwrap();
        assert_eq!(run("redis.setresp(3) return redis.pcall('canned')"), reply.expanded());
        assert_eq!(render(&run("return redis.pcall('canned')")), resp2);
    }
}

#[test]
fn a_null_is_false_in_resp2_and_nil_in_resp3() {
    let mut host = Host { canned: Some(RespValue::NullArray), ..Host::default() };
    let script = source(
        "local a=redis.call('canned') redis.setresp(3) return {type(a),type(redis.call('canned'))}",
    );
    let reply = LuaVm::new().run(invocation(&script), &mut host).unwrap();
    assert_eq!(render(&reply), "['boolean' 'nil']");
}

#[test]
fn keys_and_arguments_belong_to_one_run() {
    let mut vm = LuaVm::new();
    let script = source("KEYS[#KEYS+1]='own' return {KEYS,#(ARGV[1] or '')}");
    let (keys, args) = (["k".into()], [Bytes::from_static(b"\xff\0a")]);
    let first = Invocation { keys: &keys, args: &args, ..invocation(&script) };
    assert_eq!(render(&vm.run(first, &mut Host::default()).unwrap()), "[['k' 'own'] 3]");
    assert_eq!(render(&vm.run(invocation(&script), &mut Host::default()).unwrap()), "[['own'] 0]");
}

#[test]
fn errors_have_the_texts_of_redis() {
    expect(
        "
        error('boom') => -ERR user_script:1: boom @1
        ¶error('boom',0) => -ERR boom @2
        error() => -ERR nil @1
        error(true) => -ERR true @1
        error({err='MY a\\nb'}) => -MY a b @1
        ¶¶return redis.call('bad') => -WRONGTYPE no @3
        local function f()¶redis.call('bad')¶end¶f() => -WRONGTYPE no @2
        return redis.pcall('bad') => -WRONGTYPE no
        redis.call() => -ERR Please specify at least one argument for this redis lib call @1
        return redis.pcall('get',{}) => -ERR Lua redis lib command arguments must be strings or integers
        return {pcall(redis.call,'bad')} => [Null 'WRONGTYPE no']
        return {pcall(function(...) return ... end,1,2)} => [1 1 2]
        return type(select(2,pcall(error,{x='x'}))) => 'table'
        return {pcall(error,'x')} => [Null 'x']
        return {pcall(function() error('x') end)} => [Null 'user_script:1: x']
        return {pcall(table.setn)} => [Null ''setn' is obsolete']
        return {xpcall(function() redis.call('bad') end,type)} => [Null 'table']
        return {xpcall(function() return 1 end,type)} => [1 1]
        return {pcall(cjson.decode,'{')} => [Null 'Expected object key string but found T_END at character 2']
        cjson.decode('{') => -ERR user_script:1: Expected object key string but found T_END at character 2 @1
        ",
    );
}

#[test]
fn errors_that_redis_words_differently_name_the_line_too() {
    expect(
        "
        error({}) => -ERR unknown error @1
        ¶string.gsub() => -ERR user_script:2: bad argument #1 to 'gsub' (string expected, got nil) @2
        local function f() f() end f() => -ERR user_script:1: stack overflow @1
        ",
    );
}

#[test]
fn the_redis_table_is_complete() {
    expect(
        r"
        return server==redis => 1
        return redis.error_reply('-x') => -ERR x
        return redis.error_reply('-My x y\r\n') => -My x y
        return redis.error_reply(1) => -ERR wrong number or type of arguments
        return redis.status_reply('a') => +a
        return redis.status_reply() => -ERR wrong number or type of arguments
        return redis.sha1hex('') => 'da39a3ee5e6b4b0d3255bfef95601890afd80709'
        return redis.sha1hex(1)==redis.sha1hex('1') => 1
        redis.sha1hex() => -ERR wrong number of arguments @1
        for i=1,20 do redis.log(redis.LOG_WARNING,'a\n',i,{}) end => Null
        redis.log(1) => -ERR redis.log() requires two arguments or more. @1
        redis.log('a','b') => -ERR First argument must be a number (log level). @1
        redis.log(9,'b') => -ERR Invalid debug level. @1
        redis.setresp() => -ERR redis.setresp() requires one argument. @1
        redis.setresp(4) => -ERR RESP version must be 2 or 3. @1
        redis.set_repl(redis.REPL_ALL) => Null
        redis.set_repl(9) => -ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE. @1
        return {redis.replicate_commands(),redis.breakpoint(),redis.debug()} => [1 Null]
        return redis.acl_check_cmd('get','a') => 1
        return redis.acl_check_cmd('del','a') => Null
        return {redis.REDIS_VERSION,redis.REDIS_VERSION_NUM} => ['7.4.0' 459776]
        return {redis.call('echo',0.1),redis.call('echo',1e17)} => ['0.1' '100000000000000000']
        return redis.call('echo',1700000000123456) => '1700000000123456'
        ",
    );
}

#[test]
fn a_shebang_is_read_as_in_redis() {
    expect(
        r#"
        #!lua => -ERR Invalid script shebang
        #!lua¶error('x') => -ERR user_script:2: x @2
        #!js¶return 1 => -ERR Unexpected engine in script shebang: #!js
        #!lua x=1¶return 1 => -ERR Unknown lua shebang option: x=1
        #!lua flags=x¶return 1 => -ERR Unexpected flag in script shebang: x
        #!lua flags=¶return 1 => 1
        #!lua "flags=no-writes¶return 1 => -ERR Invalid engine in script shebang
        #!lua "flags=no-writes"  flags=allow-oom,allow-stale,no-cluster,allow-cross-slot-keys¶return 1 => 1
        "#,
    );
}

#[test]
fn the_command_or_the_shebang_makes_a_run_read_only() {
    for (shebang, read_only, passed) in [
        ("", false, Some(false)),
        ("", true, Some(true)),
        ("#!lua\n", false, Some(false)),
        ("#!lua\n", true, None),
        ("#!lua flags=no-writes\n", false, Some(true)),
        ("#!lua flags=no-writes\r\n", true, Some(true)),
    ] {
        let script = source(&format!("{shebang}return redis.call('echo','a')"));
        let mut host = Host::default();
        let reply = LuaVm::new().run(Invocation { read_only, ..invocation(&script) }, &mut host);
        assert_eq!(host.calls.first().map(|call| call.1), passed, "{shebang}");
        let refusal = "-ERR Can not execute a script with write flag using *_ro command.";
        assert_eq!(render(&reply.unwrap()), if passed.is_some() { "'a'" } else { refusal });
    }
}

#[test]
fn check_gives_the_errors_of_a_run() {
    assert_eq!(crate::check(&source("error('not run')")), Ok(()));
    let compiling = "-ERR Error compiling script (new function): user_script:";
    for (text, start) in [
        ("#!lua\nreturn +".to_owned(), format!("{compiling}2: ")),
        ("#!js\n".to_owned(), "-ERR Unexpected engine".to_owned()),
        (" ".repeat(crate::SOURCE_BYTES_MAX + 1), "-ERR the script has 1048577 bytes".to_owned()),
    ] {
        let error = crate::check(&source(&text)).unwrap_err();
        assert!(render(&error).starts_with(&start), "{error:?}");
        assert_eq!(run(&mut LuaVm::new(), &text), Ok(error));
    }
}
