# The scheduler of open-source Sidekiq, in two `sidekiq` processes that each have a port of their own: `with_sidekiq.rb PORT PORT`.
#
# Both processes take due jobs from the same sorted sets with a script, and put them in queues with MULTI. They load this file for its job.
# Sidekiq Pro's scheduler does both steps in one script. It is commercial, and is not what runs here.

require "sidekiq"
require "sidekiq/api"

QUEUES = %w[default mail reports].freeze
JOBS = 300

# Fails at its first `failures` runs. Reports each run, and whether it came before its time.
class Job
  include Sidekiq::Worker
  sidekiq_options retry: 1
  # Sidekiq adds up to ten seconds at random.
  sidekiq_retry_in { 1 }

  def perform(name, due, failures)
    run = Sidekiq.redis { |redis| redis.hincrby("runs", name, 1) }
    Sidekiq.redis { |redis| redis.rpush("reports", Time.now.to_f < due ? "#{name} is early" : name) }
    raise "on purpose" if run <= failures
  end
end

def must_equal(found, expected)
  raise "#{found.inspect}, not #{expected.inspect}" unless found == expected
end

def schedule(name, queue: "default", delay: 1, failures: 0)
  due = Time.now.to_f + delay
  Job.set(queue: queue).perform_at(due, name, due, failures)
end

def drive(ports)
  Sidekiq.redis = { url: "redis://127.0.0.1:#{ports[0]}" }
  workers = ports.map do |port|
    queues = QUEUES.flat_map { |queue| ["--queue", queue] }
    spawn({ "REDIS_URL" => "redis://127.0.0.1:#{port}" }, "sidekiq", "--require", File.expand_path(__FILE__), "--concurrency", "4", *queues)
  end
  reports = Redis.new(host: "127.0.0.1", port: ports[1])
  must_equal Array.new(2) { reports.blpop("started", timeout: 120)&.last }, %w[yes yes]

  expected = { "again" => 2, "hopeless" => 2 }
  schedule("again", failures: 1)
  schedule("hopeless", failures: 2)
  schedule("tomorrow", delay: 86_400)
  Sidekiq::ScheduledSet.new.find_job(schedule("cancelled", delay: 86_400)).delete
  JOBS.times do |number|
    schedule("job#{number}", queue: QUEUES[number % QUEUES.size], delay: 1 + (number % 10) / 10.0)
    expected["job#{number}"] = 1
  end
  runs = Array.new(expected.values.sum) { reports.blpop("reports", timeout: 60)&.last or raise "a job does not run" }
  must_equal runs.tally, expected

  # A process finishes its jobs and writes its counts before it ends.
  workers.each { |worker| Process.kill("TERM", worker) }
  workers.each { |worker| must_equal Process.wait2(worker).last.exitstatus, 0 }
  must_equal reports.lrange("reports", 0, -1), []
  must_equal Sidekiq::ScheduledSet.new.map { |job| job.args.first }, ["tomorrow"]
  must_equal Sidekiq::DeadSet.new.map { |job| job.args.first }, ["hopeless"]
  stats = Sidekiq::Stats.new
  must_equal [stats.enqueued, stats.retry_size, stats.processes_size], [0, 0, 0]
  # The processes outlive errors, and only report them.
  must_equal File.readlines("errors", chomp: true), ["on purpose"] * 3
end

if Sidekiq.server?
  Sidekiq.options[:poll_interval_average] = 0.1
  Sidekiq.logger.level = Logger::WARN
  Sidekiq.error_handlers << ->(error, _) { File.write("errors", "#{error.message}\n", mode: "a") }
  Sidekiq.on(:startup) { Sidekiq.redis { |redis| redis.rpush("started", "yes") } }
else
  drive(ARGV.map(&:to_i))
end
