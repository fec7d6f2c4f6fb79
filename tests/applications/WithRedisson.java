// Redisson's locks, with a client behind each port: `java WithRedisson.java PORT PORT`, or `--version`.
//
// Taking and releasing a lock are scripts. The release publishes on a channel that is among the script's keys, which wakes the waiters.

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Function;
import org.redisson.Redisson;
import org.redisson.RedissonWriteLock;
import org.redisson.api.RBucket;
import org.redisson.api.RLock;
import org.redisson.api.RedissonClient;
import org.redisson.client.codec.StringCodec;
import org.redisson.config.Config;

public class WithRedisson {
    static final int THREADS = 6;
    static final int TURNS = 30;
    // Longer than the runner waits, so that no waiter gets a lock by its expiry instead of the message.
    static final int LEASE_MS = 3_600_000;

    public static void main(String[] arguments) {
        if (arguments[0].equals("--version")) {
            String version = Redisson.class.getPackage().getImplementationVersion();
            System.out.println(version == null ? "?" : version);
            return;
        }
        // Redisson's threads would keep the process alive.
        try {
            check(client(arguments[0]), client(arguments[1]));
        } catch (Throwable error) {
            error.printStackTrace();
            System.exit(1);
        }
        System.exit(0);
    }

    static RedissonClient client(String port) {
        Config config = new Config().setCodec(StringCodec.INSTANCE).setLockWatchdogTimeout(LEASE_MS);
        config.useSingleServer().setAddress("redis://127.0.0.1:" + port).setRetryAttempts(0).setTimeout(30_000);
        return Redisson.create(config);
    }

    static void check(RedissonClient one, RedissonClient other) throws Exception {
        List<RedissonClient> clients = List.of(one, other);
        mustExclude("lock", clients, client -> client.getLock("plain"));
        mustExclude("fair lock", clients, client -> client.getFairLock("fair"));
        mustExclude("write lock", clients, client -> client.getReadWriteLock("shared").writeLock());

        RLock mine = one.getLock("plain");
        RLock theirs = other.getLock("plain");
        mine.lock();
        mine.lock();
        mustEqual(mine.getHoldCount(), 2, "holds");
        mine.unlock();
        mustEqual(theirs.tryLock(), false, "a lock that is still held once is taken");
        mine.unlock();
        mustEqual(theirs.tryLock(0, 200, TimeUnit.MILLISECONDS), true, "a free lock is taken");
        mustEqual(mine.tryLock(60, TimeUnit.SECONDS), true, "a lock is taken after its lease");
        mustEqual(theirs.isHeldByCurrentThread(), false, "a lock is held after its lease");
        mine.unlock();

        RLock writer = one.getReadWriteLock("shared").writeLock();
        for (RedissonClient client : clients) {
            mustEqual(client.getReadWriteLock("shared").readLock().tryLock(), true, "readers share a lock");
        }
        for (RedissonClient client : clients) {
            mustEqual(writer.tryLock(), false, "a writer joins a reader");
            client.getReadWriteLock("shared").readLock().unlock();
        }
        mustEqual(writer.tryLock(), true, "a writer follows the readers");
        mustEqual(other.getReadWriteLock("shared").readLock().tryLock(), false, "a reader joins a writer");
        writer.unlock();
        mustEqual(other.getKeys().count(), 0L, "keys at the end");
    }

    // Threads of both clients increment a counter by a read and a write, which loses increments unless the lock excludes the others.
    static void mustExclude(String kind, List<RedissonClient> clients, Function<RedissonClient, RLock> lockOf) throws Exception {
        System.out.println(kind);
        clients.get(0).getBucket("counter").set("0");
        AtomicInteger inside = new AtomicInteger();
        List<Callable<Void>> threads = new ArrayList<>();
        for (int thread = 0; thread < THREADS; thread++) {
            RedissonClient client = clients.get(thread % 2);
            threads.add(() -> {
                RLock lock = lockOf.apply(client);
                RBucket<String> counter = client.getBucket("counter");
                for (int turn = 0; turn < TURNS; turn++) {
                    take(lock);
                    try {
                        mustEqual(inside.incrementAndGet(), 1, "holders of the " + kind);
                        counter.set(String.valueOf(Integer.parseInt(counter.get()) + 1));
                    } finally {
                        inside.decrementAndGet();
                        lock.unlock();
                    }
                }
                return null;
            });
        }
        ExecutorService pool = Executors.newFixedThreadPool(THREADS);
        for (Future<Void> ended : pool.invokeAll(threads)) {
            ended.get();
        }
        pool.shutdown();
        mustEqual(clients.get(1).getBucket("counter").getAndDelete(), String.valueOf(THREADS * TURNS), "the counter under the " + kind);
    }

    // The release of a write lock wakes only the threads that sleep already, on a plain server too. A thread between its refused try and
    // its sleep would wait for the whole lease.
    static void take(RLock lock) throws InterruptedException {
        if (lock instanceof RedissonWriteLock) {
            while (!lock.tryLock(1, TimeUnit.SECONDS)) {}
        } else {
            lock.lock();
        }
    }

    static void mustEqual(Object found, Object expected, String what) {
        if (!expected.equals(found)) {
            throw new AssertionError(what + ": " + found + ", not " + expected);
        }
    }
}
