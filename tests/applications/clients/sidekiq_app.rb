# For `sidekiq --require`: a worker, and its producer as a Program of base.py.
class Job
  include Sidekiq::Worker
  sidekiq_options queue: ENV["QUEUE"]

  def perform(token) = File.write("ledger", "#{token}\n", mode: "a")
end

sentinels = ENV["ADDRESSES"].split(",").map { |address| %i[host port].zip(address.split(":")).to_h }
Redis.silence_deprecations = true
Sidekiq.logger = Sidekiq::Logger.new($stderr, level: :warn)
Sidekiq.redis = ENV["MODE"] == "Sentinel" ? {url: "redis://#{ENV["MASTER"]}", sentinels: sentinels} : {url: "redis://#{ENV["ADDRESSES"]}"}
Sidekiq.on(:startup) do
  Thread.new do
    puts "ready"
    $stdin.each_line do |line|
      Job.perform_async(line.split.last)
      puts "ok"
    rescue => error
      puts "#{error.class}: #{error.message}".tr("\n", " ")
    end
  end
end
