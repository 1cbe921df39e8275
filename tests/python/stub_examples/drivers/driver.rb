# Requires the example. See driver.py.

require_relative "client"

def run(name, key, timeout, gate)
  started = now
  outcome = "ok"
  begin
    with_lock(key, timeout: timeout.to_f, metadata: { "traceparent" => ENV.fetch("TRACEPARENT") }) do |token, renew|
      renew.call
      $stdout.write "enter #{name} #{token}\n"
      sleep 0.01
      sleep 0.01 until File.exist?(gate)
      $stdout.write "leave #{name}\n"
    end
  rescue StandardError => error
    outcome = error.is_a?(NotAcquired) ? "not-acquired" : "failed"
  end
  $stdout.write "done #{name} #{outcome} #{(now - started).round(3)} #{error}\n"
end

$stdout.sync = true
$stdin.each_line { |line| Thread.new { run(*line.split) } }
