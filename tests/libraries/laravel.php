<?php
// Delays COUNT jobs of 1 KB with Laravel's Redis queue. The first pop moves all of them in one script.
// It takes 2,000 jobs, and prints their numbers and those of the jobs that wait.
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
for ($taken = 0; $taken < 2000 && ($job = $queue->pop()); $taken++) {
    echo $job->payload()['data'][0], "\n";
    $job->delete();
}
foreach ($redis->connection()->lrange($queue->getQueue(null), 0, -1) as $payload) {
    echo json_decode($payload, true)['data'][0], "\n";
}
