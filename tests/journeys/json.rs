//! Reads values from the output of the command. Paths are JSON pointers.

use serde_json::Value;

pub fn number(object: &Value, path: &str) -> Option<u64> {
    object.pointer(path).and_then(Value::as_u64)
}

/// Returns an empty text if the value is missing.
pub fn text(object: &Value, path: &str) -> String {
    let text = object.pointer(path).and_then(Value::as_str);
    text.unwrap_or_default().to_owned()
}

pub fn list<'a>(object: &'a Value, path: &str) -> &'a [Value] {
    let list = object.pointer(path).and_then(Value::as_array);
    list.map_or(&[], Vec::as_slice)
}

pub fn texts(object: &Value, path: &str) -> Vec<String> {
    list(object, path).iter().map(|item| text(item, "")).collect()
}

/// Returns true if the value is neither missing, nor null, nor false.
pub fn is_set(object: &Value, path: &str) -> bool {
    !matches!(object.pointer(path), None | Some(Value::Null | Value::Bool(false)))
}
