# frozen_string_literal: true

# Jobs of Sidekiq and Active Job that commit with an Active Record transaction, through `weft outbox`.
#
# Copy this file to config/initializers. It needs Sidekiq 7 and Rails 7.2, or later ones.
#
#   Order.transaction do
#     order = Order.create!(item: item)
#     WeftOutbox.enqueue { ReceiptJob.perform_later(order) }
#   end
#
# Inside the block, each push is a row of the outbox. Sidekiq builds the commands, so its options, middleware and Redis database apply.
# `enqueue_after_transaction_commit` and `transactional_push!` do not defer these pushes: the relay applies a row only after its commit.

require "active_record"
require "json"
require "sidekiq"
require "sidekiq/transaction_aware_client"

module WeftOutbox
  class Error < StandardError; end

  class << self
    # Writes the jobs that the block pushes to the outbox, in the open transaction of `model`'s database.
    def enqueue(model = ActiveRecord::Base, &block)
      model.with_connection do |open|
        raise Error, "WeftOutbox.enqueue must be called inside a transaction" unless open.transaction_open?

        with(:weft_outbox_connection, open, &block)
      end
    end

    # The connection of the enclosing `enqueue`, or nil.
    def connection = ActiveSupport::IsolatedExecutionState[:weft_outbox_connection]

    def enqueuing_jobs? = ActiveSupport::IsolatedExecutionState[:weft_outbox_jobs]

    # Runs Active Job's code for enqueuing `jobs`, which must not defer them inside `enqueue`.
    def enqueuing(jobs, &block)
      return yield unless connection

      stranger = jobs.find { |job| job.class.queue_adapter_name != "sidekiq" }
      raise Error, "#{stranger.class} does not use Sidekiq, so the outbox cannot enqueue it" if stranger

      with(:weft_outbox_jobs, true, &block)
    end

    private

    def with(name, value)
      outer = ActiveSupport::IsolatedExecutionState[name]
      ActiveSupport::IsolatedExecutionState[name] = value
      yield
    ensure
      ActiveSupport::IsolatedExecutionState[name] = outer
    end
  end

  # Stands in for a Redis pipeline. A command that it lacks raises NoMethodError.
  Pipeline = Struct.new(:commands) do
    %w[sadd lpush zadd].each do |name|
      define_method(name) { |*words| commands << [name, *words.flatten.map(&:to_s)] }
    end
  end

  module Client
    private

    def raw_push(payloads)
      return super unless WeftOutbox.connection

      pipeline = Pipeline.new([])
      atomic_push(pipeline, payloads)
      # Sidekiq::Testing keeps the jobs to itself.
      return true if pipeline.commands.empty?

      row = JSON.generate([["select", outbox_database], *pipeline.commands])
      WeftOutbox.connection.exec_query("INSERT INTO weft_outbox (commands) VALUES ($1)", "WeftOutbox", [row])
      true
    end

    # A pool connects at its first command, so this sends nothing to Redis.
    def outbox_database
      own = @redis_pool.with(&:config)
      default = Sidekiq.default_configuration.send(:local_redis_pool).with(&:config)
      is_same_server = own.equal?(default) || [own.host, own.port, own.path] == [default.host, default.port, default.path]
      raise Error, "this job's pool has another server than Sidekiq's default, and an outbox feeds only one" unless is_same_server

      own.db
    end
  end

  module TransactionAwareClient
    def push(item) = WeftOutbox.connection ? @redis_client.push(item) : super
  end

  module Job
    private

    def raw_enqueue = WeftOutbox.enqueuing([self]) { super }
  end

  module BulkEnqueue
    def perform_all_later(*jobs) = WeftOutbox.enqueuing(jobs.flatten) { super }
  end

  module AfterCommit
    def after_all_transactions_commit = WeftOutbox.enqueuing_jobs? ? yield : super
  end
end

Sidekiq::Client.prepend(WeftOutbox::Client)
Sidekiq::TransactionAwareClient.prepend(WeftOutbox::TransactionAwareClient)
ActiveRecord.singleton_class.prepend(WeftOutbox::AfterCommit)
ActiveSupport.on_load(:active_job) do
  prepend WeftOutbox::Job
  ActiveJob.singleton_class.prepend(WeftOutbox::BulkEnqueue)
end
