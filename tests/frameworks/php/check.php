<?php
// Repeats checks for CREMA_SECONDS, and prints one line for each.

define('URLS', explode(',', getenv('CREMA_URLS')));

function equal($found, $expected)
{
    if ($found !== $expected) {
        throw new Exception(json_encode($found).' instead of '.json_encode($expected));
    }
}

function repeat($checks)
{
    touch('started');
    $end = microtime(true) + (float) getenv('CREMA_SECONDS');
    $slowest = array_fill_keys(array_keys($checks), 0);
    $errors = [];
    $rounds = 0;
    while (0 === $rounds || microtime(true) < $end) {
        ++$rounds;
        foreach ($checks as $name => $check) {
            $start = microtime(true);
            try {
                $check();
            } catch (Throwable $error) {
                $errors[$name][] = get_class($error).': '.$error->getMessage();
            }
            $slowest[$name] = max($slowest[$name], microtime(true) - $start);
        }
    }
    foreach ($checks as $name => $check) {
        $result = isset($errors[$name]) ? 'FAILED '.count($errors[$name])." times, first: {$errors[$name][0]}" : 'ok';
        printf("%s: %s (%d rounds, slowest %.3f s)\n", $name, $result, $rounds, $slowest[$name]);
    }
    exit($errors ? 1 : 0);
}
