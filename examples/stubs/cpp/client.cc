// Runs code under a lock, using generated gRPC stubs. docs/guides/stubs.md explains the recipe.
//
// Copy everything up to and including `WithLock` into your application, and call that function.

#include <google/protobuf/util/time_util.h>
#include <grpcpp/grpcpp.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <csignal>
#include <cstdlib>
#include <fstream>
#include <functional>
#include <future>
#include <iostream>
#include <iterator>
#include <map>
#include <memory>
#include <mutex>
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
using Clock = std::chrono::steady_clock;
using RenewFunction = std::function<std::optional<v1::RevokeRequested>()>;

constexpr int kTtlSeconds = 60;  // Well above the longest step. A crash blocks the key for this long.

// The lock was lost, or no server confirmed it.
struct LockError : std::runtime_error {
  using std::runtime_error::runtime_error;
};

// The work has not started, so the call is safe to retry.
struct NotAcquired : LockError {
  using LockError::LockError;
};

// The server has ended the request, so there is nothing to withdraw.
struct Refused : LockError {
  using LockError::LockError;
};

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

std::string Endpoint(size_t number) {
  std::string list = Variable("TICKETLOCK_ENDPOINT");
  std::replace(list.begin(), list.end(), ',', ' ');
  std::istringstream words(list);
  const std::vector<std::string> endpoints(std::istream_iterator<std::string>(words), {});
  return endpoints.empty() ? "http://127.0.0.1:8476" : endpoints[number % endpoints.size()];
}

std::shared_ptr<v1::LockService::Stub> Connect(std::string endpoint) {
  auto credentials = grpc::InsecureChannelCredentials();
  if (endpoint.find("https://") == 0) {
    grpc::SslCredentialsOptions tls;
    if (const std::string ca = Variable("TICKETLOCK_CA"); !ca.empty()) tls.pem_root_certs = ReadFile(ca);
    credentials = grpc::SslCredentials(tls);
  }
  if (const size_t scheme_end = endpoint.find("://"); scheme_end != std::string::npos) endpoint.erase(0, scheme_end + 3);

  // Without this option, all channels to an address share one TCP connection.
  grpc::ChannelArguments settings;
  settings.SetInt(GRPC_ARG_USE_LOCAL_SUBCHANNEL_POOL, 1);
  return v1::LockService::NewStub(grpc::CreateCustomChannel(endpoint.substr(0, endpoint.find('/')), credentials, settings));
}

void AddAccessToken(grpc::ClientContext& context) {
  const std::string file = Variable("TICKETLOCK_TOKEN_FILE");
  std::string secret = file.empty() ? Variable("TICKETLOCK_TOKEN") : ReadFile(file);
  secret = secret.substr(0, secret.find_first_of("\r\n"));
  if (!secret.empty()) context.AddMetadata("authorization", "Bearer " + secret);
}

bool IsTemporary(grpc::StatusCode code, const grpc::ClientContext& context) {
  // An error without a reason comes from the network or a proxy.
  return code == grpc::UNAVAILABLE || code == grpc::DEADLINE_EXCEEDED || code == grpc::RESOURCE_EXHAUSTED ||
         code == grpc::ABORTED || context.GetServerTrailingMetadata().count("ticketlock-reason") == 0;
}

// Tries the servers in turn until the deadline, but for at most 35 s.
void Call(const std::function<grpc::Status(v1::LockService::Stub&, grpc::ClientContext*)>& send,
          Clock::time_point deadline = Clock::time_point::max()) {
  static std::mutex mutex;
  static size_t failovers = 0;  // Selects the endpoint of all `connections`.
  // Never destroyed, because gRPC may already have shut down when static destructors run.
  static auto& connections = *new std::vector<std::shared_ptr<v1::LockService::Stub>>;
  const auto move_on = [](size_t failed, const std::string& problem) {
    const std::lock_guard guard(mutex);
    if (failovers != failed) return;  // Another thread has moved on.
    std::cerr << problem + "\n";
    connections.clear();  // Each one closes after its last call.
    ++failovers;
  };

  deadline = std::min(deadline, Clock::now() + 35s);
  while (true) {
    std::unique_lock guard(mutex);
    // Proxies allow as few as 100 calls per connection. More would block `Unlock`.
    const auto free = std::find_if(connections.begin(), connections.end(), [](auto& open) { return open.use_count() <= 50; });
    const auto locks = free != connections.end() ? *free : connections.emplace_back(Connect(Endpoint(failovers)));
    const size_t number = failovers;
    guard.unlock();

    grpc::ClientContext context;
    AddAccessToken(context);
    const auto timeout = std::min<Clock::duration>(4s, deadline - Clock::now());
    context.set_deadline(std::chrono::system_clock::now() + timeout);
    const grpc::Status status = send(*locks, &context);
    if (status.ok()) return;
    if (!IsTemporary(status.error_code(), context)) throw LockError(status.error_message());
    const std::string problem = Endpoint(number) + ": " + status.error_message();
    if (Clock::now() + 200ms >= deadline) {
      // Spares the next call a silent server. A shorter attempt proves nothing.
      if (timeout >= 500ms) move_on(number, problem);
      throw LockError(problem);
    }

    std::this_thread::sleep_for(200ms);
    move_on(number, problem);
  }
}

