// Works under a lock, with generated gRPC stubs. docs/guides/stubs.md explains the recipe.

#include <grpcpp/grpcpp.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <csignal>
#include <cstdlib>
#include <fstream>
#include <functional>
#include <iostream>
#include <iterator>
#include <optional>
#include <random>
#include <sstream>
#include <stdexcept>
#include <string>
#include <thread>
#include <vector>

#include "ticketlock/v1/service.grpc.pb.h"

namespace v1 = ticketlock::v1;
using namespace std::chrono_literals;

constexpr char kKey[] = "jobs/daily";
constexpr char kOwner[] = "ann";
// Well above the longest step. After a crash, others wait for up to this time.
constexpr int kTtlSeconds = 60;

std::atomic<bool> is_stopping = false;

void Work(int step, uint64_t token) {
  std::cout << "step " << step << " with token " << token << std::endl;
  std::this_thread::sleep_for(1s);  // Your work. It may block.
}

// Lets the present step end, because the lock must outlast the work.
void RequestStop(int) {
  is_stopping = true;
  std::signal(SIGINT, SIG_DFL);  // A second Ctrl-C ends the program.
}

void CheckStop() {
  if (is_stopping) throw std::runtime_error("stopped by a signal");
}

// Returns one of the variables that `ticketlock join` writes.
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

std::vector<std::string> ReadEndpoints() {
  std::string list = Variable("TICKETLOCK_ENDPOINT");
  std::replace(list.begin(), list.end(), ',', ' ');
  std::istringstream words(list);
  std::vector<std::string> endpoints(std::istream_iterator<std::string>(words), {});
  if (endpoints.empty()) endpoints.push_back("http://127.0.0.1:8476");
  return endpoints;
}

std::shared_ptr<grpc::Channel> Connect(const std::string& endpoint) {
  std::string address = endpoint;
  if (const size_t scheme_end = address.find("://"); scheme_end != std::string::npos) address.erase(0, scheme_end + 3);
  address = address.substr(0, address.find('/'));

  auto credentials = grpc::InsecureChannelCredentials();
  if (endpoint.find("https://") == 0) {
    grpc::SslCredentialsOptions tls;
    if (const std::string ca = Variable("TICKETLOCK_CA"); !ca.empty()) tls.pem_root_certs = ReadFile(ca);
    credentials = grpc::SslCredentials(tls);
  }
  return grpc::CreateChannel(address, credentials);
}

// Adds the access token, and a deadline for the connection and the whole call.
void SetOptions(grpc::ClientContext& context) {
  const std::string file = Variable("TICKETLOCK_TOKEN_FILE");
  std::string secret = file.empty() ? Variable("TICKETLOCK_TOKEN") : ReadFile(file);
  secret = secret.substr(0, secret.find_first_of("\r\n"));
  if (!secret.empty()) context.AddMetadata("authorization", "Bearer " + secret);
  context.set_deadline(std::chrono::system_clock::now() + 4s);
}

// Returns true if no retry can cure the error of a call.
bool IsFinal(const grpc::Status& status, const grpc::ClientContext& context) {
  switch (status.error_code()) {
    case grpc::UNAVAILABLE:
    case grpc::DEADLINE_EXCEEDED:
    case grpc::RESOURCE_EXHAUSTED:
      return false;
    default:
      // An error without a reason comes from the network or a proxy.
      return context.GetServerTrailingMetadata().count("ticketlock-reason") > 0;
  }
}

// Tries one server after the other for 30 s, and begins with the last good one.
void WithRetries(const std::function<grpc::Status(v1::LockService::Stub&, grpc::ClientContext*)>& call) {
  static std::vector<std::string> endpoints = ReadEndpoints();
  const auto give_up_at = std::chrono::steady_clock::now() + 30s;
  while (true) {
    v1::LockService::Stub locks(Connect(endpoints.front()));
    grpc::ClientContext context;
    SetOptions(context);
    const grpc::Status status = call(locks, &context);
    if (status.ok()) return;
    if (IsFinal(status, context) || std::chrono::steady_clock::now() > give_up_at) {
      throw std::runtime_error(status.error_message());
    }

    std::cerr << endpoints.front() << ": " << status.error_message() << std::endl;
    std::rotate(endpoints.begin(), endpoints.begin() + 1, endpoints.end());
    std::this_thread::sleep_for(500ms);
  }
}

// Returns the fencing token, or nothing if the stream ends while the request waits.
std::optional<uint64_t> AwaitGrant(const v1::LockRequest& request) {
  std::optional<uint64_t> token;
  WithRetries([&](auto& locks, auto* context) {
    auto stream = locks.Lock(context, request);
    bool is_queued = false;
    v1::LockResponse message;
    while (stream->Read(&message)) {
      if (message.has_granted()) {
        token = message.granted().fencing_token();
        return grpc::Status::OK;
      }
      if (message.has_refused()) {
        throw std::runtime_error("not acquired: " + v1::RefusedReason_Name(message.refused().reason()));
      }
      if (message.has_lost()) throw std::runtime_error("the lock was lost");
      is_queued = true;
    }
    const grpc::Status status = stream->Finish();
    return is_queued ? grpc::Status::OK : status;
  });
  return token;
}

// Waits for the lock, and returns its fencing token.
uint64_t Acquire(const std::string& request_id) {
  v1::LockRequest request;
  request.set_key(kKey);
  request.set_owner(kOwner);
  request.set_request_id(request_id);                  // A repeated request keeps its place or its lock.
  request.set_on_disconnect(v1::ON_DISCONNECT_GRACE);  // Both outlive the stream.
  request.set_client_renews(true);                     // The lock lasts until its lease ends.
  request.mutable_ttl()->set_seconds(kTtlSeconds);

  std::optional<uint64_t> token;
  while (!token) {
    CheckStop();
    token = AwaitGrant(request);
  }
  return *token;
}

// Confirms that the lock is still held, and starts a new lease.
void Renew(uint64_t token) {
  v1::RenewRequest request;
  v1::RenewItem* item = request.add_items();
  item->set_key(kKey);
  item->set_fencing_token(token);

  v1::RenewResponse response;
  WithRetries([&](auto& locks, auto* context) { return locks.Renew(context, request, &response); });
  if (response.results(0).status() != v1::RENEW_STATUS_RENEWED) throw std::runtime_error("the lock was lost");
}

// Releases the lock, or cancels the request if it still waits.
void Unlock(const std::string& request_id) {
  v1::UnlockRequest request;
  request.set_key(kKey);
  request.set_owner(kOwner);
  request.set_request_id(request_id);

  v1::UnlockResponse response;
  WithRetries([&](auto& locks, auto* context) { return locks.Unlock(context, request, &response); });
}

std::string NewRequestId() {
  std::random_device random;
  std::string id(16, '\0');
  for (char& byte : id) byte = static_cast<char>(random());
  return id;
}

void WorkUnderLock() {
  const std::string request_id = NewRequestId();
  try {
    const uint64_t token = Acquire(request_id);
    Renew(token);  // The grant can be old if this process has stalled.
    for (int step : {1, 2, 3}) {
      CheckStop();
      Work(step, token);
      Renew(token);
    }
  } catch (...) {
    Unlock(request_id);
    throw;
  }
  Unlock(request_id);
}

int main() {
  std::signal(SIGTERM, RequestStop);
  std::signal(SIGINT, RequestStop);
  try {
    WorkUnderLock();
  } catch (const std::exception& error) {
    std::cerr << error.what() << std::endl;
    return 1;
  }
}
