<?php
// Delays COUNT jobs of 1 KB with Laravel's Redis queue. When all are due, it takes each, and prints its number.
// Usage: laravel.php HOST PORT QUEUE COUNT
require 'Illuminate/Queue/autoload.php';
require 'Illuminate/Redis/autoload.php';

[, $host, $port, $name, $count] = $argv;
$container = new Illuminate\Container\Container();
$redis = new Illuminate\Redis\RedisManager($container, 'phpredis', ['default' => ['host' => $host, 'port' => $port]]);
$queue = new Illuminate\Queue\RedisQueue($redis, $name);
$queue->setContainer($container);

for ($number = 0; $number < $count; $number++) {
    $queue->later(0, 'Job', [$number, bin2hex(random_bytes(500))]);
}
while ($job = $queue->pop()) {
    echo $job->payload()['data'][0], "\n";
    $job->delete();
}
