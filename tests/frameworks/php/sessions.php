<?php
// phpredis: PHP sessions with locking. Concurrent requests, on two nodes, change the same session.

require __DIR__.'/check.php';

ini_set('session.save_handler', 'redis');
ini_set('redis.session.locking_enabled', 1);
ini_set('redis.session.lock_expire', 60);
// Wait 10 s for a lock. The default of phpredis 5 is 20 ms.
ini_set('redis.session.lock_retries', 2000);
ini_set('redis.session.lock_wait_time', 5000);
// phpredis reports a failed lock only as a notice.
set_error_handler(fn ($level, $message) => throw new ErrorException($message));

$observer = new Redis();
$observer->connect(parse_url(URLS[1], PHP_URL_HOST), parse_url(URLS[1], PHP_URL_PORT));

function start($url, $id)
{
    session_abort();
    session_save_path(str_replace('redis://', 'tcp://', $url));
    session_id($id);
    equal(session_start(['use_cookies' => 0]), true);
}

// With arguments, this program is one request. Only the lock protects its counter.
if ($argc > 1) {
    start($argv[1], $argv[2]);
    usleep(20_000);
    $_SESSION['count'] = ($_SESSION['count'] ?? 0) + 1;
    session_write_close();
    exit;
}

repeat([
    'mutual_exclusion' => function () {
        $id = bin2hex(random_bytes(16));
        $request = fn ($node) => proc_open([PHP_BINARY, __FILE__, URLS[$node], $id], [], $pipes);
        equal(array_map('proc_close', array_map($request, [0, 1, 0, 1])), [0, 0, 0, 0]);
        start(URLS[0], $id);
        session_write_close();
        equal($_SESSION, ['count' => 4]);
    },
    'release_and_destroy' => function () use ($observer) {
        $id = bin2hex(random_bytes(16));
        $key = "PHPREDIS_SESSION:$id";
        start(URLS[0], $id);
        $_SESSION['basket'] = ['book'];
        equal($observer->exists("{$key}_LOCK"), 1);
        session_write_close();
        equal($observer->exists("{$key}_LOCK"), 0);
        start(URLS[1], $id);
        equal($_SESSION, ['basket' => ['book']]);
        session_destroy();
        equal($observer->exists($key, "{$key}_LOCK"), 0);
    },
]);
