//! The OpenAPI description of the HTTP API, generated from the descriptors and comments of the `.proto` files.

#![expect(clippy::indexing_slicing, reason = "an object in JSON accepts each name")]

use axum::routing::MethodFilter;
use prost_reflect::{DescriptorPool, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor, MethodDescriptor};
use serde_json::{Map, Value, json};

use super::{ROUTES, Route, find_method};

/// Whether a message is described as clients send it or as they receive it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Request,
    Response,
}

/// Returns the description of all routes.
pub(super) fn describe(types: &DescriptorPool) -> Value {
    let mut paths = Map::new();
    let mut schemas = Map::new();
    for route in ROUTES {
        let Some(method) = &find_method(types, route.call) else {
            continue;
        };
        let name = if route.method == MethodFilter::GET {
            "get"
        } else {
            "post"
        };
        paths.insert(route.path.replace("{*", "{"), json!({ name: operation(route, method) }));
        add_schema(&method.output(), Direction::Response, &mut schemas);
    }

    // Add requests last, so that a message used in both directions keeps its request schema, which requires fewer
    // fields.
    for method in ROUTES.iter().filter_map(|route| find_method(types, route.call)) {
        add_schema(&method.input(), Direction::Request, &mut schemas);
    }
    schemas.insert("Problem".to_owned(), problem_schema());

    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Ticketlock",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "The Ticketlock gRPC API as JSON over HTTP.",
        },
        // Relative to this description, because a proxy can add a prefix to all paths.
        "servers": [{ "url": "." }],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
        },
        "security": [{}, { "token": [] }],
    })
}

/// Describes one route: its parameters or its body, and its responses.
fn operation(route: &Route, method: &MethodDescriptor) -> Value {
    let result = json!({ "schema": reference(&method.output()) });
    // `Lock` can also stream events, but that type is not listed for it. Generated clients accept every listed type,
    // and would wait for the end of a stream that stays open while they hold the lock.
    let content_type = if route.call == "WatchLocks" {
        "text/event-stream"
    } else {
        "application/json"
    };
    let mut operation = json!({
        "operationId": if route.path == "/v1/why" { "ExplainWaitByQuery" } else { route.call },
        "description": comment(&method.parent_service().parent_file(), method.path()),
        "responses": {
            "200": { "description": "The result.", "content": { content_type: result } },
            "default": {
                "description": "An error.",
                "content": { "application/problem+json": { "schema": { "$ref": "#/components/schemas/Problem" } } },
            },
        },
    });

    let conflict = match route.call {
        "Lock" | "TryLock" => Some(
            "The lock was not acquired (`refused`), a retried request has lost its lock (`lost`), or the request \
             conflicts with an earlier one.",
        ),
        "Unlock" => Some("This call neither released a lock nor cancelled a request; `result` says why."),
        "Renew" => Some("At least one lease was not renewed; `results` says which."),
        _ => None,
    };
    if let Some(description) = conflict {
        let refused = json!({
            "description": description,
            "content": {
                "application/json": { "schema": reference(&method.output()) },
                "application/problem+json": { "schema": { "$ref": "#/components/schemas/Problem" } },
            },
        });
        operation["responses"]["409"] = refused;
    }

    if route.method == MethodFilter::POST {
        let schema = json!({ "schema": reference(&method.input()), "example": example(&method.input()) });
        operation["requestBody"] = json!({ "required": true, "content": { "application/json": schema } });
    } else {
        let request = method.input();
        operation["parameters"] = request.fields().map(|field| parameter(route, &field)).collect();
    }
    operation
}

fn parameter(route: &Route, field: &FieldDescriptor) -> Value {
    let is_in_path = route.path.contains(&format!("{{*{}}}", field.name()));
    let mut parameter = json!({
        "name": field.name(),
        "in": if is_in_path { "path" } else { "query" },
        "required": is_in_path || is_required(field),
        "description": field_comment(field),
        "schema": field_schema(field),
    });
    if let Some(value) = field_example(field) {
        parameter["example"] = value;
    }
    parameter
}

/// Returns an example request that the server accepts.
fn example(request: &MessageDescriptor) -> Value {
    let mut fields = Map::new();
    for field in request.fields() {
        if let Some(value) = field_example(&field) {
            fields.insert(field.name().to_owned(), value);
        }
    }
    fields.into()
}

/// Returns an example value if the field is required, or is one of the few others that most requests need.
fn field_example(field: &FieldDescriptor) -> Option<Value> {
    Some(match (field.name(), field.kind()) {
        ("key", _) => json!("deploy/web"),
        ("prefix", _) => json!("deploy/"),
        ("fencing_token", _) => json!("1885200000000001"),
        ("ttl", _) => json!("30s"),
        ("wait_timeout", _) => json!("5s"),
        ("members", _) => json!(["a", "b", "c"]),
        ("lower_to", _) => json!("43"),
        _ if !is_required(field) => return None,
        ("member", _) => json!("a"),
        ("is_out", _) => json!(false),
        ("owner", _) => json!("ann@web1"),
        ("ticket", _) => json!("1885200000000002"),
        ("duration", _) => json!("3600s"),
        ("reason", _) => json!("the release is postponed"),
        (_, Kind::Message(item)) if field.is_list() => json!([example(&item)]),
        _ => return None,
    })
}

