<?php
// phpredis as a Program of base.py. After a failure it connects again, as the next PHP request would.

function master(array $sentinels): array
{
    foreach ($sentinels as $address) {
        [$host, $port] = explode(':', $address);
        try {
            $sentinel = version_compare(phpversion('redis'), '6', '<')
                ? new RedisSentinel($host, (int) $port)
                : new RedisSentinel(['host' => $host, 'port' => (int) $port]);
            if ($master = $sentinel->getMasterAddrByName(getenv('MASTER'))) {
                return $master;
            }
        } catch (RedisException) {
            continue;
        }
    }
    throw new RedisException('No master found');
}

function connect(): Redis|RedisCluster
{
    $addresses = explode(',', getenv('ADDRESSES'));
    if (getenv('MODE') === 'cluster') {
        return new RedisCluster(null, $addresses);
    }
    [$host, $port] = getenv('MODE') === 'Sentinel' ? master($addresses) : explode(':', $addresses[0]);
    $client = new Redis();
    $client->connect($host, (int) $port);
    return $client;
}

$client = null;
echo "ready\n";
while ($line = fgets(STDIN)) {
    [$verb, $token] = explode(' ', trim($line));
    try {
        $client ??= connect();
        if (($verb === 'add' ? $client->incr($token) : $client->del($token)) === false) {
            throw new RedisException($client->getLastError() ?? 'false without an error reply');
        }
        echo "ok\n";
    } catch (RedisException | RedisClusterException $error) {
        echo strtr($error->getMessage(), "\r\n", '  '), "\n";
        $client = null;
    }
    // A RedisCluster lasts for one request. In version 5.3, one that outlives the restart of a node can hang,
    // also on Valkey Cluster.
    if ($client instanceof RedisCluster) {
        $client = null;
    }
}
