<?php
// Symfony: its Redis cache, also with tags.

use Symfony\Component\Cache\Adapter\RedisAdapter;
use Symfony\Component\Cache\Adapter\RedisTagAwareAdapter;
use Symfony\Component\Cache\Adapter\TagAwareAdapter;

require 'Symfony/Component/Cache/autoload.php';
require __DIR__.'/check.php';

$redis = RedisAdapter::createConnection(URLS[0]);
$cache = new RedisAdapter($redis, 'shop');
$tagged = new TagAwareAdapter(new RedisAdapter($redis, 'tags'));
$taggedInSets = new RedisTagAwareAdapter($redis, 'sets');

function check_tags($tagged)
{
    $get = fn ($value) => $tagged->get('page', function ($item) use ($value) {
        $item->tag(['news', 'sport', 'weather']);

        return $value;
    });
    $tagged->delete('page');
    equal([$get(1), $get(2)], [1, 1]);
    equal($tagged->invalidateTags(['news', 'sport', 'weather']), true);
    equal($get(3), 3);
}

$checks = [
    'get' => function () use ($cache) {
        $cache->deleteItem('user');
        $get = fn ($name) => $cache->get('user', function ($item) use ($name) {
            $item->expiresAfter(60);

            return $name;
        });
        equal([$get('Ada'), $get('Bob')], ['Ada', 'Ada']);
    },
    'many' => function () use ($cache) {
        foreach (['a', 'b'] as $key) {
            $cache->saveDeferred($cache->getItem($key)->set("value $key"));
        }
        equal($cache->commit(), true);
        $values = [];
        foreach ($cache->getItems(['a', 'b', 'missing']) as $key => $item) {
            $values[$key] = $item->get();
        }
        equal($values, ['a' => 'value a', 'b' => 'value b', 'missing' => null]);
        equal([$cache->deleteItems(['a', 'b']), $cache->hasItem('a')], [true, false]);
    },
    'tags' => fn () => check_tags($tagged),
    'tags_in_sets' => fn () => check_tags($taggedInSets),
    'clear' => function () use ($cache) {
        $cache->save($cache->getItem('user')->set('Ada'));
        equal([$cache->clear(), $cache->hasItem('user')], [true, false]);
    },
];

repeat($checks);
