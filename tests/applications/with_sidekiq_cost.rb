# Counts the commands at the servers for one job of Sidekiq with three queues: `with_sidekiq_cost.rb PORT PORT`.
#
# A `sidekiq` process with ten threads waits behind the first port. The second takes one job at a time, for each queue in turn. Jobs report
# through a pipe, which costs the servers nothing. The file `shards` lists the servers' ports, and the result goes to the file `figures`.

require "sidekiq"

QUEUES = %w[urgent default low].freeze
THREADS = 10
JOBS = 300
PIPE = 3
# The driver itself sends these to the servers.
UNCOUNTED = %w[info keys getrange config|resetstat].freeze

# Reports each run.
class Job
  include Sidekiq::Worker

  def perform(number)
    IO.for_fd(PIPE, autoclose: false).syswrite("#{number}\n")
  end
end

def await(what)
  deadline = Time.now + 120
  until yield
    raise "never: #{what}" if Time.now > deadline

    sleep 0.01
  end
end

def connect(port)
  Redis.new(host: "127.0.0.1", port: port)
end

# Whether a record of a committed transaction is left. Tombstones stay for minutes.
def committed?(shard)
  shard.keys("__weft:*t:*").any? { |record| shard.getrange(record, 0, 1) == "2c" }
end

# Behind a `weft`, a job costs more if its thread was blocked, so each job waits for that. On a plain server it costs the same.
def work(count, reports, weft)
  count.times do |number|
    await("the threads wait") { weft.info("clients")["blocked_clients"].to_i == THREADS } if weft
    Sidekiq::Client.push("class" => Job, "queue" => QUEUES[number % QUEUES.size], "args" => [number])
    raise "job #{number} does not run once" unless reports.gets == "#{number}\n"
  end
end

def drive(ports)
  shard_ports = File.read("shards").split.map(&:to_i)
  shards = shard_ports.map { |port| connect(port) }
  reports, pipe = IO.pipe
  options = ["--require", File.expand_path(__FILE__), "--concurrency", THREADS.to_s, *QUEUES.flat_map { |queue| ["--queue", queue] }]
  worker = spawn({ "REDIS_URL" => "redis://127.0.0.1:#{ports[0]}" }, "sidekiq", *options, PIPE => pipe)
  pipe.close
  Sidekiq.redis = { url: "redis://127.0.0.1:#{ports[1]}" }
  weft = connect(ports[0]) unless shard_ports.include?(ports[0])
  # The first jobs open connections.
  work(QUEUES.size, reports, weft)
  shards.each { |shard| shard.config(:resetstat) }
  work(JOBS, reports, weft)
  # Its heartbeats are transactions too, and so would be its farewell.
  Process.kill("KILL", worker)
  await("weft has deleted the records") { shards.none? { |shard| committed?(shard) } }
  calls = Hash.new(0.0)
  shards.each { |shard| shard.info("commandstats").each { |name, stats| calls[name] += stats["calls"].to_f / JOBS } }
  calls = calls.except(*UNCOUNTED).sort_by { |_, count| -count }
  most = calls.take_while { |_, count| count >= 0.5 }.map { |name, count| format("%s %.1f", name.upcase, count) }
  File.write("figures", format("%.1f commands for a job: %s\n", calls.sum(&:last), most.join(", ")))
end

if Sidekiq.server?
  Sidekiq.logger.level = Logger::WARN
else
  drive(ARGV.map(&:to_i))
end
