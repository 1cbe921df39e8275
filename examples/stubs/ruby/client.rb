# Runs code under a lock, using generated gRPC stubs. docs/guides/stubs.md explains the recipe.
#
# Copy everything above `main` into your application, and call `with_lock`.

require "securerandom"
require "socket"
require "ticketlock/v1/service_services_pb"

V1 = Ticketlock::V1
TTL_SECONDS = 60 # Well above the longest step. A crash blocks the key for this long.
TEMPORARY = [GRPC::Unavailable, GRPC::DeadlineExceeded, GRPC::ResourceExhausted, GRPC::Aborted]

# The lock was lost, or no server confirmed it.
class LockError < StandardError; end

# The block has not started, so the call is safe to retry.
class NotAcquired < LockError; end

# The server has ended the request, so there is nothing to withdraw.
class Refused < LockError; end

# Waits up to `timeout` seconds for the lock, then yields `token, renew` and returns the block's result. Thread-safe.
#
# The block must call `renew` between its steps, and should stop if that returns an operator's revoke request.
# To stop waiting early, raise an exception in `check_stop`. Waiters see `metadata`, such as a `traceparent`.
def with_lock(key, timeout: 90, check_stop: -> {}, metadata: {})
  token = acquire(key, metadata, now + timeout, check_stop)
  begin
    yield token, -> { renew(key, token) }
  rescue Exception
    has_failed = true
    raise
  ensure
    # Checking here also covers a block that exits with `return`, `break` or `throw`.
    begin
      # With these fields, a retry gets RELEASED only if this unlock released the lock.
      result = unlock(key: key, fencing_token: token, unlock_id: SecureRandom.bytes(16))
      raise LockError, "the lock was lost" unless result == :UNLOCK_RESULT_RELEASED
    rescue LockError
      raise unless has_failed || Thread.current.status == "aborting"
    end
  end
end

# Resends the request until it is granted, and returns the fencing token.
def acquire(key, metadata, deadline, check_stop)
  started = now
  # Never share a request ID between acquisitions: they would all get the same lock.
  ids = { key: key, owner: "#{Socket.gethostname}:#{Process.pid}", request_id: SecureRandom.bytes(16) }
  token = nil
  blocker = nil
  while token.nil?
    token = call(deadline) do |locks, options|
      check_stop.call
      await_grant(locks, options, { **ids, metadata: metadata }, deadline) { |obstacle| blocker = describe(obstacle) }
    end
  end
  renew(key, token, deadline) if now - started >= [1, TTL_SECONDS / 10.0].min # A late grant may be stale.
  check_stop.call
  is_acquired = true
  token
