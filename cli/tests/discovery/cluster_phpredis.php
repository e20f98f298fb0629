<?php
// Writes 30 keys with phpredis's RedisCluster, and prints how many of them a scan of all masters finds and can read.
$redis = new RedisCluster(null, ["127.0.0.1:$argv[1]"]);
foreach (range(1, 30) as $number) {
    $redis->multi()->set("php:$number", 1)->incr("php:$number")->exec();
}
$keys = [];
foreach ($redis->_masters() as $master) {
    $cursor = null;
    do {
        $keys = array_merge($keys, $redis->scan($cursor, $master, 'php:*') ?: []);
    } while ($cursor);
}
echo count(array_keys($redis->mget(array_values(array_unique($keys))), '2')), "\n";
