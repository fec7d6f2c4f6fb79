# Jobs of three Sidekiq queues, one for each at a time: `with_sidekiq.rb PORT JOBS`.

require "sidekiq"

QUEUES = %w[urgent default low].freeze
PIPE = 3
Redis.silence_deprecations = true if Redis.respond_to?(:silence_deprecations=)

# Reports each run through a pipe, which costs the servers nothing.
class Job
  include Sidekiq::Worker

  def perform
    IO.for_fd(PIPE, autoclose: false).syswrite("\n")
  end
end

def drive(port, jobs)
  ENV["REDIS_URL"] = "redis://127.0.0.1:#{port}"
  reports, pipe = IO.pipe
  options = ["--require", File.expand_path(__FILE__), "--concurrency", "3", *QUEUES.flat_map { |queue| ["--queue", queue] }]
  worker = spawn("sidekiq", *options, PIPE => pipe, out: File::NULL)
  pipe.close
  (jobs / QUEUES.size).times do
    QUEUES.each { |queue| Sidekiq::Client.push("class" => Job, "queue" => queue, "args" => []) }
    QUEUES.each { reports.readline }
  end
  Process.kill("KILL", worker)
end

if Sidekiq.server?
  Sidekiq.logger.level = Logger::WARN
else
  drive(*ARGV.map(&:to_i))
end
