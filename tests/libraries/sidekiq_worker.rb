# For `sidekiq --require`. Enqueues a job for each key on standard input, and prints "ok" once it has run.
# The server is REDIS_URL, or the master that the addresses in SENTINELS name.
require "sidekiq/api"
require "stringio"
require "timeout"

PATIENCE_S = 30
RUNS = Thread::Queue.new
ERRORS = StringIO.new
SENTINELS = ENV["SENTINELS"]&.split(",")&.map { |address| %i[host port].zip(address.split(":")).to_h }

class Job
  include Sidekiq::Worker

  def perform(key) = RUNS << key
end

def enqueue(key)
  Job.perform_async(key)
rescue Redis::CannotConnectError
  raise unless SENTINELS
  sleep 0.05
  retry
end

def round(key)
  enqueue(key)
  raise "another job ran" unless RUNS.pop == key
  return if SENTINELS
  sleep 0.05 until Sidekiq::ProcessSet.new(false).any? { |process| process["pid"] == Process.pid }
  # A failed heartbeat is only logged.
  raise "Sidekiq logged an error" unless ERRORS.string.empty?
end

Redis.silence_deprecations = true
Sidekiq.logger = Sidekiq::Logger.new(ERRORS, level: :error)
Sidekiq.redis = {url: "redis://jobs", sentinels: SENTINELS} if SENTINELS
Sidekiq.on(:startup) do
  Thread.new do
    $stdin.each_line(chomp: true) do |key|
      Timeout.timeout(PATIENCE_S) { round(key) }
      puts "ok"
    end
    exit!(RUNS.empty?)
  rescue => error
    warn error.full_message, ERRORS.string
    exit!(false)
  end
end
