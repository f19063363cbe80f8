# Rails: its Redis cache store.

require "active_support"
require "active_support/core_ext/numeric/time"
require "active_support/cache"
require "active_support/cache/redis_cache_store"

URL = ENV.fetch("CREMA_URLS").split(",").first
CACHE = ActiveSupport::Cache::RedisCacheStore.new(url: URL, namespace: "shop")
OTHER = ActiveSupport::Cache::RedisCacheStore.new(url: URL, namespace: "blog")

def equal(found, expected)
  raise "#{found.inspect} instead of #{expected.inspect}" unless found == expected
end

CHECKS = {
  fetch: lambda {
    CACHE.delete("user")
    equal([CACHE.fetch("user") { "Ada" }, CACHE.fetch("user") { "Bob" }], %w[Ada Ada])
  },
  expires_in: lambda {
    CACHE.write("short", 1, expires_in: 0.02.seconds)
    sleep 0.05
    equal(CACHE.read("short"), nil)
    CACHE.write("long", 1, expires_in: 1.hour)
    equal(CACHE.read("long"), 1)
  },
  increment: lambda {
    CACHE.write("count", 5, raw: true)
    equal([CACHE.increment("count", 3), CACHE.decrement("count")], [8, 7])
  },
  multi: lambda {
    CACHE.write_multi("a" => 1, "b" => [2])
    equal(CACHE.read_multi("a", "b", "missing"), { "a" => 1, "b" => [2] })
    equal(CACHE.fetch_multi("a", "c") { |name| name * 2 }, { "a" => 1, "c" => "cc" })
    equal(CACHE.delete_multi(%w[a b c]), 3)
  },
  delete_matched: lambda {
    CACHE.write_multi("page/1" => 1, "page/2" => 2, "user" => 3)
    CACHE.delete_matched("page/*")
    equal(CACHE.read_multi("page/1", "page/2", "user"), { "user" => 3 })
  },
  clear: lambda {
    OTHER.write("post", 1)
    CACHE.write("user", 1)
    CACHE.clear
    equal([CACHE.read("user"), OTHER.read("post")], [nil, 1])
  },
}.freeze

def now
  Process.clock_gettime(Process::CLOCK_MONOTONIC)
end

File.write("started", "")
finish = now + ENV.fetch("CREMA_SECONDS", 0).to_f
slowest = Hash.new(0)
errors = Hash.new { |all, name| all[name] = [] }
rounds = 0
while rounds.zero? || now < finish
  rounds += 1
  CHECKS.each do |name, check|
    start = now
    begin
      check.call
    rescue StandardError => e
      errors[name] << e
    end
    slowest[name] = [slowest[name], now - start].max
  end
end
CHECKS.each_key do |name|
  result = errors.key?(name) ? "FAILED #{errors[name].size} times, first: #{errors[name][0].inspect}" : "ok"
  puts format("%s: %s (%d rounds, slowest %.3f s)", name, result, rounds, slowest[name])
end
exit errors.empty?
