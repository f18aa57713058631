# For `sidekiq --require`. Enqueues JOBS empty jobs at REDIS_URL one by one, runs them, and prints the seconds.
JOBS = Integer(ENV.fetch("JOBS"))
RUNS = Thread::Queue.new

class Job
  include Sidekiq::Worker

  def perform(number) = RUNS << number
end

def now = Process.clock_gettime(Process::CLOCK_MONOTONIC)

def fail_with(message)
  warn message
  exit!(false)
end

Redis.silence_deprecations = true
Sidekiq.logger = Sidekiq::Logger.new(File.open(File::NULL, "w"), level: :info)
Sidekiq.error_handlers << ->(error, _) { fail_with(error.full_message) }
# The worker's threads start after this hook.
Sidekiq.on(:startup) do
  began = now
  JOBS.times { |number| Job.perform_async(number) }
  Thread.new do
    numbers = Array.new(JOBS) { RUNS.pop }
    puts now - began
    $stdout.flush
    fail_with("a job ran twice") unless numbers.uniq.size == JOBS
    exit!(true)
  end
end
