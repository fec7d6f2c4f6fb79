# Discourse's message_bus, with publishers and subscribers behind each port: `with_message_bus.rb PORT PORT`.
#
# Publishing is one script. It numbers the message in its channel and among all, adds it to two backlogs, trims them, and calls PUBLISH.

require "logger"
require "stringio"
require "timeout"
require "message_bus"

PORTS = ARGV.map(&:to_i)
CHANNELS = %w[/chat /topics /alerts].freeze
PUBLISHERS = 4
MESSAGES = 150
# A subscriber outlives errors, and only logs them.
WARNINGS = StringIO.new
Thread.abort_on_exception = true

def bus(port)
  MessageBus::Instance.new.tap do |bus|
    bus.configure(backend: :redis, redis_config: { host: "127.0.0.1", port: port }, logger: Logger.new(WARNINGS, level: :warn))
  end
end

def must_equal(found, expected)
  raise "#{found.inspect}, not #{expected.inspect}" unless found == expected
end

def take(inbox, count)
  Timeout.timeout(60) { Array.new(count) { inbox.pop } }
end

def subscriber(port)
  inbox = Queue.new
  Thread.new { bus(port).backend_instance.global_subscribe(0) { |message| inbox << message } }
  inbox
end

one, other = PORTS.map { |port| bus(port) }
inboxes = PORTS.map { |port| subscriber(port) }
publishers = Array.new(PUBLISHERS) do |publisher|
  Thread.new(bus(PORTS[publisher % 2])) do |own|
    Array.new(MESSAGES) do |number|
      channel = CHANNELS[number % CHANNELS.size]
      [channel, own.publish(channel, [publisher, number]), [publisher, number]]
    end
  end
end
sent = publishers.map(&:value)
total = PUBLISHERS * MESSAGES

# Each channel has numbered its messages without a gap, and has them in that order.
CHANNELS.each do |channel|
  expected = sent.flatten(1).select { |message| message.first == channel }.sort
  must_equal expected.map { |_, id| id }, (1..total / CHANNELS.size).to_a
  must_equal other.backlog(channel, 0).map { |message| [channel, message.message_id, message.data] }, expected
end

# All subscribers get each message once and in the same order, which keeps each publisher's order. So does one that comes late.
orders = [*inboxes, subscriber(PORTS[0])].map do |inbox|
  messages = take(inbox, total)
  must_equal messages.map(&:global_id), (1..total).to_a
  messages.map { |message| [message.channel, message.message_id] }
end
must_equal orders.uniq.size, 1
sent.each do |messages|
  own = messages.map { |message| message.first(2) }
  must_equal orders.first & own, own
end

# A backlog keeps only the latest messages. Each is heard before the next is sent, so no later message makes up for a lost PUBLISH.
20.times do |number|
  [one, other][number % 2].publish("/short", number.to_s, max_backlog_size: 5)
  inboxes.each { |inbox| must_equal take(inbox, 1).map(&:global_id), [total + number + 1] }
end
must_equal one.backlog("/short", 0).map(&:data), %w[15 16 17 18 19]
must_equal other.last_id("/short"), 20
must_equal WARNINGS.string, ""
