# Pushes COUNT jobs of 1.5 KB in one call, and prints the number of each job in the queue.
# Usage: sidekiq.rb URL QUEUE COUNT
require "sidekiq"
require "sidekiq/api"

url, queue, count = ARGV
Sidekiq.redis = {url: url}
arguments = Array.new(Integer(count)) { |number| [number, SecureRandom.hex(750)] }
Sidekiq::Client.push_bulk("class" => "Job", "queue" => queue, "args" => arguments)
Sidekiq::Queue.new(queue).each { |job| puts job.args.first }
