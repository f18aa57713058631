<?php
// One request: adds 1 to a counter in the session whose id is the argument, and prints the counter.

// phpredis reports a lock that it cannot take or release as a notice, and goes on.
error_reporting(E_ALL);
set_error_handler(function (int $level, string $message): void {
    fwrite(STDERR, "$message\n");
    exit(1);
});

session_id($argv[1]);
session_start();
$count = ($_SESSION['count'] ?? 0) + 1;
// Without the lock, a concurrent request would read the same counter meanwhile.
usleep(250000);
$_SESSION['count'] = $count;
session_write_close();
echo $count;
