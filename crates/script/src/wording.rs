//! Luau's runtime errors in the words of Lua 5.1. Lua also names the variable that held a bad value, which Luau does not
//! know.

/// Lua's text for a `message` of Luau, if it differs. `raiser` is the name of the function that failed.
pub(crate) fn in_lua_words(message: &str, raiser: &str) -> Option<String> {
    if let Some(rest) = message.strip_prefix("invalid argument #") {
        return Some(format!("bad argument #{rest}"));
    }
    if let Some(rest) = message.strip_prefix("missing argument #") {
        return Some(match rest.strip_suffix(')') {
            Some(open) => format!("bad argument #{open}, got no value)"),
            None if raiser == "format" => format!("bad argument #{rest} to 'format' (no value)"),
            None => format!("bad argument #{rest} to '{raiser}' (value expected)"),
        });
    }
    if let Some(rest) = message.strip_prefix("invalid 'for' ") {
        return Some(format!("'for' {} must be a number", rest.split_once(" (")?.0));
    }
    let words = Vec::from_iter(message.strip_prefix("attempt to ")?.splitn(8, ' '));
    let attempt = match words[..] {
        ["compare", left, "<" | "<=", right] if left == right => {
            format!("compare two {left} values")
        }
        ["compare", left, "<" | "<=", right] => format!("compare {left} with {right}"),
        ["concatenate", "string" | "number", "with", kind] | ["concatenate", kind, "with", _] => {
            format!("concatenate a {kind} value")
        }
        ["perform", "arithmetic", _, "on", kind, "and", "number"]
        | ["perform", "arithmetic", _, "on", "string" | "number", "and", kind]
        | ["perform", "arithmetic", _, "on", kind, ..] => {
            format!("perform arithmetic on a {kind} value")
        }
        ["index", kind, "with", ..] => format!("index a {kind} value"),
        ["iterate", "over", "a", kind, "value"] => format!("call a {kind} value"),
        ["call", "missing", "method", name, ..] => format!("call method {name} (a nil value)"),
        _ => return None,
    };
    Some(format!("attempt to {attempt}"))
}