std::optional<v1::RevokeRequested> Renew(const std::string& key, uint64_t token,
                                         Clock::time_point deadline = Clock::time_point::max()) {
  v1::RenewRequest request;
  v1::RenewItem* item = request.add_items();
  item->set_key(key);
  item->set_fencing_token(token);
  v1::RenewResponse response;
  Call([&](auto& locks, auto* context) { return locks.Renew(context, request, &response); }, deadline);
  const v1::RenewResult& result = response.results(0);
  if (result.status() != v1::RENEW_STATUS_RENEWED) throw LockError("the lock was lost");
  if (result.has_revoke_requested()) return result.revoke_requested();
  return std::nullopt;
}

v1::UnlockResult Unlock(const v1::UnlockRequest& request) {
  v1::UnlockResponse response;
  Call([&](auto& locks, auto* context) { return locks.Unlock(context, request, &response); });
  return response.result();
}

// Cancels a request that may be queued, granted or still on its way. After 250 ms, it continues in the background.
void Withdraw(const v1::LockRequest& lock) {
  v1::UnlockRequest request;
  request.set_key(lock.key());
  request.set_owner(lock.owner());
  request.set_request_id(lock.request_id());
  std::packaged_task<void()> cleanup([request] {
    // On a busy server, `Unlock` can overtake the request by seconds.
    for (const auto pause : {0ms, 100ms, 4000ms}) {
      std::this_thread::sleep_for(pause);
      if (Unlock(request) != v1::UNLOCK_RESULT_NOT_FOUND) return;
    }
  });
  const std::future<void> done = cleanup.get_future();
  std::thread(std::move(cleanup)).detach();
  done.wait_for(250ms);
}

// The server hides owners from clients that may not inspect the key.
std::string OwnerName(const std::string& owner) { return owner.empty() ? "another client" : owner; }

std::string Describe(const v1::Holder& holder) {
  const std::string text = "held by " + OwnerName(holder.owner()) + " with fencing token " + std::to_string(holder.fencing_token());
  const std::string trace = holder.metadata().contains("traceparent") ? holder.metadata().at("traceparent") : "";
  const bool has_trace = !trace.empty() && trace.find_first_not_of("0123456789abcdef-") == std::string::npos;
  return has_trace ? text + "; traceparent=" + trace : text;
}

std::string Describe(const v1::Obstacle& obstacle) {
  if (obstacle.has_holder()) return Describe(obstacle.holder());
  if (obstacle.has_waiter()) return "queued behind " + OwnerName(obstacle.waiter().owner());
  if (obstacle.has_lock_delay_left()) return "blocked by an earlier lock's lock_delay or min_hold";
  if (obstacle.has_operator_()) return obstacle.operator_().by() + ": " + obstacle.operator_().message();
  return "";
}

