<?php
// Predis as a Program of libraries.py. It retries by itself, and reads at a replica until its first write.
error_reporting(E_ALL & ~E_DEPRECATED);
require 'Predis/autoload.php';

while ($line = fgets(STDIN)) {
    $request = json_decode($line);
    if (isset($request->keys)) {
        if ($role === 'master') {
            $client->mset(array_combine($request->keys, $request->keys));
        }
        $values = $client->mget($request->keys);
        $port = $client->getConnection()->getCurrent()->getParameters()->port;
        echo json_encode(['values' => $values, 'port' => $port]), "\n";
    } else {
        $role = $request->role;
        $sentinels = array_map(fn ($port) => "tcp://$request->host:$port", $request->sentinels);
        $parameters = array_filter(['password' => $request->password, 'read_write_timeout' => $request->timeout]);
        $client = new Predis\Client($sentinels, ['replication' => 'sentinel', 'service' => $request->name, 'parameters' => $parameters]);
        echo "{}\n";
    }
}
