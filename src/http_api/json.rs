//! Reads the JSON of a request, and names the field that is wrong.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor};
use serde_json::{Map, Value};

pub(super) fn parse_body(body: &[u8]) -> Result<Map<String, Value>, String> {
    let text = ticketlock_input::decode(body).map_err(|error| format!("the body: {error}"))?;
    if text.trim().is_empty() {
        return Ok(Map::new());
    }
    serde_json::from_str(&text).map_err(|error| {
        let problem = ticketlock_input::without_values(&error.to_string());
        format!("the body must be one JSON object, with double quotes and without comments: {problem}")
    })
}

/// Converts a request id that is a UUID, with or without hyphens. As Base64, neither form would have the required 16 bytes.
pub(super) fn convert_uuid(fields: &mut Map<String, Value>) {
    for name in ["request_id", "requestId"] {
        if let Some(Value::String(id)) = fields.get_mut(name)
            && let digits = id.trim().replace('-', "")
            && digits.len() == 32
            && let Ok(number) = u128::from_str_radix(&digits, 16)
        {
            *id = BASE64_STANDARD.encode(number.to_be_bytes());
        }
    }
}

/// Finds the field that cannot be converted, and returns its name and the problem. The error of the conversion does not name it.
pub(super) fn find_invalid(message: &MessageDescriptor, fields: &Map<String, Value>) -> Option<(String, String)> {
    fields.iter().find_map(|(name, value)| {
        let only = Value::Object(Map::from_iter([(name.clone(), value.clone())]));
        let error = DynamicMessage::deserialize(message.clone(), &only).err()?;
        let field = message.get_field_by_name(name);
        let field = field.or_else(|| message.get_field_by_json_name(name));
        let number = |maximum: u64| Some((name.clone(), format!("must be a whole number from 0 to {maximum}")));
        let inner = match field.map(|field| field.kind()) {
            Some(Kind::Uint32) => return number(u32::MAX.into()),
            Some(Kind::Bytes) => return Some((name.clone(), "must be a UUID, or 16 bytes in Base64".to_owned())),
            Some(Kind::Uint64) => return number(u64::MAX),
            Some(Kind::Message(kind)) if kind.full_name() == "google.protobuf.Duration" => {
                let problem = "must be a duration in seconds, such as \"30s\" or \"0.5s\"";
                return Some((name.clone(), problem.to_owned()));
            }
            Some(Kind::Enum(kind)) => {
                let names: Vec<String> = kind.values().map(|value| value.name().to_owned()).collect();
                return Some((name.clone(), format!("must be {}", names.join(" or "))));
            }
            Some(Kind::Message(kind)) if !kind.is_map_entry() => {
                let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
                let mut objects = values.iter().filter_map(Value::as_object);
                objects.find_map(|fields| find_invalid(&kind, fields))
            }
            _ => None,
        };
        Some(match inner {
            Some((inner, problem)) => (format!("{name}.{inner}"), problem),
            None => (name.clone(), ticketlock_input::without_values(&error.to_string())),
        })
    })
}
