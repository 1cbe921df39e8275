//! The HTTP API: the calls of the gRPC services for clients and operators with JSON, for programs without gRPC.
//!
//! Each request is converted into a gRPC request to the same service. Validation, permissions and limits are therefore
//! the same, and a new field works without changes here. The JSON format is that of Protocol Buffers, with the names of
//! the `.proto` files.
//!
//! It uses the port for clients, so that TLS exists once and monitoring keeps its own thread. The page sends its token
//! in a header, because browsers would also send a cookie to other applications with the same host name.

mod codec;
mod json;
mod openapi;
mod page;
mod problem;

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::{Arc, LazyLock};

use axum::Router;
use axum::body::Body;
use axum::extract::{FromRequestParts as _, Query, RawPathParams, Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, get, on};
use futures_util::StreamExt as _;
use http_body_util::LengthLimitError;
use prost_reflect::{DescriptorError, DescriptorPool, DynamicMessage, Kind, MethodDescriptor, SerializeOptions};
use serde_json::{Map, Value, json};
use ticketlock_core::control::POOL_TEXT_BYTES_MAX;
use tonic::Status;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;

use crate::status::{ApiError, ErrorReason};
use crate::text::printable_json;
use codec::DynamicCodec;
use json::{InvalidField, convert_uuid, find_invalid, parse_body};
pub(crate) use problem::HttpRefusal;
use problem::Problem;

const SERVICES: [&str; 4] = [
    "ticketlock.v1.LockService",
    "ticketlock.v1.OperatorService",
    "ticketlock.v1.ControlService",
    "ticketlock.v1.ConsoleService",
];
/// Bound: the size of a request body. The gRPC service applies a smaller limit to the converted message.
const BODY_BYTES_MAX: usize = 256 * 1024;
/// Bound: the size of a `SetPool` request body. Escapes and indentation can make the JSON several times larger than the
/// member names themselves.
const POOL_BODY_BYTES_MAX: usize = 4 * POOL_TEXT_BYTES_MAX;

/// A path of the API, and the gRPC call that it stands for.
struct Route {
    method: MethodFilter,
    path: &'static str,
    call: &'static str,
}

const ROUTES: &[Route] = &[
    Route::post("/v1/lock", "Lock"),
    Route::post("/v1/try-lock", "TryLock"),
    Route::post("/v1/unlock", "Unlock"),
    Route::post("/v1/renew", "Renew"),
    Route::post("/v1/check-token", "CheckToken"),
    Route::get("/v1/locks", "ListLocks"),
    Route::get("/v1/locks/{*key}", "GetLock"),
    Route::get("/v1/why/{*key}", "ExplainWait"),
    Route::get("/v1/history", "GetHistory"),
    Route::get("/v1/watch", "WatchLocks"),
    Route::get("/v1/info", "GetServerInfo"),
    Route::get("/v1/overview", "GetOverview"),
    // The next two routes take the key as a query parameter, because browsers and proxies normalize paths that contain
    // `..` or `//`.
    Route::get("/v1/report", "GetKeyReport"),
    Route::get("/v1/why", "ExplainWait"),
    Route::get("/v1/server", "GetServerSummary"),
    Route::get("/v1/browse", "BrowseLocks"),
    Route::get("/v1/jobs", "ListJobs"),
    Route::post("/v1/force-unlock", "ForceUnlock"),
    Route::post("/v1/cancel-ticket", "CancelTicket"),
    Route::post("/v1/hold", "Hold"),
    Route::post("/v1/extend-hold", "ExtendHold"),
    Route::post("/v1/release-hold", "ReleaseHold"),
    Route::post("/v1/freeze", "Freeze"),
    Route::post("/v1/thaw", "Thaw"),
    Route::get("/v1/freezes", "ListFreezes"),
    Route::post("/v1/set-pool", "SetPool"),
    Route::post("/v1/set-member", "SetMember"),
    Route::post("/v1/remove-pool", "RemovePool"),
    Route::get("/v1/pool", "GetPool"),
    Route::get("/v1/pools", "ListPools"),
    Route::post("/v1/promote", "Promote"),
    Route::post("/v1/forget", "Forget"),
    Route::post("/v1/end-pause", "EndPause"),
    Route::post("/v1/forget-server", "ForgetServer"),
];

impl Route {
    const fn post(path: &'static str, call: &'static str) -> Self {
        let method = MethodFilter::POST;
        Self { method, path, call }
    }

    const fn get(path: &'static str, call: &'static str) -> Self {
        let method = MethodFilter::GET;
        Self { method, path, call }
    }
}

