# Sidekiq's threads wait for three queues, and `push_bulk` brings work for all of them at once: `with_sidekiq_queues.rb PORT PORT`.
#
# Each port has a `sidekiq` process with 50 threads. One asks the queues in a strict order, the other shuffles them for each BRPOP. They load
# this file for its job.

require "sidekiq"
require "sidekiq/api"

QUEUES = %w[urgent default low].freeze
THREADS = 50
JOBS = 200

# Reports each run.
class Job
  include Sidekiq::Worker

  def perform(name)
    Sidekiq.redis { |redis| redis.rpush("reports", name) }
  end
end

def must_equal(found, expected)
  raise "#{found.inspect}, not #{expected.inspect}" unless found == expected
end

def start(port, weight)
  options = ["--require", File.expand_path(__FILE__), "--concurrency", THREADS.to_s]
  spawn({ "REDIS_URL" => "redis://127.0.0.1:#{port}" }, "sidekiq", *options, *QUEUES.flat_map { |queue| ["--queue", queue + weight] })
end

# A weft counts its own clients. On the plain server, both ports are the same.
def await_idle_threads(ports)
  servers = ports.uniq.map { |port| Redis.new(host: "127.0.0.1", port: port) }
  deadline = Time.now + 120
  until servers.sum { |server| server.info("clients")["blocked_clients"].to_i } == THREADS * ports.size
    raise "the threads do not wait" if Time.now > deadline

    sleep 0.05
  end
end

def drive(ports)
  workers = ports.zip(["", ",2"]).map { |port, weight| start(port, weight) }
  reports = Redis.new(host: "127.0.0.1", port: ports[1])
  ports.product(QUEUES).each_with_index do |(port, queue), round|
    await_idle_threads(ports)
    Sidekiq.redis = { url: "redis://127.0.0.1:#{port}" }
    names = Array.new(JOBS) { |number| "job#{round}-#{number}" }
    Sidekiq::Client.push_bulk("class" => Job, "queue" => queue, "args" => names.map { |name| [name] })
    runs = Array.new(JOBS) { reports.blpop("reports", timeout: 60)&.last or raise "a job does not run" }
    must_equal runs.sort, names.sort
  end

  # A process finishes its jobs and writes its counts before it ends.
  workers.each { |worker| Process.kill("TERM", worker) }
  workers.each { |worker| must_equal Process.wait2(worker).last.exitstatus, 0 }
  must_equal reports.lrange("reports", 0, -1), []
  stats = Sidekiq::Stats.new
  must_equal [stats.enqueued, stats.retry_size, stats.processes_size], [0, 0, 0]
  # The processes outlive errors, and only report them.
  raise File.read("errors") if File.exist?("errors")
end

if Sidekiq.server?
  Sidekiq.logger.level = Logger::WARN
  Sidekiq.error_handlers << ->(error, _) { File.write("errors", "#{error.message}\n", mode: "a") }
else
  drive(ARGV.map(&:to_i))
end
