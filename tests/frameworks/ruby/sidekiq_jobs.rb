# Sidekiq. python/count_jobs.py describes the ledger.

exec("sidekiq", "--concurrency", "2", "--require", File.expand_path(__FILE__)) if ARGV == ["work"]

require "sidekiq"
require "sidekiq/api"

ENV["REDIS_PROVIDER"] = "CREMA_URL"
Redis.silence_deprecations = true if defined?(Redis)
settings = Sidekiq::VERSION.to_i < 7 ? Sidekiq.options : Sidekiq.default_configuration
settings[:poll_interval_average] = 1

def record(event, number)
  File.write("ledger", "#{event} #{number} #{ENV.fetch('CREMA_PROCESS')}\n", mode: "a")
end

class Job
  include Sidekiq::Worker
  sidekiq_retry_in { 1 }

  def perform(number)
    if number % 10 == 7 && !File.read("ledger").include?("failed #{number} ")
      record("failed", number)
      raise "wanted"
    end
    sleep 0.02
    record("done", number)
  end
end

unless Sidekiq.server?
  (0..).each do |number|
    number % 10 == 3 ? Job.perform_in(1, number) : Job.perform_async(number)
    record("acknowledged", number)
    # The numbers of the dashboard.
    raise "a job has failed too often" if (number % 50).zero? && Sidekiq::Stats.new.dead_size.positive?

    sleep 0.03
  end
end
