# Sidekiq's driver for `drain.py`: one process with ten threads and three queues. The jobs are in the last one.

require "sidekiq"

QUEUES = %w[{jobs}critical {jobs}default {jobs}low].freeze
Redis.silence_deprecations = true if Redis.respond_to?(:silence_deprecations=)
Sidekiq.logger.level = Logger::ERROR

# Prints its number.
class Job
  include Sidekiq::Worker

  def perform(number)
    $stdout.syswrite("#{number}\n")
  end
end

unless Sidekiq.server?
  action, port, jobs = ARGV
  ENV["REDIS_URL"] = "redis://127.0.0.1:#{port}"
  if action == "fill"
    Sidekiq::Client.push_bulk("class" => Job, "queue" => QUEUES.last, "args" => Array.new(jobs.to_i) { |number| [number] })
  else
    exec("sidekiq", "--require", File.expand_path(__FILE__), "--concurrency", "10", *QUEUES.flat_map { |queue| ["--queue", queue] })
  end
end
