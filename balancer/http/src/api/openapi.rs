//! `/openapi.json`: the OpenAPI 3.1 document, generated from the route table.

use crate::serve::extract::{IDEMPOTENCY, IDEMPOTENCY_KEY};
use crate::serve::response::{ErrorFormat, json_bytes};
use crate::serve::route::{RAW, Route, TEXT, route};
use crate::serve::table::TABLE;
use axum::http::StatusCode;
use axum::response::Response;
use serde_json::{Map, Value, json};

pub(super) const ROUTES: &[Route] = &[route!(Native, GET, "/openapi.json", Token, document)
    .doc("Returns this OpenAPI document", &[200])
    .response(r#"{"openapi":"3.1.0"}"#)];

async fn document() -> Response {
    json_bytes(StatusCode::OK, describe(&TABLE.routes).to_string())
}

/// Returns the OpenAPI document of these routes.
fn describe(routes: &[Route]) -> Value {
    let mut paths = Map::new();
    for route in routes.iter().filter(|route| !route.summary.is_empty()) {
        let path = paths.entry(route.path.replace("{*", "{")).or_insert_with(|| json!({}));
        path[route.method.to_lowercase()] = operation(route);
    }
    let description = "A sharded, replicated, durable, ordered key-value store, with the APIs of five older systems. \
        Each route of a row also exists as /v1/kv64/{keyspace}/{key}, with the key in base64url.";
    let info = json!({"title": "shkv", "description": description, "version": env!("CARGO_PKG_VERSION")});
    json!({"openapi": "3.1.0", "info": info, "paths": paths})
}

fn operation(route: &Route) -> Value {
    let in_path = route.path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
    let key_headers: &[&str] = if route.accepts_idempotency_key() { &[IDEMPOTENCY_KEY, IDEMPOTENCY] } else { &[] };
    let parameters: Vec<Value> = in_path
        .map(|name| parameter(name.trim_start_matches('*'), "path"))
        .chain(route.query.iter().map(|name| parameter(name, "query")))
        .chain(route.headers.iter().map(|name| parameter(name, "header")))
        .chain(key_headers.iter().map(|name| parameter(name, "header")))
        .collect();
    // Every route lists 401 (invalid access token) and 403 (request not allowed). Routes with a body add 415 (unsupported encoding).
    let common_statuses: &[u16] = if route.body.is_empty() { &[401, 403] } else { &[401, 403, 415] };
    let key_statuses: &[u16] = if route.accepts_idempotency_key() { &[422, 501, 507] } else { &[] };
    let responses: Map<String, Value> = route
        .statuses
        .iter()
        .chain(common_statuses)
        .chain(key_statuses)
        .map(|status| {
            let reason = StatusCode::from_u16(*status).ok().and_then(|status| status.canonical_reason());
            let mut response = json!({"description": reason.unwrap_or("an answer")});
            if let Some(content) = content_of(route, *status) {
                response["content"] = content;
            }
            (status.to_string(), response)
        })
        .collect();
    let mut operation =
        json!({"tags": [route.tag], "summary": route.summary, "operationId": name_of(route), "responses": responses});
    if !parameters.is_empty() {
        operation["parameters"] = parameters.into();
    }
    if route.body == RAW {
        let content = json!({"application/octet-stream": {"schema": text()}});
        operation["requestBody"] = json!({"content": content, "required": true});
    } else if !route.body.is_empty() {
        let example = serde_json::from_str(route.body.trim_start_matches('?')).unwrap_or_default();
        operation["requestBody"] = json!({"content": json_content(example), "required": !route.body.starts_with('?')});
    }
    operation
}

/// Returns the description of a JSON body from its example.
fn json_content(example: Value) -> Value {
    json!({"application/json": {"schema": schema_of(&example), "example": plain(example)}})
}

/// Returns the operation id, which consists of the method and the words of the path. Generated clients derive function names from it.
fn name_of(route: &Route) -> String {
    let words = route.path.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    std::iter::once(route.method.to_lowercase().as_str()).chain(words).collect::<Vec<_>>().join("_")
}

/// Returns the description of the body that a route sends with a status; `None` if it sends none.
fn content_of(route: &Route, status: u16) -> Option<Value> {
    let example = match (status, route.response) {
        (300..400, _) | (200..300, "") => return None,
        (200..300, TEXT) => return Some(json!({"text/plain": {"schema": text()}})),
        (200..300, RAW) => return Some(json!({"application/octet-stream": {"schema": text()}})),
        (200..300, example) => serde_json::from_str(example).unwrap_or_default(),
        _ if route.method == "HEAD" => return None,
        _ if route.error_format == ErrorFormat::Own => {
            let mut example = ErrorFormat::Own.body("code", "what is wrong");
            example["error"]["reason??"] = "reason".into();
            example
        }
        _ => route.error_format.body("code", "what is wrong"),
    };
    Some(json_content(example))
}

/// Returns the JSON schema of a body, from its example.
fn schema_of(example: &Value) -> Value {
    match example {
        Value::Object(fields) => {
            let (mut properties, mut required) = (Map::new(), Vec::new());
            for (name, value) in fields {
                let (name, schema) = match name.strip_prefix('*') {
                    Some(name) => (name, json!({})),
                    None => (&name[..], schema_of(value)),
                };
                if !name.ends_with('?') {
                    required.push(name);
                }
                properties.insert(name.trim_end_matches('?').to_owned(), schema);
            }
            let mut object = json!({"type": "object"});
            if !required.is_empty() {
                object["required"] = required.into();
            }
            if !properties.is_empty() {
                object["properties"] = properties.into();
            }
            object
        }
        Value::Array(items) => json!({"type": "array", "items": items.first().map_or_else(text, schema_of)}),
        Value::String(words) if words.contains('|') => {
            json!({"type": "string", "enum": words.split('|').collect::<Vec<_>>()})
        }
        Value::Bool(_) => json!({"type": "boolean"}),
        Value::Number(number) if number.is_f64() => json!({"type": "number"}),
        Value::Number(_) => json!({"type": "integer"}),
        Value::String(_) => text(),
        Value::Null => json!({}),
    }
}

/// Removes the markers (`*`, `?`, `|`) from an example.
fn plain(example: Value) -> Value {
    match example {
        Value::Object(fields) => {
            let plain = |(name, value): (String, Value)| (name.trim_matches(['*', '?']).to_owned(), plain(value));
            Value::Object(fields.into_iter().filter(|(name, _)| !name.ends_with("??")).map(plain).collect())
        }
        Value::Array(items) => Value::Array(items.into_iter().map(plain).collect()),
        Value::String(words) => Value::String(words.split('|').next().unwrap_or_default().to_owned()),
        other => other,
    }
}

fn text() -> Value {
    json!({"type": "string"})
}

fn parameter(name: &str, location: &str) -> Value {
    json!({"name": name, "in": location, "required": location == "path", "schema": text()})
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn schema_is_derived_from_example() {
        let written = json!({"a": 1, "b?": ["x|y"], "c": {"d?": true, "*e?": 1}});
        assert_eq!(plain(written.clone()), json!({"a": 1, "b": ["x"], "c": {"d": true, "e": 1}}));
        let form = json!({"type": "object", "required": ["a", "c"], "properties": {
            "a": {"type": "integer"}, "b": {"type": "array", "items": {"type": "string", "enum": ["x", "y"]}},
            "c": {"type": "object", "properties": {"d": {"type": "boolean"}, "e": {}}},
        }});
        assert_eq!(schema_of(&written), form);
    }

    #[test]
    fn openapi_routes_have_unique_ids_and_responses() {
        let api = describe(&TABLE.routes);
        let paths = api["paths"].as_object().unwrap().values().flat_map(|path| path.as_object().unwrap().values());
        let names: Vec<&str> = paths.map(|operation| operation["operationId"].as_str().unwrap()).collect();
        assert_eq!(names.iter().collect::<std::collections::BTreeSet<_>>().len(), names.len(), "{names:?}");
        let put = &api["paths"]["/v1/kv/{keyspace}/{key}"]["put"]["responses"];
        let get = api["paths"]["/v1/kv/{keyspace}/{key}"]["get"]["parameters"].as_array().unwrap();
        assert!(get.iter().any(|parameter| parameter["name"] == "if-none-match"), "304 requires if-none-match");
        let form = |status: &str| &put[status]["content"]["application/json"]["schema"]["properties"];
        assert_eq!(form("200")["version"]["type"], "integer");
        assert_eq!(form("412")["error"]["properties"]["code"]["type"], "string");
    }

    #[test]
    fn request_body_examples_are_json() {
        for route in TABLE.routes.iter().filter(|route| !["", "*"].contains(&route.body)) {
            let text = route.body.trim_start_matches('?');
            assert!(serde_json::from_str::<Value>(text).is_ok(), "{} {}: {text}", route.method, route.path);
        }
    }

    #[test]
    fn response_examples_are_json() {
        for route in TABLE.routes.iter().filter(|route| !["", RAW, TEXT].contains(&route.response)) {
            assert!(serde_json::from_str::<Value>(route.response).is_ok(), "{} {}", route.method, route.path);
        }
    }

    /// Fails for an entry without `doc`, with a misspelled method, or with the method and path of another.
    #[test]
    fn served_and_documented_routes_are_equal() {
        let api = describe(&TABLE.routes);
        let mut served = Vec::new();
        for route in &TABLE.routes {
            let (method, path) = (route.method, route.path.replace("{*", "{"));
            assert!(["GET", "HEAD", "PUT", "POST", "PATCH", "DELETE", "OPTIONS"].contains(&method), "{method} {path}");
            let (found, _) = TABLE.find(&method.parse().unwrap(), &path.replace(['{', '}'], ""));
            assert_eq!((found.method, found.path, found.summary), (method, route.path, route.summary));
            served.extend((method != "OPTIONS").then(|| (path, method.to_lowercase())));
        }
        served.sort();
        let mut documented = Vec::new();
        for (path, operations) in api["paths"].as_object().unwrap() {
            documented.extend(operations.as_object().unwrap().keys().map(|method| (path.clone(), method.clone())));
        }
        documented.sort();
        assert_eq!(served, documented);
    }

    #[test]
    fn conflicting_field_is_only_in_schema() {
        let api = describe(&TABLE.routes);
        let body = &api["paths"]["/v1/keyspaces"]["post"]["requestBody"]["content"]["application/json"];
        assert_eq!(body["schema"]["properties"]["split"]["type"], "array");
        assert_eq!(body["schema"]["required"], json!(["name"]));
        assert_eq!(body["example"], json!({"name": "users", "shards": 16, "auto": false, "replicas": 3}));
    }
}
