# Sidekiq. A script takes the delayed jobs that are due.
require "sidekiq"

redis = {url: "redis://127.0.0.1:#{ENV.fetch("REDIS_PORT")}/0", network_timeout: 60}
Sidekiq.configure_client { |config| config.redis = redis }
Sidekiq.configure_server { |config| config.redis = redis }
Sidekiq.options[:poll_interval_average] = 0.5
Redis.silence_deprecations = true

def record(event, number)
  File.write("journal", "#{event} #{number}\n", mode: "a")
end

class Job
  include Sidekiq::Worker

  def perform(number)
    record("done", number)
  end
end

unless Sidekiq.server?
  $stdin.each_line do |line|
    number = line.to_i
    number % 3 == 1 ? Job.perform_in(1, number) : Job.perform_async(number)
    record("accepted", number)
  rescue => error
    warn error.full_message
    record("refused", number)
  end
end