/// Request extension: the request was converted from JSON.
#[derive(Clone)]
pub(crate) struct FromHttpApi;

/// The gRPC services, and the descriptors of their messages.
#[derive(Clone)]
struct HttpApi {
    grpc: Routes,
    types: DescriptorPool,
}

/// How the messages of a call reach the client.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Delivery {
    /// A single JSON response. A lock must outlive that response, so `on_disconnect` defaults to LEASE.
    Result,
    /// The response stays open, and each message is a server-sent event.
    Events,
}

/// Returns the routes of the HTTP API and the web page. Their requests are passed to `grpc`.
pub fn router(grpc: Routes) -> Result<Router, DescriptorError> {
    let types = DescriptorPool::decode(ticketlock_proto::FILE_DESCRIPTOR_SET)?;
    // Build the OpenAPI description lazily: few servers are ever asked for it, and it would be the slowest step of
    // startup.
    let described_types = types.clone();
    let description = Arc::new(LazyLock::new(move || openapi::describe(&described_types)));
    let describe = || async move { axum::Json(Value::clone(&description)) };

    let mut router = Router::new()
        .route("/", get(page::respond))
        .route("/lock", on(MethodFilter::POST, original_lock))
        .route("/unlock", on(MethodFilter::POST, original_unlock))
        .route("/openapi.json", get(describe));
    for route in ROUTES {
        let handler = move |State(api): State<HttpApi>, request: Request| async move {
            api.call(route.call, request)
                .await
                .unwrap_or_else(IntoResponse::into_response)
        };
        router = router.route(route.path, on(route.method, handler));
    }
    Ok(router
        .method_not_allowed_fallback(|request: Request| async move {
            let problem = Problem::wrong_method(request.uri().path());
            read_rest(request.into_body()).await;
            problem
        })
        .with_state(HttpApi { grpc, types }))
}

/// Returns true for paths of the HTTP API, whose requests are authorized as those of gRPC.
#[must_use]
pub fn is_http_api(path: &str) -> bool {
    path.starts_with("/v1/") || ["/", "/lock", "/unlock", "/openapi.json"].contains(&path)
}