// Resends the request until it is granted, and returns the fencing token. Keeps what blocks the request in `blocker`.
uint64_t Acquire(v1::LockRequest request, Clock::duration timeout, const std::function<void()>& check_stop, std::string& blocker) {
  const auto started = Clock::now();
  const auto deadline = started + timeout;
  uint64_t token = 0;
  const auto await_grant = [&](auto& locks, auto* context) {
    check_stop();
    const auto left = std::max<std::chrono::nanoseconds>(0s, deadline - Clock::now() - 100ms);
    *request.mutable_wait_timeout() = google::protobuf::util::TimeUtil::NanosecondsToDuration(left.count());
    auto stream = locks.Lock(context, request);
    bool is_queued = false;
    for (v1::LockResponse event; stream->Read(&event); is_queued = true) {
      if (event.queued().has_holder()) blocker = Describe(event.queued().holder());
      if (event.refused().has_obstacle()) blocker = Describe(event.refused().obstacle());
      if (event.has_granted() || event.has_lost()) blocker.clear();
      if (event.has_refused()) throw Refused(v1::RefusedReason_Name(event.refused().reason()));
      if (event.has_lost()) throw LockError("the lock was lost");
      if (event.has_granted()) {
        token = event.granted().fencing_token();
        context->TryCancel();
        return grpc::Status::OK;
      }
    }
    const grpc::Status status = stream->Finish();
    return is_queued ? grpc::Status::OK : status;
  };

  while (token == 0) Call(await_grant, deadline);
  // A late grant may be stale.
  if (Clock::now() - started >= std::min(1000ms, kTtlSeconds * 100ms)) Renew(request.key(), token, deadline);
  check_stop();
  return token;
}

std::string NewId() {
  std::random_device random;
  std::string id(16, '\0');
  for (char& byte : id) byte = static_cast<char>(random());
  return id;
}

// Waits up to `timeout` for the lock, and then calls `work`. Thread-safe.
//
// `work` must call `renew` between its steps, and should stop if that returns an operator's revoke request.
// To stop waiting early, throw an exception in `check_stop`. Waiters see `metadata`, such as a `traceparent`.
void WithLock(const std::string& key, const std::function<void(uint64_t token, const RenewFunction& renew)>& work,
              Clock::duration timeout = 90s, const std::function<void()>& check_stop = [] {},
              const std::map<std::string, std::string>& metadata = {}) {
  char host[128] = {};
  gethostname(host, sizeof host - 1);
  v1::LockRequest request;
  request.set_key(key);
  request.set_owner(std::string(host) + ":" + std::to_string(getpid()));
  request.set_request_id(NewId());                     // Acquisitions that share an ID all get the same lock.
  request.set_on_disconnect(v1::ON_DISCONNECT_GRACE);  // A resend keeps the queue position.
  request.set_client_renews(true);                     // A held lock lasts until its lease expires.
  request.mutable_ttl()->set_seconds(kTtlSeconds);
  request.mutable_metadata()->insert(metadata.begin(), metadata.end());
  uint64_t token = 0;
  std::string blocker;
  try {
    token = Acquire(request, timeout, check_stop, blocker);
  } catch (const LockError& error) {
    if (dynamic_cast<const Refused*>(&error) == nullptr) Withdraw(request);
    throw NotAcquired(std::string("not acquired: ") + error.what() + (blocker.empty() ? "" : " (" + blocker + ")"));
  } catch (...) {
    Withdraw(request);
    throw;
  }

  // With these fields, a retry gets RELEASED only if this unlock released the lock.
  v1::UnlockRequest held;
  held.set_key(key);
  held.set_fencing_token(token);
  held.set_unlock_id(NewId());
  try {
    work(token, [&] { return Renew(key, token); });
  } catch (...) {
    try {
      Unlock(held);
    } catch (const LockError&) {  // Keeps the exception of `work`.
    }
    throw;
  }
  if (Unlock(held) != v1::UNLOCK_RESULT_RELEASED) throw LockError("the lock was lost");
}

std::atomic<bool> is_stopping = false;

// Lets the current step finish, because the lock must outlast the work.
void RequestStop(int) {
  is_stopping = true;
  std::signal(SIGINT, SIG_DFL);  // A second Ctrl-C exits immediately.
}

void CheckStop() {
  if (is_stopping) throw std::runtime_error("stopped by a signal");
}

void RunSteps(uint64_t token, const RenewFunction& renew) {
  for (int step : {1, 2, 3}) {
    if (step > 1) {
      CheckStop();
      if (const auto revoke = renew()) throw std::runtime_error("stopped for " + revoke->by() + ": " + revoke->reason());
    }
    std::cout << "step " << step << " with token " << token << std::endl;
    std::this_thread::sleep_for(1s);  // Your work. It may block.
  }
}

int main() {
  std::signal(SIGTERM, RequestStop);
  std::signal(SIGINT, RequestStop);
  try {
    WithLock("jobs/daily", RunSteps, 90s, CheckStop);
  } catch (const std::exception& error) {
    std::cerr << error.what() << std::endl;
    return 1;
  }
}
