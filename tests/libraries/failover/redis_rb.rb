# redis-rb as a Program of libraries.py.
require "json"
require "redis"

$stdout.sync = true
client = role = nil
$stdin.each_line do |line|
  request = JSON.parse(line, symbolize_names: true)
  if (keys = request[:keys])
    client.mapped_mset(keys.zip(keys).to_h) if role == "master"
    puts({values: client.mget(keys), port: client.connection[:port]}.to_json)
  else
    client&.close
    role = request[:role]
    sentinels = request[:sentinels].map { |port| {host: request[:host], port: port} }
    client = Redis.new(url: "redis://#{request[:name]}", sentinels: sentinels, **request.slice(:role, :password, :timeout).compact)
    puts "{}"
  end
rescue Redis::BaseConnectionError => error
  puts({lost: error.message}.to_json)
end
