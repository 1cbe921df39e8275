//! Tests of gRPC reflection and health checks, which tools such as grpcurl use.

use std::assert_matches;

use prost::Message as _;
use test_support::server::{TestServer, start_server};
use test_support::wait::wait_until_async;
use ticketlock::internals::config::ServerConfig;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
use tonic_reflection::pb::v1alpha;

/// Sends one reflection request and returns the response.
async fn ask(server: &TestServer, question: MessageRequest) -> MessageResponse {
    let mut client = ServerReflectionClient::new(server.channel().await);
    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(question),
    };
    let mut answers = client
        .server_reflection_info(tokio_stream::once(request))
        .await
        .expect("open")
        .into_inner();
    answers
        .message()
        .await
        .expect("no error")
        .and_then(|answer| answer.message_response)
        .expect("an answer")
}

/// Goal: reflection lists all services.
#[tokio::test]
async fn lists_every_service() {
    let server = start_server(ServerConfig::default()).await;
    let answer = ask(&server, MessageRequest::ListServices(String::new())).await;
    let MessageResponse::ListServicesResponse(services) = answer else {
        panic!("a list, not {answer:?}")
    };
    let names: Vec<String> = services.service.into_iter().map(|service| service.name).collect();
    for name in [
        "ticketlock.v1.LockService",
        "ticketlock.v1.AdminService",
        "grpc.health.v1.Health",
    ] {
        assert!(names.iter().any(|listed| listed == name), "{name} in {names:?}");
    }
}

/// Goal: reflection also describes imported types, so that tools can print durations.
#[tokio::test]
async fn resolves_duration() {
    let server = start_server(ServerConfig::default()).await;
    let question = MessageRequest::FileContainingSymbol("google.protobuf.Duration".into());
    let answer = ask(&server, question).await;
    let MessageResponse::FileDescriptorResponse(files) = answer else {
        panic!("files, not {answer:?}")
    };
    let bytes = files.file_descriptor_proto.first().expect("a file");
    let file = prost_types::FileDescriptorProto::decode(bytes.as_slice()).expect("a descriptor");
    assert_eq!(file.package(), "google.protobuf");
    assert!(file.message_type.iter().any(|message| message.name() == "Duration"));
}

/// Goal: tools can print the reason of an error, which is in a type that no .proto file imports.
#[tokio::test]
async fn resolves_error_details() {
    let server = start_server(ServerConfig::default()).await;
    for name in ["google.rpc.ErrorInfo", "google.rpc.RetryInfo"] {
        let answer = ask(&server, MessageRequest::FileContainingSymbol(name.into())).await;
        assert_matches!(answer, MessageResponse::FileDescriptorResponse(_));
    }
}

/// Goal: the server also supports the older version v1alpha of the reflection protocol.
#[tokio::test]
async fn answers_v1alpha() {
    use v1alpha::server_reflection_client::ServerReflectionClient as Client;
    use v1alpha::server_reflection_request::MessageRequest as Question;
    let server = start_server(ServerConfig::default()).await;
    let mut client = Client::new(server.channel().await);
    let message_request = Some(Question::FileContainingSymbol("ticketlock.v1.LockRequest".into()));
    let request = v1alpha::ServerReflectionRequest {
        host: String::new(),
        message_request,
    };
    let mut answers = client
        .server_reflection_info(tokio_stream::once(request))
        .await
        .expect("open")
        .into_inner();
    assert!(
        answers
            .message()
            .await
            .expect("no error")
            .is_some_and(|answer| answer.message_response.is_some())
    );
}

/// Goal: the health service reports the status of the whole server and of each service.
#[tokio::test]
async fn health_serves() {
    let server = start_server(ServerConfig::default()).await;
    let mut client = tonic_health::pb::health_client::HealthClient::new(server.channel().await);
    for name in ["", "ticketlock.v1.LockService", "ticketlock.v1.AdminService"] {
        let request = tonic_health::pb::HealthCheckRequest { service: name.into() };
        let is_serving = async || {
            let answer = client.check(request.clone()).await;
            answer.is_ok_and(|answer| answer.get_ref().status() == ServingStatus::Serving)
        };
        wait_until_async(&format!("the service {name:?} is healthy"), is_serving).await;
    }
}
