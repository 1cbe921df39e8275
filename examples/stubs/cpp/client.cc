// Works under a lock, with generated gRPC stubs. docs/guides/stubs.md explains the recipe.

#include <grpcpp/grpcpp.h>

#include <chrono>
#include <cstdlib>
#include <fstream>
#include <functional>
#include <iostream>
#include <iterator>
#include <stdexcept>
#include <string>
#include <thread>

#include "ticketlock/v1/service.grpc.pb.h"

namespace v1 = ticketlock::v1;
using namespace std::chrono_literals;

constexpr char kKey[] = "jobs/daily";
// Well above the longest step. After a crash, others wait for up to this time.
constexpr int kTtlSeconds = 60;

void Work(int step, uint64_t token) {
  std::cout << "step " << step << " with token " << token << std::endl;
  std::this_thread::sleep_for(1s);  // Your work. It may block.
}

std::string Variable(const char* name) {
  const char* value = std::getenv(name);
  const std::string text = value == nullptr ? "" : value;
  return text.substr(0, text.find('\r'));
}

std::string ReadFile(const std::string& path) {
  std::ifstream file(path);
  if (!file) throw std::runtime_error("cannot read " + path);
  std::string text(std::istreambuf_iterator<char>(file), {});
  if (text.find("\xEF\xBB\xBF") == 0) text.erase(0, 3);  // A byte order mark.
  return text;
}

// Uses the variables that `ticketlock join` writes, or else a local server.
std::shared_ptr<grpc::Channel> Connect() {
  std::string endpoints = Variable("TICKETLOCK_ENDPOINT");
  if (endpoints.empty()) endpoints = "http://127.0.0.1:8476";
  std::string address = endpoints.substr(0, endpoints.find(','));
  if (const size_t scheme_end = address.find("://"); scheme_end != std::string::npos) address.erase(0, scheme_end + 3);
  address = address.substr(0, address.find('/'));

  auto credentials = grpc::InsecureChannelCredentials();
  if (endpoints.find("https://") == 0) {
    grpc::SslCredentialsOptions tls;
    if (const std::string ca = Variable("TICKETLOCK_CA"); !ca.empty()) tls.pem_root_certs = ReadFile(ca);
    credentials = grpc::SslCredentials(tls);
  }

  // Without pings, Acquire would wait forever for a server that has gone silent.
  grpc::ChannelArguments keepalive;
  keepalive.SetInt("grpc.keepalive_time_ms", 10'000);
  keepalive.SetInt("grpc.keepalive_timeout_ms", 10'000);
  keepalive.SetInt("grpc.http2.ping_timeout_ms", 10'000);
  keepalive.SetInt("grpc.http2.max_pings_without_data", 0);
  return grpc::CreateCustomChannel(address, credentials, keepalive);
}

// Adds the access token to a call, if there is one.
void Authorize(grpc::ClientContext& context) {
  const std::string file = Variable("TICKETLOCK_TOKEN_FILE");
  std::string secret = file.empty() ? Variable("TICKETLOCK_TOKEN") : ReadFile(file);
  secret = secret.substr(0, secret.find_first_of("\r\n"));
  if (!secret.empty()) context.AddMetadata("authorization", "Bearer " + secret);
}

// Waits for the lock, and returns its fencing token.
uint64_t Acquire(v1::LockService::Stub& locks) {
  v1::LockRequest request;
  request.set_key(kKey);
  request.set_owner("ann");
  request.set_on_disconnect(v1::ON_DISCONNECT_LEASE);  // The lock outlives the stream.
  request.mutable_ttl()->set_seconds(kTtlSeconds);

  grpc::ClientContext context;
  Authorize(context);
  auto stream = locks.Lock(&context, request);
  v1::LockResponse message;
  while (stream->Read(&message)) {
    if (message.has_granted()) return message.granted().fencing_token();
    if (message.has_refused()) {
      throw std::runtime_error("not acquired: " + v1::RefusedReason_Name(message.refused().reason()));
    }
  }
  throw std::runtime_error("not acquired: " + stream->Finish().error_message());
}

// Tries a call for 30 s, because the connection can have broken during the work.
void WithRetries(const std::function<grpc::Status(grpc::ClientContext*)>& call) {
  const auto deadline = std::chrono::steady_clock::now() + 30s;
  while (true) {
    grpc::ClientContext context;
    Authorize(context);
    context.set_deadline(std::chrono::system_clock::now() + 5s);
    context.set_wait_for_ready(true);
    const grpc::Status status = call(&context);
    if (status.ok()) return;
    if (std::chrono::steady_clock::now() > deadline) throw std::runtime_error(status.error_message());
    std::this_thread::sleep_for(500ms);
  }
}

// Confirms that the lock is still held, and starts a new lease.
void Renew(v1::LockService::Stub& locks, uint64_t token) {
  v1::RenewRequest request;
  v1::RenewItem* item = request.add_items();
  item->set_key(kKey);
  item->set_fencing_token(token);

  v1::RenewResponse response;
  WithRetries([&](auto* context) { return locks.Renew(context, request, &response); });
  if (response.results(0).status() != v1::RENEW_STATUS_RENEWED) throw std::runtime_error("the lock was lost");
}

void Unlock(v1::LockService::Stub& locks, uint64_t token) {
  v1::UnlockRequest request;
  request.set_key(kKey);
  request.set_fencing_token(token);

  v1::UnlockResponse response;
  WithRetries([&](auto* context) { return locks.Unlock(context, request, &response); });
}

void WorkUnderLock(v1::LockService::Stub& locks) {
  const uint64_t token = Acquire(locks);
  try {
    Renew(locks, token);  // The grant can be old if this process has stalled.
    for (int step : {1, 2, 3}) {
      Work(step, token);
      Renew(locks, token);
    }
  } catch (...) {
    Unlock(locks, token);
    throw;
  }
  Unlock(locks, token);
}

int main() {
  try {
    v1::LockService::Stub locks(Connect());
    WorkUnderLock(locks);
  } catch (const std::exception& error) {
    std::cerr << error.what() << std::endl;
    return 1;
  }
}
