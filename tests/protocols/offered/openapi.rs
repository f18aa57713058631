//! HTTP routes, parameters, headers and JSON fields. `tests/protocols/http/` holds a node to the same document.

use serde_json::Value;

use super::{Lines, lines, requires};

pub fn items() -> Lines {
    of(&serde_json::from_str(raftcache_front::http::OPENAPI).expect("the document is JSON"))
}

#[derive(Clone, Copy, PartialEq)]
enum Direction {
    /// May accept more types and require fewer fields.
    Request,
    /// Keeps its types and the fields that it always has.
    Response,
}

struct Reader<'a> {
    document: &'a Value,
    out: Lines,
    /// Named schemas that have their lines.
    visited: Lines,
}

fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn elements(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is no string"))
}

fn of(document: &Value) -> Lines {
    let mut reader = Reader { document, out: Lines::new(), visited: Lines::new() };
    for (path, item) in members(&document["paths"]) {
        for (method, operation) in members(item).filter(|(_, it)| it.get("responses").is_some()) {
            reader.operation(&format!("http {path} {}", method.to_uppercase()), item, operation);
        }
    }
    for (name, problem) in members(&document["x-problems"]) {
        reader.out.insert(format!("http problem {name} = {}", problem["status"]));
    }
    reader.out
}

impl<'a> Reader<'a> {
    fn resolved(&self, value: &'a Value) -> &'a Value {
        let Some(pointer) = value["$ref"].as_str() else { return value };
        self.document.pointer(&pointer[1..]).expect("a reference leads somewhere")
    }

    fn operation(&mut self, route: &str, item: &'a Value, operation: &'a Value) {
        let mut required = Vec::new();
        for parameter in elements(&item["parameters"]).chain(elements(&operation["parameters"])) {
            let parameter = self.resolved(parameter);
            let (place, name) = (text(&parameter["in"]), text(&parameter["name"]));
            self.field(
                &format!("{route} {place} {name}"),
                &parameter["schema"],
                Direction::Request,
            );
            required.extend((parameter["required"] == true).then(|| name.to_owned()));
        }
        let body = self.resolved(&operation["requestBody"]);
        required.extend((body["required"] == true).then(|| "body".to_owned()));
        self.out.insert(requires(route, required));
        for (media, content) in members(&body["content"]) {
            self.field(&format!("{route} body {media}"), &content["schema"], Direction::Request);
        }
        for (status, response) in members(&operation["responses"]) {
            // Routes share their error responses, and a route may stop failing.
            let item = match response["$ref"].as_str() {
                Some(_) => format!("http status {status}"),
                None => format!("{route} {status}"),
            };
            let response = self.resolved(response);
            for (name, header) in members(&response["headers"]) {
                let schema = &self.resolved(header)["schema"];
                self.field(&format!("{item} header {name}"), schema, Direction::Response);
            }
            for (media, content) in members(&response["content"]) {
                self.field(&format!("{item} {media}"), &content["schema"], Direction::Response);
            }
            self.out.insert(item);
        }
    }

    fn field(&mut self, item: &str, schema: &'a Value, direction: Direction) {
        let mut types: Vec<String> = self.types(item, schema, direction).into_iter().collect();
        if types.is_empty() {
            types.push("any".to_owned());
        }
        if direction == Direction::Response {
            types = vec![types.join(" or ")];
        }
        self.out.extend(types.iter().map(|name| format!("{item} = {name}")));
    }

    /// The types that `schema` allows. Adds the lines of its choices, fields and elements.
    fn types(&mut self, item: &str, schema: &'a Value, direction: Direction) -> Lines {
        if let Some((_, name)) = schema["$ref"].as_str().and_then(|it| it.rsplit_once('/')) {
            let side = if direction == Direction::Request { "request" } else { "response" };
            let named = format!("http {side} {name}");
            if self.visited.insert(named.clone()) {
                self.field(&named, self.resolved(schema), direction);
            }
            return lines(&[name]);
        }
        let declared = elements(&schema["type"]).map(text).chain(schema["type"].as_str());
        let mut types: Lines = declared.map(str::to_owned).collect();
        for choice in elements(&schema["enum"]).chain(schema.get("const")) {
            self.out.insert(format!("{item} choice {choice}"));
            types.insert(if choice.is_string() { "string" } else { "constant" }.to_owned());
        }
        for part in ["anyOf", "oneOf", "allOf"].iter().flat_map(|key| elements(&schema[key])) {
            types.extend(self.types(item, part, direction));
        }
        if let Some(element) = schema.get("items") {
            self.field(&format!("{item}[]"), element, direction);
        }
        for (name, field) in members(&schema["properties"]) {
            self.field(&format!("{item}.{name}"), field, direction);
        }
        if schema["type"] == "object" {
            let required = elements(&schema["required"]).map(|name| text(name).to_owned());
            match direction {
                Direction::Request => self.out.extend([requires(item, required)]),
                Direction::Response => {
                    self.out.extend(required.map(|name| format!("{item}.{name} always")));
                }
            }
        }
        types
    }
}

#[test]
fn a_request_may_accept_another_type_and_a_response_may_not_return_one() {
    let with = |request: Value, response: Value| {
        let body = |types| {
            let schema = serde_json::json!({"properties": {"n": {"type": types}}});
            serde_json::json!({"content": {"json": {"schema": schema}}})
        };
        let post =
            serde_json::json!({"requestBody": body(request), "responses": {"200": body(response)}});
        of(&serde_json::json!({"paths": {"/a": {"post": post}}}))
    };
    let (one, two) = (|| Value::from("integer"), || Value::from(["integer", "null"]));
    assert_eq!(super::broken(&with(one(), one()), &with(two(), one())), [""; 0]);
    assert_eq!(
        super::broken(&with(two(), one()), &with(one(), two())),
        [
            "changed: http /a POST 200 json.n = integer\n    now: http /a POST 200 json.n = integer or null",
            "   gone: http /a POST body json.n = null",
        ]
    );
}
