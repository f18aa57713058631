//! The bounds of a library's code, and what its functions share. The differential test has their replies.

use super::*;

fn library(body: &str) -> ScriptSource {
    source(&format!("#!lua name=lib\n{body}"))
}

#[test]
fn the_code_of_a_library_is_bounded() {
    let register = "for n=1,9 do redis.register_function{function_name=name..n,callback=function() end,description=text} end";
    for (body, is_late, part) in [
        ("while true do end", true, "FUNCTION LOAD timeout"),
        ("local text=('x'):rep(2^25)", false, "bytes of memory"),
        ("local name,text='f',('x'):rep(2^20)", false, "descriptions have more than"),
        ("local name,text=('f'):rep(256),''", false, "at most 256 bytes"),
        (
            "local name,text='f','' redis.register_function('F1',function() end)",
            false,
            "already exists",
        ),
    ] {
        let code = library(&format!("{body} {register}")).text;
        let reply = render(&LuaVm::new().inspect(code, &|| is_late).unwrap_err());
        assert!(reply.contains(part), "{reply}");
    }
}

#[test]
fn a_function_keeps_its_variables_and_sees_nothing_of_other_runs() {
    let code = library(
        "local calls=0 redis.register_function('f',function() calls=calls+1
         return {calls,type(rawget(_G,'ARGV')),tostring((pcall(rawset,_G,'x',1))),type(os.clock())} end)",
    );
    let mut vm = LuaVm::new();
    for calls in 1..3 {
        run(&mut vm, "return 1").unwrap();
        vm.inspect(library("while true do end").text, &|| true).unwrap_err();
        let call = Invocation { function: Some("f"), ..invocation(&code) };
        let reply = vm.run(call, &mut Host::default()).unwrap();
        assert_eq!(render(&reply), format!("[{calls} 'nil' 'false' 'number']"));
    }
}

#[test]
fn a_pass_leaves_the_variables_of_a_library_alone() {
    let code = library("local n=0 redis.register_function('f',function() n=n+1 return n end)");
    let mut vm = LuaVm::new();
    let call = Invocation { function: Some("f"), ..invocation(&code) };
    for calls in ["1", "2"] {
        vm.begin_pass();
        vm.run(call, &mut Host::default()).unwrap();
        vm.end_pass(false);
        assert_eq!(render(&vm.run(call, &mut Host::default()).unwrap()), calls);
    }
}
