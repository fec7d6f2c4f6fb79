# examples/outbox/sidekiq_outbox.rb with Active Record, Active Job and a Sidekiq process; relayed.py runs it.
#
# Each way to push a job is tried with a commit and with a rollback. Both settings that defer a push until after the commit are on.

gem "sidekiq", ">= 7"
require "active_job"
require "active_record"
require "sidekiq"

if ARGV == ["--version"]
  puts "#{ActiveJob.version}, Sidekiq #{Sidekiq::VERSION}"
  exit
end

# Rails does this when it boots.
require "active_job/enqueue_after_transaction_commit"
ActiveSupport.on_load(:active_job) { include ActiveJob::EnqueueAfterTransactionCommit }
require_relative "../../../examples/outbox/sidekiq_outbox"

# Debian lacks this gem, which does for Sidekiq 7 what Rails 7.2 does by itself.
module AfterCommitEverywhere
  def self.after_commit(&) = ActiveRecord.after_all_transactions_commit(&)
end
$LOADED_FEATURES << "after_commit_everywhere.rb"
Sidekiq.transactional_push!

REDIS = { url: "redis://127.0.0.1:#{ENV.fetch("REDIS_PORT")}/#{ENV.fetch("REDIS_DATABASES").split.first}" }.freeze
Sidekiq.default_configuration.redis = REDIS
ActiveRecord::Base.establish_connection(adapter: "postgresql")
ActiveJob::Base.logger = Logger.new(nil)
ActiveJob::Base.queue_adapter = :sidekiq

class Order < ActiveRecord::Base; end

def report(name) = Sidekiq.redis { |redis| redis.rpush("reports", name) }

class Plain
  include Sidekiq::Job
  sidekiq_options queue: "mail"

  def perform(name) = report(name)
end

class Active < ActiveJob::Base
  self.enqueue_after_transaction_commit = :always
  queue_as :mail

  def perform(name) = report(name)
end

class Inline < Active
  self.queue_adapter = :inline
end

# Shows that client middleware runs, and can use Redis.
class Stamp
  def call(_job_class, job, _queue, pool)
    job["args"] = ["#{job["args"].first} stamped"] if job["args"].first.to_s.start_with?("middleware") && pool.with(&:ping)
    yield
  end
end

WAYS = {
  "async" => ->(name) { Plain.perform_async(name) },
  "scheduled" => ->(name) { Plain.perform_in(0.3, name) },
  "bulk" => ->(name) { Plain.perform_bulk([[name]]) },
  "middleware" => ->(name) { Plain.perform_async(name) },
  "later" => ->(name) { Active.perform_later(name) },
  "waiting" => ->(name) { Active.set(wait: 0.3).perform_later(name) },
  "all later" => ->(name) { ActiveJob.perform_all_later([Active.new(name)]) }
}.freeze

def must_equal(found, expected)
  raise "#{found.inspect}, not #{expected.inspect}" unless found == expected
end

def must_refuse(words)
  yield
  raise "no error about #{words}"
rescue WeftOutbox::Error => error
  raise unless error.message.include?(words)
end

def own_rows = Order.lease_connection.select_value("SELECT count(id) FROM weft_outbox WHERE id > #{@last_id}")

def push_in_transaction(name, push)
  Order.transaction do
    Order.create!(item: name)
    @last_id = Order.lease_connection.select_value("SELECT coalesce(max(id), 0) FROM weft_outbox")
    WeftOutbox.enqueue { push.call(name) }
    must_equal [name, own_rows], [name, 1]
    raise ActiveRecord::Rollback if name.end_with?("rollback")
  end
end

def check_refusals
  must_refuse("inside a transaction") { WeftOutbox.enqueue { Plain.perform_async("outside") } }
  elsewhere = Sidekiq::RedisConnection.create(url: "redis://127.0.0.1:#{ENV.fetch("CLOSED_PORT")}")
  Order.transaction do
    must_refuse("does not use Sidekiq") { WeftOutbox.enqueue { Inline.perform_later("inline") } }
    must_refuse("another server") { WeftOutbox.enqueue { Plain.set(pool: elsewhere).perform_async("elsewhere") } }
  end
end

# The application's own callbacks, and jobs outside the block, still wait for the commit.
def check_deferrals
  Order.transaction do
    WeftOutbox.enqueue { ActiveRecord.after_all_transactions_commit { report("callback rollback") } }
    Active.perform_later("deferred rollback")
    Plain.perform_async("deferred rollback")
    raise ActiveRecord::Rollback
  end
end

def drive
  Sidekiq.default_configuration.client_middleware.add(Stamp)
  check_refusals
  check_deferrals
  %w[rollback commit].product(WAYS.to_a) { |ending, (way, push)| push_in_transaction("#{way} #{ending}", push) }
  push_in_transaction("thousand", ->(name) { Plain.perform_bulk(Array.new(1000) { [name] }) })
  expected = WAYS.keys.to_h { |way| ["#{way} commit#{" stamped" if way == "middleware"}", 1] }.merge("thousand" => 1000)

  worker = Sidekiq.configure_embed do |config|
    config.queues = %w[mail]
    config.logger.level = Logger::WARN
    config[:poll_interval_average] = 0.1
  end
  worker.run
  reports = RedisClient.config(**REDIS).new_client
  runs = Array.new(expected.values.sum) { reports.blocking_call(61, "BLPOP", "reports", 60)&.last or raise "a job does not run" }
  worker.stop
  must_equal runs.tally, expected
  must_equal reports.call("EXISTS", "reports", "queue:mail", "schedule"), 0
end

drive
