# Works under a lock, with generated gRPC stubs. docs/guides/stubs.md explains the recipe.

require "ticketlock/v1/service_services_pb"

V1 = Ticketlock::V1
KEY = "jobs/daily"
# Well above the longest step. After a crash, others wait for up to this time.
TTL_SECONDS = 60
# Without pings, `acquire` would wait forever for a server that has gone silent.
KEEPALIVE = {
  "grpc.keepalive_time_ms" => 10_000,
  "grpc.keepalive_timeout_ms" => 10_000,
  "grpc.http2.ping_timeout_ms" => 10_000,
  "grpc.http2.max_pings_without_data" => 0
}

def work(step, token)
  puts "step #{step} with token #{token}"
  $stdout.flush
  sleep 1 # Your work. It may block.
end

def variable(name)
  value = ENV.fetch(name, "").strip
  value unless value.empty?
end

# Uses the variables that `ticketlock join` writes, or else a local server.
def connect
  endpoints = variable("TICKETLOCK_ENDPOINT") || "http://127.0.0.1:8476"
  scheme, _, address = endpoints.split(",").first.chomp("/").rpartition("://")
  credentials = :this_channel_is_insecure
  if scheme == "https"
    ca = variable("TICKETLOCK_CA")
    credentials = GRPC::Core::ChannelCredentials.new(ca && File.read(ca))
  end
  V1::LockService::Stub.new(address, credentials, channel_args: KEEPALIVE)
end

# Returns the metadata with the access token, if there is one.
def authorization
  file = variable("TICKETLOCK_TOKEN_FILE")
  secret = file ? File.read(file, encoding: "bom|utf-8") : variable("TICKETLOCK_TOKEN")
  secret ? { "authorization" => "Bearer #{secret.strip}" } : {}
end

# Waits for the lock, and returns its fencing token.
def acquire(locks)
  request = V1::LockRequest.new(
    key: KEY,
    owner: "ann",
    on_disconnect: :ON_DISCONNECT_LEASE, # The lock outlives the stream.
    ttl: { seconds: TTL_SECONDS }
  )
  locks.lock(request, metadata: authorization).each do |message|
    return message.granted.fencing_token if message.granted
    raise "not acquired: #{message.refused.reason}" if message.refused
  end
  raise "not acquired: the stream has ended"
end

# Confirms that the lock is still held, and starts a new lease.
def renew(locks, token)
  request = V1::RenewRequest.new(items: [{ key: KEY, fencing_token: token }])
  response = with_retries { |deadline| locks.renew(request, metadata: authorization, deadline: deadline) }
  raise "the lock was lost" unless response.results[0].status == :RENEW_STATUS_RENEWED
end

# Tries a call for 30 s, because the connection can have broken during the work.
def with_retries
  deadline = Time.now + 30
  begin
    yield Time.now + 5
  rescue GRPC::BadStatus
    raise if Time.now > deadline

    sleep 0.5
    retry
  end
end

locks = connect
token = acquire(locks)
begin
  renew(locks, token) # The grant can be old if this process has stalled.
  (1..3).each do |step|
    work(step, token)
    renew(locks, token)
  end
ensure
  request = V1::UnlockRequest.new(key: KEY, fencing_token: token)
  with_retries { |deadline| locks.unlock(request, metadata: authorization, deadline: deadline) }
end