/// Returns true for requests of gRPC clients, which expect other errors.
#[must_use]
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(header::CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// Converts an error that occurs before the request is converted.
#[must_use]
pub fn error_response(status: Status) -> http::Response<tonic::body::Body> {
    Problem::from(status).into_response().map(tonic::body::Body::new)
}

/// Reads the rest of a request that is refused. Some versions of curl lose a response that arrives before they have
/// sent everything.
pub async fn read_rest(body: Body) {
    let mut data = body.into_data_stream();
    let mut left = BODY_BYTES_MAX;
    while let Some(Ok(bytes)) = data.next().await
        && bytes.len() <= left
    {
        left -= bytes.len();
    }
}

/// Answers requests for unknown paths, also those of gRPC clients.
pub async fn unknown_path(request: Request) -> Response {
    if is_grpc(request.headers()) {
        return Status::unimplemented("").into_http();
    }
    let response = Problem::not_found(request.uri().path()).into_response();
    read_rest(request.into_body()).await;
    response
}

/// Answers a request to a gRPC method that lacks gRPC's content type.
pub(crate) async fn wrong_content_type(request: http::Request<tonic::body::Body>) -> http::Response<tonic::body::Body> {
    let response = Problem::not_grpc(request.uri().path()).into_response();
    read_rest(Body::new(request.into_body())).await;
    response.map(tonic::body::Body::new)
}

/// Returns true if the response to `call` says that the caller does not hold, or no longer held, a lock.
fn is_conflict(call: &str, message: &Value) -> bool {
    let has = |object: &Value, field, value: &str| object.get(field).is_some_and(|found| found == value);
    match call {
        "Unlock" => {
            !has(message, "result", "UNLOCK_RESULT_RELEASED") && !has(message, "result", "UNLOCK_RESULT_CANCELLED")
        }
        "Renew" => {
            let mut results = message.get("results").and_then(Value::as_array).into_iter().flatten();
            results.any(|result| !has(result, "status", "RENEW_STATUS_RENEWED"))
        }
        _ => is_lock_failure(message),
    }
}

/// Returns true if a lock request was rejected, or is a retry of one whose lock has since been lost.
fn is_lock_failure(message: &Value) -> bool {
    message.get("refused").is_some() || message.get("lost").is_some()
}

/// `POST /lock`: like `/v1/lock`, with a shorter response.
async fn original_lock(State(api): State<HttpApi>, request: Request) -> Response {
    let answer = match api.call_for_result("Lock", request).await {
        Ok(message) => {
            let token = message.pointer("/granted/fencing_token");
            let reason = message.pointer("/refused/reason").or(message.pointer("/lost/reason"));
            json!({ "acquired": token.is_some(), "skip": false, "error": reason.unwrap_or(&json!("")), "fencing_token": token })
        }
        Err(problem) => {
            let answer = json!({ "acquired": false, "skip": false, "error": problem.detail, "fencing_token": null });
            return problem.with_body(axum::Json(answer));
        }
    };
    axum::Json(answer).into_response()
}

/// `POST /unlock`: like `/v1/unlock`, with a shorter response.
async fn original_unlock(State(api): State<HttpApi>, request: Request) -> Response {
    let answer = match api.call_for_result("Unlock", request).await {
        Ok(message) => {
            let is_released = message
                .get("result")
                .is_some_and(|result| result == "UNLOCK_RESULT_RELEASED");
            json!({ "released": is_released, "error": "" })
        }
        Err(problem) => {
            let answer = json!({ "released": false, "error": problem.detail });
            return problem.with_body(axum::Json(answer));
        }
    };
    axum::Json(answer).into_response()
}

impl HttpApi {
    /// Passes a request to the gRPC method `call`, and returns its result as JSON, or its messages as events.
    async fn call(&self, call: &str, request: Request) -> Result<Response, Problem> {
        let accept = request
            .headers()
            .get(header::ACCEPT)
            .and_then(|value| value.to_str().ok());
        let wants_events = accept.is_some_and(|accept| accept.contains("text/event-stream"));
        if call == "WatchLocks" || (call == "Lock" && wants_events) {
            return self.stream_events(call, request).await;
        }
        let message = self.call_for_result(call, request).await?;
        // The RPC succeeded, but shell scripts should notice that they do not hold the lock.
        let status = if is_conflict(call, &message) {
            StatusCode::CONFLICT
        } else {
            StatusCode::OK
        };
        Ok((status, json_response(&message)).into_response())
    }

    /// Sends each message of the gRPC response as one server-sent event.
    async fn stream_events(&self, call: &str, request: Request) -> Result<Response, Problem> {
        let (method, message) = self.convert(call, request, Delivery::Events).await?;
        let responses = self.start(&method, message).await?;
        let events = responses.map(|message| {
            let event = match message {
                // Turn an empty gRPC keepalive message into an SSE keepalive, so that proxies keep the stream open.
                Ok(message) if message.fields().next().is_none() => Event::DEFAULT_KEEP_ALIVE,
                Ok(message) => Event::default().data(printable_json(&to_json(&message).to_string())),
                Err(status) => {
                    let problem = Problem::from(status).to_json();
                    Event::default()
                        .event("error")
                        .data(printable_json(&problem.to_string()))
                }
            };
            Ok::<_, Infallible>(event)
        });
        // Without this header, nginx holds the events back until its buffer is full.
        Ok(([("x-accel-buffering", "no")], Sse::new(events)).into_response())
    }

    /// Returns a unary RPC's response or, for `Lock`, the first message that reports a grant, refusal or loss.
    async fn call_for_result(&self, call: &str, request: Request) -> Result<Value, Problem> {
        let (method, message) = self.convert(call, request, Delivery::Result).await?;
        let mut responses = self.start(&method, message).await?;
        let mut first_store_id = None;
        while let Some(message) = responses.next().await.transpose().map_err(Problem::of_stream)? {
            let mut message = to_json(&message);
            // Only a stream's first message has the store ID, so copy it into the later ones.
            if let Some(store_id) = message.get_mut("store_id") {
                *store_id = first_store_id.get_or_insert_with(|| store_id.clone()).clone();
            }

            let is_lock_result = message.get("granted").is_some() || is_lock_failure(&message);
            if !method.is_server_streaming() || is_lock_result {
                return Ok(message);
            }
        }
        Err(Status::unavailable("the stream ended without a result").into())
    }

    /// Converts an HTTP request to a gRPC request. Fields are taken from the query string, the path and the JSON body,
    /// in increasing order of precedence.
    async fn convert(
        &self,
        call: &str,
        request: Request,
        delivery: Delivery,
    ) -> Result<(MethodDescriptor, tonic::Request<DynamicMessage>), Problem> {
        let method = find_method(&self.types, call);
        let method = method.ok_or_else(|| Status::unimplemented("this server does not support this RPC"))?;
        let (mut parts, body) = request.into_parts();
        let malformed = |error: String| Problem::from(Status::invalid_argument(error));

        let mut fields = Map::new();
        let Query(query): Query<HashMap<String, String>> =
            Query::try_from_uri(&parts.uri).map_err(|error| malformed(error.to_string()))?;
        let path = RawPathParams::from_request_parts(&mut parts, &()).await;
        let path = path.map_err(|error| malformed(error.to_string()))?;
        let from_path = path.iter().map(|(name, value)| (name.to_owned(), value.to_owned()));
        for (name, value) in query.into_iter().chain(from_path) {
            // Protobuf's JSON mapping accepts strings for numbers, but not for booleans.
            let kind = method.input().get_field_by_name(&name).map(|field| field.kind());
            let value = match value.parse() {
                Ok(value) if kind == Some(Kind::Bool) => Value::Bool(value),
                _ => value.into(),
            };
            fields.insert(name, value);
        }

        let bytes_max = if call == "SetPool" {
            POOL_BODY_BYTES_MAX
        } else {
            BODY_BYTES_MAX
        };
        let body = axum::body::to_bytes(body, bytes_max).await;
        let body = body.map_err(|error| match error.into_inner() {
            cause if cause.is::<LengthLimitError>() => Problem::too_large(bytes_max),
            _ => malformed("the request body is incomplete or incorrectly framed; send the request again".to_owned()),
        })?;
        match parse_body(&body).map_err(malformed)? {
            Some(from_body) => fields.extend(from_body),
            // Every POST call has a required field.
            None if parts.method == Method::POST && fields.is_empty() => {
                let problem = "the request body is empty; send a JSON object, as described in /openapi.json";
                return Err(malformed(problem.to_owned()));
            }
            None => {}
        }

        convert_uuid(&mut fields);
        if call == "Lock" && delivery == Delivery::Result && !fields.contains_key("onDisconnect") {
            fields
                .entry("on_disconnect")
                .or_insert_with(|| "ON_DISCONNECT_LEASE".into());
        }
        if call == "WatchLocks" {
            fields.entry("keepalive").or_insert(true.into());
        }
        let fields = Value::Object(fields);
        let message = to_message(&method, &fields)?;

        parts.extensions.insert(FromHttpApi);
        parts.headers.remove(header::CONTENT_LENGTH);
        // The extensions contain the connection and the identity of the client.
        let metadata = MetadataMap::from_headers(parts.headers);
        Ok((method, tonic::Request::from_parts(metadata, parts.extensions, message)))
    }

    /// Calls the gRPC service within this process. A unary call is treated as a stream with one response.
    async fn start(
        &self,
        method: &MethodDescriptor,
        request: tonic::Request<DynamicMessage>,
    ) -> Result<tonic::Streaming<DynamicMessage>, Problem> {
        let path = PathAndQuery::try_from(format!("/{}/{}", method.parent_service().full_name(), method.name()));
        let path = path.map_err(|error| Status::internal(error.to_string()))?;
        let mut grpc = Grpc::new(self.grpc.clone());
        let responses = grpc
            .server_streaming(request, path, DynamicCodec(method.output()))
            .await?;
        Ok(responses.into_inner())
    }
}

/// Converts JSON into the request of a method. If possible, the error names the field that is wrong.
fn to_message(method: &MethodDescriptor, json: &Value) -> Result<DynamicMessage, Status> {
    let error = match DynamicMessage::deserialize(method.input(), json) {
        Ok(message) => return Ok(message),
        Err(error) => error,
    };
    let invalid = json
        .as_object()
        .and_then(|fields| find_invalid(&method.input(), fields));
    let Some(InvalidField { name, problem }) = invalid else {
        return Err(Status::invalid_argument(error.to_string()));
    };
    let failure = ApiError::new(ErrorReason::MalformedRequest, format!("{name}: {problem}"));
    Err(failure.with("field", name).into())
}

fn find_method(types: &DescriptorPool, call: &str) -> Option<MethodDescriptor> {
    let mut services = SERVICES.iter().filter_map(|name| types.get_service_by_name(name));
    services.find_map(|service| service.methods().find(|method| method.name() == call))
}

/// Builds a JSON response with unprintable characters escaped. People read curl's output in a terminal, which strings
/// from other clients could otherwise control.
fn json_response(message: &Value) -> impl IntoResponse + use<> {
    let content_type = [(header::CONTENT_TYPE, "application/json")];
    (content_type, printable_json(&message.to_string()))
}

/// Converts a message to JSON, including fields that have their default value.
fn to_json(message: &DynamicMessage) -> Value {
    let options = SerializeOptions::new()
        .skip_default_fields(false)
        .use_proto_field_name(true);
    // Never fails, because all messages can be converted.
    message
        .serialize_with_options(serde_json::value::Serializer, &options)
        .unwrap_or_default()
}
