<?php
// Symfony's tag-aware caches with a connection to each port: `with_symfony.php PORT PORT`.
//
// RedisTagAwareAdapter has a set for each tag. To invalidate, a script renames the set to a key that it does not declare, and scans it.
// TagAwareAdapter keeps a version for each tag instead.

require 'Symfony/Component/Cache/autoload.php';

use Symfony\Component\Cache\Adapter\RedisAdapter;
use Symfony\Component\Cache\Adapter\RedisTagAwareAdapter;
use Symfony\Component\Cache\Adapter\TagAwareAdapter;

const ITEMS = 6000;

// Without a logger, the adapters turn errors into warnings, and go on as if the item was missing.
set_error_handler(fn ($level, $message) => throw new ErrorException($message), E_USER_WARNING);

function must_equal($found, $expected, string $what): void
{
    if ($found !== $expected) {
        throw new Exception("$what: " . substr(json_encode($found), 0, 200) . ', not ' . substr(json_encode($expected), 0, 200));
    }
}

function names(array $numbers): array
{
    return array_map(fn ($number) => "item$number", $numbers);
}

// The values of the items that the cache has, in ascending order.
function hits($cache): array
{
    $values = [];
    foreach ($cache->getItems(names(range(0, ITEMS - 1))) as $item) {
        if ($item->isHit()) {
            $values[] = $item->get();
        }
    }
    sort($values);
    return $values;
}

function check(string $name, callable $adapter, array $clients, bool $deletes): void
{
    echo "$name\n";
    [$one, $other] = array_map($adapter, $clients);
    foreach ($one->getItems(names(range(0, ITEMS - 1))) as $key => $item) {
        $number = (int) substr($key, strlen('item'));
        $one->saveDeferred($item->set($number)->tag([$number % 2 ? 'odd' : 'even', 'ends' . $number % 10]));
    }
    must_equal($one->commit(), true, 'commit');
    must_equal(hits($other), range(0, ITEMS - 1), 'saved');

    must_equal($other->invalidateTags(['even']), true, 'invalidate one tag');
    must_equal(hits($one), range(1, ITEMS - 1, 2), 'after one tag');
    if ($deletes) {
        must_equal(count($clients[0]->keys('shop:item*')), ITEMS / 2, 'keys of items');
    }

    must_equal($one->invalidateTags(['ends1', 'ends3', 'ends5', 'ends7', 'unused']), true, 'invalidate several tags');
    must_equal($one->deleteItem('item9'), true, 'delete');
    must_equal(hits($other), range(19, ITEMS - 1, 10), 'after several tags');

    must_equal($other->clear(), true, 'clear');
    must_equal($clients[0]->keys('*'), [], 'keys at the end');
}

$clients = array_map(fn ($port) => RedisAdapter::createConnection("redis://127.0.0.1:$port"), array_slice($argv, 1));
check('RedisTagAwareAdapter', fn ($client) => new RedisTagAwareAdapter($client, 'shop'), $clients, true);
// By default this adapter trusts the versions that it has read for 150 ms.
check('TagAwareAdapter', fn ($client) => new TagAwareAdapter(new RedisAdapter($client, 'shop'), null, 0), $clients, false);
