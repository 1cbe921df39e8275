# Works under a lock, with generated gRPC stubs. docs/guides/stubs.md explains the recipe.

require "securerandom"
require "ticketlock/v1/service_services_pb"

V1 = Ticketlock::V1
KEY = "jobs/daily"
OWNER = "ann"
# Well above the longest step. After a crash, others wait for up to this time.
TTL_SECONDS = 60
TEMPORARY_ERRORS = [GRPC::Unavailable, GRPC::DeadlineExceeded, GRPC::ResourceExhausted]

def work(step, token)
  puts "step #{step} with token #{token}"
  $stdout.flush
  sleep 1 # Your work. It may block.
end

def check_stop
  abort "stopped by a signal" if $is_stopping
end

# Returns one of the variables that `ticketlock join` writes.
def variable(name)
  value = ENV.fetch(name, "").strip
  value unless value.empty?
end

# Yields stubs with a new connection, and closes it afterwards.
def connect(endpoint)
  scheme, _, address = endpoint.strip.chomp("/").rpartition("://")
  credentials = :this_channel_is_insecure
  if scheme == "https"
    ca = variable("TICKETLOCK_CA")
    credentials = GRPC::Core::ChannelCredentials.new(ca && File.read(ca))
  end
  channel = GRPC::Core::Channel.new(address, {}, credentials)
  yield V1::LockService::Stub.new(address, credentials, channel_override: channel)
ensure
  channel&.close
end

# Returns the access token, and a deadline for the connection and the whole call.
def options
  file = variable("TICKETLOCK_TOKEN_FILE")
  secret = file ? File.read(file, encoding: "bom|utf-8") : variable("TICKETLOCK_TOKEN")
  metadata = secret ? { "authorization" => "Bearer #{secret.strip}" } : {}
  { metadata: metadata, deadline: Time.now + 4 }
end

# Tries one server after the other for 30 s, and begins with the last good one.
def with_retries(&call)
  give_up_at = Time.now + 30
  begin
    connect($endpoints.first, &call)
  rescue GRPC::BadStatus => error
    # An error without a reason comes from the network or a proxy.
    is_from_server = error.metadata.key?("ticketlock-reason")
    is_final = is_from_server && !TEMPORARY_ERRORS.include?(error.class)
    raise if is_final || Time.now > give_up_at

    warn "#{$endpoints.first}: #{error.details}"
    $endpoints.rotate!
    sleep 0.5
    retry
  end
end

# Returns the fencing token, or nil if the stream ends while the request waits.
def await_grant(locks, request)
  is_queued = false
  locks.lock(request, **options).each do |message|
    return message.granted.fencing_token if message.granted
    raise "not acquired: #{message.refused.reason}" if message.refused
    raise "the lock was lost" if message.lost

    is_queued = true
  end
  nil
rescue GRPC::BadStatus
  raise unless is_queued
end

# Confirms that the lock is still held, and starts a new lease.
def renew(token)
  request = V1::RenewRequest.new(items: [{ key: KEY, fencing_token: token }])
  response = with_retries { |locks| locks.renew(request, **options) }
  raise "the lock was lost" unless response.results[0].status == :RENEW_STATUS_RENEWED
end

$endpoints = (variable("TICKETLOCK_ENDPOINT") || "http://127.0.0.1:8476").split(",")
request = V1::LockRequest.new(
  key: KEY,
  owner: OWNER,
  request_id: SecureRandom.bytes(16), # A repeated request keeps its place or its lock.
  on_disconnect: :ON_DISCONNECT_GRACE, # Both outlive the stream.
  client_renews: true, # The lock lasts until its lease ends.
  ttl: { seconds: TTL_SECONDS }
)
# A signal lets the present step end, because the lock must outlast the work.
$is_stopping = false
trap("TERM") { $is_stopping = true }
begin
  token = nil
  while token.nil?
    check_stop
    token = with_retries { |locks| await_grant(locks, request) }
  end
  renew(token) # The grant can be old if this process has stalled.
  (1..3).each do |step|
    check_stop
    work(step, token)
    renew(token)
  end
ensure
  # This releases the lock, or cancels the request if it still waits.
  unlock = V1::UnlockRequest.new(key: KEY, owner: OWNER, request_id: request.request_id)
  with_retries { |locks| locks.unlock(unlock, **options) }
end
