<?php
// Writes with Predis, as `it/discovery/lost_member.rs` describes. Like a web request, each write has a new client.
error_reporting(E_ALL & ~E_DEPRECATED);
require 'Predis/Autoloader.php';
Predis\Autoloader::register();

function connect(): Predis\Client
{
    $timeouts = getenv('WITH_TIMEOUTS') ? ['read_write_timeout' => 1] : [];
    $sentinel = fn (string $host): array => ['host' => $host, 'port' => 26379] + $timeouts;
    $options = ['replication' => 'sentinel', 'service' => 'mymaster', 'parameters' => $timeouts];
    return new Predis\Client(array_map($sentinel, explode(',', getenv('HOSTS'))), $options);
}

function has_input_ended(): bool
{
    $readable = [STDIN];
    $none = null;
    return stream_select($readable, $none, $none, 0, 50000) > 0;
}

$accepted = [];
for ($number = 1; !has_input_ended(); $number++) {
    try {
        connect()->set("predis/$number", 1);
        $accepted[] = "predis/$number";
        file_put_contents('predis.journal', "accepted $number " . hrtime(true) / 1e9 . "\n", FILE_APPEND);
    } catch (Exception $error) {
        fwrite(STDERR, $error->getMessage() . "\n");
    }
}
exit(in_array(null, connect()->mget($accepted), true) ? 1 : 0);
