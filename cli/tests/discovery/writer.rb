# Writes with Sidekiq, as `it/discovery/lost_member.rs` describes.
require "sidekiq"
require "sidekiq/api"

redis = {url: "redis://mymaster", sentinels: ENV.fetch("HOSTS").split(",").map { |host| {host: host, port: 26379} }}
redis[:network_timeout] = 2 if ENV.key?("WITH_TIMEOUTS")
Sidekiq.configure_client { |config| config.redis = redis }
Sidekiq.configure_server { |config| config.redis = redis }
Redis.silence_deprecations = true

def record(line)
  File.write("sidekiq.journal", "#{line}\n", mode: "a")
end

class Job
  include Sidekiq::Worker

  def perform(number)
    record("done #{number}")
  end
end

unless Sidekiq.server?
  accepted = []
  (1..).each do |number|
    break if IO.select([$stdin], nil, nil, 0.05)
    # A worker that loses its connection during a pop loses that job, as with Redis. So a second queue has no worker.
    ["work", "kept"].each { |queue| Job.set(queue: queue).perform_async(number) }
    accepted << number
    record("accepted #{number} #{Process.clock_gettime(Process::CLOCK_MONOTONIC)}")
  rescue => error
    warn error.inspect
  end
  lost = accepted - Sidekiq::Queue.new("kept").map { |job| job.args.first }
  abort "lost: #{lost}" unless lost.empty?
end
