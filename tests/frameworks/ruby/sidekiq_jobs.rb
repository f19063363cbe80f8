# Sidekiq. python/count_jobs.py describes the ledger.

exec("sidekiq", "--concurrency", "2", "--require", File.expand_path(__FILE__)) if ARGV == ["work"]

require "sidekiq"
require "sidekiq/api"
require "sidekiq/job_retry"
require "sidekiq/scheduled"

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

CONNECTION_ERROR = Sidekiq::VERSION.to_i < 7 ? Redis::BaseConnectionError : RedisClient::ConnectionError

def recorded(event)
  File.read("ledger").scan(/^#{event} (\d+) /).flatten
end

def number_of(json)
  Sidekiq.load_json(json)["args"].first.to_s
end

def record_connection_error(event, number)
  yield
rescue CONNECTION_ERROR
  record(event, number)
  raise
end

# The first step for a due job. Its reply can be lost, so the script also stores the reply in the same shard.
module RecordingPop
  SCRIPT = <<~LUA
    local job = (function() #{Sidekiq::Scheduled::Enq::LUA_ZPOPBYSCORE} end)()
    if job then redis.call("hset", KEYS[2], ARGV[2], job) end
    return job
  LUA

  def zpopbyscore(conn, keys:, argv:)
    call = rand(2**63).to_s
    record_connection_error("unanswered", call) do
      super(conn, keys: [*keys, "{#{keys.first}}:replies"], argv: [*argv, call])
    end
  end
end

# The second step for a due job. A job of this test takes it at most once.
module RecordingPush
  def push(job)
    number = job["args"].first
    record_connection_error("interrupted", number) { super }.tap { record("queued", number) }
  end
end

# After BRPOP, only the worker has the job. It needs its connection again only to store a retry.
module RecordingRetry
  def global(json, queue)
    record_connection_error("interrupted", number_of(json)) { super }
  end
end

if Sidekiq.server?
  Sidekiq::Scheduled::Enq.send(:remove_const, :LUA_ZPOPBYSCORE)
  Sidekiq::Scheduled::Enq::LUA_ZPOPBYSCORE = RecordingPop::SCRIPT
  Sidekiq::Scheduled::Enq.prepend(RecordingPop)
  Sidekiq::Client.prepend(RecordingPush)
  Sidekiq::JobRetry.prepend(RecordingRetry)
elsif ARGV == ["explain"]
  replies = Sidekiq::Scheduled::SETS.product(recorded("unanswered")).filter_map do |set, call|
    Sidekiq.redis { |conn| conn.hget("{#{set}}:replies", call) }
  end
  held = replies.map { |json| number_of(json) } + recorded("interrupted")
  (held - recorded("queued")).each { |number| record("abandoned", number) }
else
  (0..).each do |number|
    number % 10 == 3 ? Job.perform_in(1, number) : Job.perform_async(number)
    record("acknowledged", number)
    # The numbers of the dashboard.
    raise "a job has failed too often" if (number % 50).zero? && Sidekiq::Stats.new.dead_size.positive?

    sleep 0.03
  end
end
