use std::cell::Cell;

use mlua::{Error, Lua, VmState};

use super::number_format::format_g;
use super::{begin_run, install};
use crate::copy_limit::CopyLimit;

const MEMORY_BYTES_MAX: usize = 1 << 20;

fn new_lua() -> Lua {
    let lua = Lua::new();
    install(&lua).unwrap();
    begin_run(&lua, CopyLimit::new(&lua, MEMORY_BYTES_MAX, usize::MAX));
    lua
}

fn outcome(lua: &Lua, expression: &str) -> String {
    let prelude = include_str!("outcome.lua");
    let source = format!("{prelude} return outcome(pcall(function() return {expression} end))");
    lua.load(source).eval().unwrap()
}

/// The error of a script, without the wrappers of callbacks.
fn failure(lua: &Lua, source: &str) -> Error {
    let mut error = lua.load(source).exec().expect_err(source);
    while let Error::CallbackError { cause, .. } = error {
        error = (*cause).clone();
    }
    error
}

/// Settings do not carry over from a line to the next, which also tests `begin_run`.
#[test]
fn outcomes_equal_those_of_redis() {
    let lua = new_lua();
    let mut differences = Vec::new();
    for line in include_str!("redis_outcomes.txt").lines().skip(1) {
        let (expression, expected) = line.split_once(" --> ").unwrap();
        begin_run(&lua, CopyLimit::new(&lua, MEMORY_BYTES_MAX, usize::MAX));
        let actual = outcome(&lua, expression);
        if actual != expected {
            differences.push(format!("{line}\n    but got {actual}"));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn format_g_equals_printf() {
    // Luau's `string.format` calls the C library.
    let lua = Lua::new();
    let printf: mlua::Function = lua.load("string.format").eval().unwrap();
    for mantissa in [0.0, -0.0, 1.0, -1.5, 2.5, 1.0 / 3.0, 9.5, 9.999_999_999_999_99, f64::INFINITY]
    {
        for exponent in (-8..22).chain([-320, -100, 100, 307]) {
            for precision in [0, 1, 3, 14, 17] {
                let number =
                    mantissa * 10_f64.powi(exponent / 2) * 10_f64.powi(exponent - exponent / 2);
                let expected: String = printf.call((format!("%.{precision}g"), number)).unwrap();
                assert_eq!(format_g(number, precision), expected);
            }
        }
    }
    assert_eq!(format_g(-f64::NAN, 14), "nan");
}

#[test]
fn libraries_are_read_only() {
    let lua = new_lua();
    for library in ["bit", "cjson", "cmsgpack", "struct"] {
        let error = failure(&lua, &format!("{library}.pack = 1"));
        assert!(error.to_string().contains("readonly"), "{error}");
    }
}

#[test]
fn output_beyond_the_memory_bound_is_a_memory_error() {
    let lua = new_lua();
    let setup = "local half, graph = ('a'):rep(2^19), {} for _ = 1, 60 do graph = {graph, graph, graph, graph} end";
    for call in [
        "cjson.encode(graph)",
        "cjson.encode({half, half})",
        r#"cjson.decode('"\\n' .. half .. half .. '"')"#,
        "cmsgpack.pack(graph)",
        "cmsgpack.pack(half, half)",
        "struct.pack('c0c0x', half, half)",
    ] {
        let error = failure(&lua, &format!("{setup} {call}"));
        assert!(matches!(error, Error::MemoryError(_)), "{call}: {error}");
    }
    assert_eq!(outcome(&lua, "#struct.pack('c0', ('a'):rep(2^20))"), "(1048576)");
}

#[test]
fn the_work_of_a_call_is_bounded() {
    let lua = new_lua();
    for call in [
        "cjson.encode_sparse_array(false, 0) cjson.encode({[2^31 - 1] = 1})",
        "cjson.encode(table.create(2^20, 1))",
        "cjson.decode('[' .. ('1,'):rep(2^20))",
        "cmsgpack.pack(table.create(2^20, 1))",
        r"cmsgpack.unpack('\221\255\255\255\255' .. ('\192'):rep(2^20))",
        "struct.size((' '):rep(2^20))",
        "bit.bor(unpack(table.create(4000, (' '):rep(2^14) .. '1')))",
    ] {
        let error = failure(&lua, call).to_string();
        assert!(error.contains("(limit: 1000000 steps)"), "{call}: {error}");
    }
}

#[test]
fn a_shared_table_with_many_empty_slots_is_scanned_once() {
    let source = "local many = table.create(100000, table.create(1000000))
                  return #cjson.encode(many), #cmsgpack.pack(many)";
    assert_eq!(new_lua().load(source).eval::<(u32, u32)>().unwrap(), (300_001, 100_005));
}

#[test]
fn nesting_is_bounded_whatever_the_settings() {
    let lua = new_lua();
    for (expression, expected) in [
        ("after(cjson.encode_max_depth(1e9), cjson.encode, nest(2000))", "nesting (1001)"),
        ("after(cjson.decode_max_depth(1e9), cjson.decode, ('['):rep(1e6))", "structures (1001)"),
        (r"cmsgpack.unpack(('\145'):rep(1e6))", "more than 1000 nested tables"),
        (r"cmsgpack.unpack(('\129'):rep(1e6))", "more than 1000 nested tables"),
    ] {
        let actual = outcome(&lua, expression);
        assert!(actual.contains(expected), "{expression}: {actual}");
    }
}

#[test]
fn too_many_arguments_are_an_error() {
    let lua = new_lua();
    let error = failure(&lua, "cmsgpack.pack(unpack(table.create(8001, 'a')))");
    assert!(error.to_string().contains("more than 8000 arguments to 'pack'"), "{error}");
    // With these, the arguments need more references than mlua has. That must not panic.
    let _held: Vec<_> = (0..200).map(|_| lua.create_table().unwrap()).collect();
    let error = failure(&lua, "cmsgpack.pack(unpack(table.create(999900, 'a')))");
    assert!(matches!(error, Error::StackError), "{error}");
}

#[test]
fn the_interrupt_ends_a_long_call() {
    let lua = new_lua();
    let interrupts = Cell::new(0);
    lua.set_interrupt(move |_| match interrupts.replace(interrupts.get() + 1) {
        ..100 => Ok(VmState::Continue),
        _ => Err(Error::runtime("out of time")),
    });
    let error = failure(&lua, "cjson.decode('[' .. ('1,'):rep(100000) .. '1]')");
    assert!(error.to_string().contains("out of time"), "{error}");
}
