<?php
// Symfony Lock: exclusive and shared locks, on two nodes.

use Symfony\Component\Lock\LockFactory;
use Symfony\Component\Lock\Store\RedisStore;

require 'Symfony/Component/Lock/autoload.php';
require __DIR__.'/check.php';

function lock($node, $name)
{
    $redis = new Redis();
    $redis->connect(parse_url(URLS[$node], PHP_URL_HOST), parse_url(URLS[$node], PHP_URL_PORT));

    return (new LockFactory(new RedisStore($redis)))->createLock($name, 60);
}

// With arguments, this program is one worker. Only the lock protects its counter.
if ($argc > 1) {
    $lock = lock($argv[1], $argv[2]);
    $lock->acquire(true);
    $count = (int) file_get_contents('counter');
    usleep(20_000);
    file_put_contents('counter', $count + 1);
    $lock->release();
    exit;
}

repeat([
    'mutual_exclusion' => function () {
        $name = uniqid();
        file_put_contents('counter', 0);
        $worker = fn ($node) => proc_open([PHP_BINARY, __FILE__, $node, $name], [], $pipes);
        equal(array_map('proc_close', array_map($worker, [0, 1, 0, 1])), [0, 0, 0, 0]);
        equal(file_get_contents('counter'), '4');
    },
    'shared' => function () {
        $name = uniqid();
        [$one, $two, $writer] = [lock(0, $name), lock(1, $name), lock(1, $name)];
        equal([$one->acquireRead(), $two->acquireRead(), $writer->acquire()], [true, true, false]);
        $one->release();
        $two->release();
        equal([$writer->acquire(), $one->acquireRead()], [true, false]);
        $writer->refresh();
        equal($writer->isAcquired(), true);
    },
]);
