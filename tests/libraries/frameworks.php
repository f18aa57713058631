<?php
// Does one round with a framework for each key on standard input, and prints "ok".
// Usage: frameworks.php laravel|laravel_backlog|symfony|messenger HOST PORT

function equal($found, $expected) {
    if ($found !== $expected) {
        throw new Exception('found ' . json_encode($found) . ', expected ' . json_encode($expected));
    }
}

function laravel_cache_and_queue($host, $port) {
    require 'Illuminate/Cache/autoload.php';
    require 'Illuminate/Queue/autoload.php';
    require 'Illuminate/Redis/autoload.php';
    $container = new Illuminate\Container\Container();
    $redis = new Illuminate\Redis\RedisManager($container, 'phpredis', ['default' => ['host' => $host, 'port' => $port]]);
    $cache = new Illuminate\Cache\Repository(new Illuminate\Cache\RedisStore($redis));
    $queue = new Illuminate\Queue\RedisQueue($redis);
    $queue->setContainer($container);
    return [$cache, $queue];
}

function take_jobs($queue, $key) {
    foreach (['now', 'later'] as $data) {
        $job = $queue->pop($key);
        equal($job?->payload()['data'], $data);
        $job->delete();
    }
    equal($queue->size($key), 0);
}

function laravel($host, $port) {
    [$cache, $queue] = laravel_cache_and_queue($host, $port);
    return function ($key) use ($cache, $queue) {
        $values = ["$key-a" => 'a', "$key-b" => 'b', "$key-c" => 'c'];
        $cache->putMany($values, 600);
        equal($cache->many(array_keys($values)), $values);
        $queue->push('Job', 'now', $key);
        $queue->later(0, 'Job', 'later', $key);
        take_jobs($queue, $key);
    };
}

// The first round leaves two jobs and a lock, and the second one must find them.
function laravel_backlog($host, $port) {
    [$cache, $queue] = laravel_cache_and_queue($host, $port);
    $isFirst = true;
    return function ($key) use ($cache, $queue, &$isFirst) {
        equal($cache->lock($key, 600)->get(), $isFirst);
        if ($isFirst) {
            $queue->push('Job', 'now', $key);
            $queue->later(0, 'Job', 'later', $key);
        } else {
            take_jobs($queue, $key);
        }
        $isFirst = false;
    };
}

function symfony($host, $port) {
    require 'Symfony/Component/Cache/autoload.php';
    $redis = Symfony\Component\Cache\Adapter\RedisAdapter::createConnection("redis://$host:$port");
    $cache = new Symfony\Component\Cache\Adapter\RedisTagAwareAdapter($redis);
    return function ($key) use ($cache) {
        $tags = ["$key-a" => "$key-old", "$key-b" => "$key-old", "$key-c" => "$key-kept"];
        foreach ($tags as $name => $tag) {
            $cache->saveDeferred($cache->getItem($name)->set('value')->tag($tag));
        }
        $values = fn() => array_map(fn($name) => $cache->getItem($name)->get(), array_keys($tags));
        equal([$cache->commit(), $values()], [true, ['value', 'value', 'value']]);
        equal([$cache->invalidateTags(["$key-old"]), $values()], [true, [null, null, 'value']]);
    };
}

function messenger($host, $port) {
    return require __DIR__ . '/messenger.php';
}

[, $framework, $host, $port] = $argv;
$round = $framework($host, $port);
while ($line = fgets(STDIN)) {
    $round(trim($line));
    echo "ok\n";
}