rescue LockError => error
  raise NotAcquired, "not acquired: #{error.message}#{" (#{blocker})" if blocker}"
ensure
  # If the cleanup takes longer, it continues in the background.
  Thread.new { withdraw(ids) }.join(0.25) unless is_acquired || error.is_a?(Refused)
end

# Returns the fencing token, or nil if the stream ends while the request is queued. Yields what blocks the request.
def await_grant(locks, options, fields, deadline)
  request = V1::LockRequest.new(
    **fields,
    on_disconnect: :ON_DISCONNECT_GRACE, # A resend keeps the queue position.
    client_renews: true, # A held lock lasts until its lease expires.
    ttl: duration(TTL_SECONDS),
    wait_timeout: duration(deadline - now - 0.1)
  )
  stream = locks.lock(request, return_op: true, **options)
  is_queued = false
  stream.execute.each do |event|
    yield V1::Obstacle.new(holder: event.queued.holder) if event.queued&.holder
    yield event.refused.obstacle if event.refused&.obstacle
    yield V1::Obstacle.new if event.granted || event.lost
    return event.granted.fencing_token if event.granted
    raise Refused, event.refused.reason.to_s if event.refused
    raise LockError, "the lock was lost" if event.lost

    is_queued = true
  end
  nil
rescue GRPC::BadStatus
  raise unless is_queued
rescue GRPC::Core::CallError
  # grpc 1.51 raises this instead of a status if an open connection fails or the deadline expires before the first response.
  raise GRPC::Unavailable, "no response" unless is_queued
ensure
  stream&.cancel
end

# Says what blocks a request. The server hides owners from clients that may not inspect the key.
def describe(obstacle)
  case obstacle.kind
  when :holder
    text = "held by #{owner_name(obstacle.holder)} with fencing token #{obstacle.holder.fencing_token}"
    trace = obstacle.holder.metadata["traceparent"]
    trace&.match?(/\A[0-9a-f-]+\z/) ? "#{text}; traceparent=#{trace}" : text
  when :waiter then "queued behind #{owner_name(obstacle.waiter)}"
  when :lock_delay_left then "blocked by an earlier lock's lock_delay or min_hold"
  when :operator then "#{obstacle.operator.by}: #{obstacle.operator.message}"
  end
end

def owner_name(client)
  client.owner.empty? ? "another client" : client.owner
end

def renew(key, token, deadline = Float::INFINITY)
  request = V1::RenewRequest.new(items: [{ key: key, fencing_token: token }])
  response = call(deadline) { |locks, options| locks.renew(request, **options) }
  raise LockError, "the lock was lost" unless response.results[0].status == :RENEW_STATUS_RENEWED

  response.results[0].revoke_requested
end

def unlock(fields)
  call { |locks, options| locks.unlock(V1::UnlockRequest.new(**fields), **options) }.result
end

# Cancels a request that may be queued, granted or still on its way.
def withdraw(ids)
  # On a busy server, `Unlock` can overtake the request by seconds.
  [0, 0.1, 4].each do |pause|
    sleep pause
    break unless unlock(ids) == :UNLOCK_RESULT_NOT_FOUND
  end
rescue StandardError
  nil
end

# Tries the servers in turn until the deadline, but for at most 35 s.
def call(deadline = Float::INFINITY)
  deadline = [deadline, now + 35].min
  loop do
    timeout = [4, deadline - now].min
    options = { deadline: Time.now + timeout, metadata: headers }
    connection = MUTEX.synchronize do
      # Proxies allow as few as 100 calls per connection. More would block `Unlock`.
      free = CONNECTIONS.find { |open| open.calls < 50 } || connect
      free.calls += 1
      free
    end
    begin
      return yield connection.locks, options
    rescue GRPC::BadStatus => error
      problem = "#{connection.endpoint}: #{error.details}"
      # An error without a reason comes from the network or a proxy.
      raise LockError, error.details if error.metadata.key?("ticketlock-reason") && !TEMPORARY.include?(error.class)

      if now + 0.2 >= deadline
        # Spares the next call a silent server. A shorter attempt proves nothing.
        move_on(connection, problem) if timeout >= 0.5
        raise LockError, problem
      end
    ensure
      MUTEX.synchronize do
        connection.calls -= 1
        close_if_unused(connection)
      end
    end

    sleep 0.2
    move_on(connection, problem)
  end
end

# Switches to the next endpoint, unless another thread already has.
def move_on(failed, problem)
  MUTEX.synchronize do
    next unless CONNECTIONS.any? { |open| open.equal?(failed) }

    warn problem
    CONNECTIONS.slice!(0..).each { |replaced| close_if_unused(replaced) }
    ENDPOINTS.rotate!
  end
end

# Closes a replaced connection after its last call. It would otherwise keep reconnecting until it is garbage collected.
def close_if_unused(connection)
  connection.channel.close if connection.calls.zero? && CONNECTIONS.none? { |open| open.equal?(connection) }
end

def connect
  endpoint = ENDPOINTS.first.strip.chomp("/")
  scheme, _, address = endpoint.rpartition("://")
  credentials = :this_channel_is_insecure
  if scheme == "https"
    ca = variable("TICKETLOCK_CA")
    credentials = GRPC::Core::ChannelCredentials.new(ca && File.read(ca))
  end
  # Without this option, all channels to an address share one TCP connection.
  channel = GRPC::Core::Channel.new(address, { "grpc.use_local_subchannel_pool" => 1 }, credentials)
  locks = V1::LockService::Stub.new(address, credentials, channel_override: channel)
  CONNECTIONS.push(Connection.new(endpoint, channel, locks, 0)).last
end

def headers
  file = variable("TICKETLOCK_TOKEN_FILE")
  secret = file ? File.read(file, encoding: "bom|utf-8").strip : variable("TICKETLOCK_TOKEN")
  secret ? { "authorization" => "Bearer #{secret}" } : {}
end

def variable(name)
  value = ENV.fetch(name, "").strip
  value unless value.empty?
end

def duration(seconds)
  whole, fraction = seconds.clamp(0, 1e9).divmod(1)
  { seconds: whole, nanos: (fraction * 1e9).floor }
end

def now
  Process.clock_gettime(Process::CLOCK_MONOTONIC)
end

Connection = Struct.new(:endpoint, :channel, :locks, :calls)
ENDPOINTS = (variable("TICKETLOCK_ENDPOINT") || "http://127.0.0.1:8476").split(",")
CONNECTIONS = [] # All lead to the first endpoint.
MUTEX = Mutex.new

def main
  # A signal lets the current step finish, because the lock must outlast the work.
  is_stopping = false
  trap("TERM") { is_stopping = true }
  check_stop = -> { abort "stopped by a signal" if is_stopping }

  work = proc do |token, renew|
    (1..3).each do |step|
      if step > 1
        check_stop.call
        revoke = renew.call
        abort "stopped for #{revoke.by}: #{revoke.reason}" if revoke
      end
      puts "step #{step} with token #{token}"
      $stdout.flush
      sleep 1 # Your work. It may block.
    end
  end

  with_lock("jobs/daily", check_stop: check_stop, &work)
end

main if __FILE__ == $PROGRAM_NAME