/// Returns true if a request must contain the field. Proto3 has no `required`, so this looks in the field's comment.
fn is_required(field: &FieldDescriptor) -> bool {
    field_comment(field).contains(" Required.")
}

fn field_comment(field: &FieldDescriptor) -> String {
    comment(&field.parent_message().parent_file(), field.path())
}

/// Adds the schemas of a message and its nested messages. In a response, fields without explicit presence are always
/// sent, so they are listed as required.
fn add_schema(message: &MessageDescriptor, direction: Direction, schemas: &mut Map<String, Value>) {
    let mut properties = Map::new();
    let mut required = Vec::new();
    for field in message.fields() {
        let mut schema = field_schema(&field);
        schema["description"] = field_comment(&field).into();
        properties.insert(field.name().to_owned(), schema);
        let is_always_sent = direction == Direction::Response && !field.supports_presence();
        if is_required(&field) || is_always_sent {
            required.push(field.name().to_owned());
        }
        if let Kind::Message(inner) = field.kind()
            && !(is_well_known(&inner) || inner.is_map_entry())
        {
            add_schema(&inner, direction, schemas);
        }
    }

    let schema = json!({
        "type": "object",
        "description": comment(&message.parent_file(), message.path()),
        "required": required,
        "properties": properties,
        "additionalProperties": false,
    });
    schemas.insert(message.name().to_owned(), schema);
}

fn is_well_known(message: &MessageDescriptor) -> bool {
    message.package_name() == "google.protobuf"
}

fn field_schema(field: &FieldDescriptor) -> Value {
    if field.is_map() {
        return json!({ "type": "object", "additionalProperties": { "type": "string" } });
    }

    let schema = match field.kind() {
        Kind::Bool => json!({ "type": "boolean" }),
        Kind::String => json!({ "type": "string" }),
        Kind::Bytes => json!({ "type": "string", "contentEncoding": "base64" }),
        // 64-bit integers are strings, because JavaScript and other languages cannot represent all of them as numbers.
        Kind::Uint64 | Kind::Int64 => json!({ "type": "string", "pattern": "^[0-9]{1,19}$" }),
        Kind::Uint32 => json!({ "type": "integer", "minimum": 0, "maximum": u32::MAX }),
        Kind::Enum(kind) => {
            let names: Vec<String> = kind.values().map(|value| value.name().to_owned()).collect();
            json!({ "enum": names })
        }
        Kind::Message(message) if message.name() == "Timestamp" => json!({ "type": "string", "format": "date-time" }),
        Kind::Message(message) if is_well_known(&message) => {
            json!({ "type": "string", "pattern": "^[0-9]{1,9}(\\.[0-9]{1,9})?s$", "examples": ["30s"] })
        }
        Kind::Message(message) => reference(&message),
        _ => json!({ "type": "number" }),
    };

    if field.is_list() {
        json!({ "type": "array", "items": schema })
    } else {
        schema
    }
}

fn reference(message: &MessageDescriptor) -> Value {
    json!({ "$ref": format!("#/components/schemas/{}", message.name()) })
}

fn problem_schema() -> Value {
    json!({
        "type": "object",
        "description": "An error. See docs/reference/errors.md for the reason codes.",
        "required": ["status", "title", "detail"],
        "properties": {
            "status": { "type": "integer", "description": "The HTTP status code." },
            "title": { "type": "string", "description": "The machine-readable reason code." },
            "detail": { "type": "string", "description": "The human-readable error message." },
            "metadata": { "type": ["object", "null"], "additionalProperties": { "type": "string" } },
        },
    })
}

/// Returns the comment of an element of a `.proto` file.
fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let info = file.file_descriptor_proto().source_code_info.as_ref();
    let location = info.and_then(|info| info.location.iter().find(|location| location.path == path));
    let lines = location.map(|location| location.leading_comments()).unwrap_or_default();
    lines.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::{env, fs};

    use super::*;

    /// Goal: `docs/openapi.json` matches the description that the server returns.
    #[test]
    fn the_file_is_up_to_date() {
        let types = DescriptorPool::decode(ticketlock_proto::FILE_DESCRIPTOR_SET).expect("valid");
        let mut description = describe(&types);
        let path = Path::new("docs/openapi.json");
        // Tools that read the description from a file need an absolute server URL.
        description["servers"] = json!([{ "url": "http://localhost:8476" }]);
        if env::var_os("UPDATE_GENERATED").is_some() {
            description.sort_all_objects();
            fs::write(path, format!("{description:#}\n")).expect("written");
        }
        let file: Value = serde_json::from_slice(&fs::read(path).expect("the file")).expect("JSON");
        assert!(
            file == description,
            "docs/openapi.json is out of date: run `make generate`"
        );
    }
}
