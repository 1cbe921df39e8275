//! Parses a request's JSON body, and finds the invalid field if it cannot be converted to Protobuf.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor};
use serde_json::{Map, Value};

/// Returns the fields of the JSON object in a body, or `None` if it is empty. The error is a message for the client.
pub(super) fn parse_body(body: &[u8]) -> Result<Option<Map<String, Value>>, String> {
    let text = ticketlock_input::decode(body).map_err(|_| "the request body is not UTF-8; send it as UTF-8")?;
    if text.trim().is_empty() {
        return Ok(None);
    }
    serde_json::from_str(&text).map(Some).map_err(|error| {
        let problem = ticketlock_input::without_values(&error.to_string());
        format!("the request body must be a single JSON object, with double quotes and no comments: {problem}")
    })
}

/// Re-encodes a request or unlock ID as Base64 if it is a UUID, with or without hyphens. This is unambiguous: read as
/// Base64, neither form would have the required 16 bytes.
pub(super) fn convert_uuid(fields: &mut Map<String, Value>) {
    for name in ["request_id", "requestId", "unlock_id", "unlockId"] {
        let Some(Value::String(id)) = fields.get_mut(name) else {
            continue;
        };
        let digits = id.trim().replace('-', "");
        if digits.len() == 32
            && let Ok(number) = u128::from_str_radix(&digits, 16)
        {
            *id = BASE64_STANDARD.encode(number.to_be_bytes());
        }
    }
}

/// A field whose value cannot be converted.
pub(super) struct InvalidField {
    /// For a field of a nested message, the names are joined with dots.
    pub name: String,
    pub problem: String,
}

/// Finds the first invalid field by converting each field on its own, because the library's error for the whole message
/// does not name the field.
pub(super) fn find_invalid(message: &MessageDescriptor, fields: &Map<String, Value>) -> Option<InvalidField> {
    for (name, value) in fields {
        let alone = Value::Object(Map::from_iter([(name.clone(), value.clone())]));
        let Err(error) = DynamicMessage::deserialize(message.clone(), &alone) else {
            continue;
        };

        let field = message.get_field_by_name(name);
        let field = field.or_else(|| message.get_field_by_json_name(name));
        let library_problem = || ticketlock_input::without_values(&error.to_string());
        let problem = match field.map(|field| field.kind()) {
            Some(Kind::Uint32) => format!("must be an integer from 0 to {}", u32::MAX),
            Some(Kind::Uint64) => format!("must be an integer from 0 to {}", u64::MAX),
            Some(Kind::Bytes) => "must be a UUID, or 16 bytes in Base64".to_owned(),
            Some(Kind::Message(kind)) if kind.full_name() == "google.protobuf.Duration" => {
                "must be a duration in seconds, such as \"30s\" or \"0.5s\"".to_owned()
            }
            Some(Kind::Enum(kind)) => {
                let names: Vec<String> = kind.values().map(|value| value.name().to_owned()).collect();
                format!("must be {}", names.join(" or "))
            }
            Some(Kind::Message(kind)) if !kind.is_map_entry() => {
                if let Some(inner) = find_invalid_nested(&kind, value) {
                    return Some(InvalidField {
                        name: format!("{name}.{}", inner.name),
                        problem: inner.problem,
                    });
                }
                library_problem()
            }
            _ => library_problem(),
        };

        return Some(InvalidField {
            name: name.clone(),
            problem,
        });
    }
    None
}

/// As [`find_invalid`], for a value that is one message or a list of messages.
fn find_invalid_nested(message: &MessageDescriptor, value: &Value) -> Option<InvalidField> {
    let values = match value {
        Value::Array(values) => values.as_slice(),
        single => std::slice::from_ref(single),
    };
    let mut objects = values.iter().filter_map(Value::as_object);
    objects.find_map(|fields| find_invalid(message, fields))
}
