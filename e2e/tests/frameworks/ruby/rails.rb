# Rails' cache store for Redis.

require "active_support"
require "active_support/cache"
require "active_support/core_ext"
require_relative "check"

CACHE = ActiveSupport::Cache::RedisCacheStore.new(
  url: "redis://#{HOST}:#{PORT}/8", namespace: "shop", expires_in: 60,
  read_timeout: 5, reconnect_attempts: 1,
  # By default an error is a miss, which no check would notice. Rails also ignores what this handler raises.
  error_handler: ->(method:, returning:, exception:) { abort "failed: #{method}: #{exception}" }
)

check "values" do
  key = unique "value"
  expect !!CACHE.write(key, { name: "Ann" }), true
  expect CACHE.read(key), { name: "Ann" }
  expect CACHE.exist?(key), true
  expect !!CACHE.delete(key), true
  expect CACHE.read(key), nil
end

check "many values" do
  values = (1..50).to_h { |number| [unique("many"), number] }
  CACHE.write_multi(values)
  expect CACHE.read_multi(*values.keys, "missing"), values
  expect CACHE.delete_multi(values.keys), 50
  expect CACHE.fetch_multi(*values.keys) { 7 }.values.uniq, [7]
end

check "fetch computes once" do
  key = unique "fetched"
  calls = 0
  2.times { CACHE.fetch(key) { calls += 1 } }
  expect calls, 1
  CACHE.fetch(key, force: true) { calls += 1 }
  expect calls, 2
end

check "expiry, and an old value while another process computes" do
  key = unique "short"
  CACHE.write(key, "old", expires_in: 0.2)
  wait_until { CACHE.read(key).nil? }
  CACHE.write(key, "old", expires_in: 0.1, race_condition_ttl: 10)
  sleep 0.2
  during = nil
  CACHE.fetch(key, race_condition_ttl: 10) { during = CACHE.fetch(key) { "second" }; "new" }
  expect [during, CACHE.read(key)], %w[old new]
end

check "counters" do
  key = unique "counter"
  expect [CACHE.increment(key), CACHE.increment(key, 4), CACHE.decrement(key)], [1, 5, 4]
  expect CACHE.read(key, raw: true), "4"
end

check "add only if missing" do
  key = unique "add"
  expect CACHE.write(key, 1, unless_exist: true), true
  expect CACHE.write(key, 2, unless_exist: true), false
end

check "versions of a record" do
  key = unique "record"
  CACHE.write(key, "first", version: 1)
  expect [CACHE.read(key, version: 1), CACHE.read(key, version: 2)], ["first", nil]
end

check "large values are compressed" do
  value = "text " * 10_000
  CACHE.write("large", value)
  expect CACHE.read("large"), value
end

check "keys by pattern" do
  3.times { |number| CACHE.write("user/#{number}", 1) }
  CACHE.write("page", 1)
  CACHE.delete_matched("user/*")
  expect [CACHE.exist?("user/1"), CACHE.exist?("page")], [false, true]
end

check "clear keeps other namespaces" do
  CACHE.write("kept", 1, namespace: "other")
  CACHE.write("a", 1)
  CACHE.clear
  expect [CACHE.read("a"), CACHE.read("kept", namespace: "other")], [nil, 1]
end

finish
