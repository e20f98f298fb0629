<?php
// Laravel's queue with phpredis: `laravel_app.php [work]`. Every operation is a script, and some use cjson.
require 'Illuminate/Queue/autoload.php';
require 'Illuminate/Events/autoload.php';

function record($event, $number)
{
    file_put_contents('journal', "$event $number\n", FILE_APPEND);
}

class Job
{
    public function fire($job, $number)
    {
        record('done', $number);
        $job->delete();
    }
}

class ErrorLog implements Illuminate\Contracts\Debug\ExceptionHandler
{
    public function report(Throwable $error) { fwrite(STDERR, "$error\n"); }
    public function shouldReport(Throwable $error) { return true; }
    public function render($request, Throwable $error) {}
    public function renderForConsole($output, Throwable $error) {}
}

$capsule = new Illuminate\Queue\Capsule\Manager();
$app = $capsule->getContainer();
$server = ['host' => '127.0.0.1', 'port' => (int) getenv('REDIS_PORT'), 'read_timeout' => 60];
$app->instance('redis', new Illuminate\Redis\RedisManager($app, 'phpredis', ['default' => $server]));
$capsule->addConnection(['driver' => 'redis', 'connection' => 'default', 'queue' => 'jobs', 'retry_after' => 10, 'block_for' => 1]);

if (($argv[1] ?? '') == 'work') {
    $worker = new Illuminate\Queue\Worker($capsule->getQueueManager(), new Illuminate\Events\Dispatcher($app), new ErrorLog(), fn () => false);
    exit($worker->daemon('default', 'jobs', new Illuminate\Queue\WorkerOptions(sleep: 0, maxTries: 0)));
}
$queue = $capsule->getConnection();
while ($line = fgets(STDIN)) {
    $number = (int) $line;
    try {
        $number % 3 == 1 ? $queue->later(1, 'Job', $number) : $queue->push('Job', $number);
        record('accepted', $number);
    } catch (Throwable $error) {
        (new ErrorLog())->report($error);
        record('refused', $number);
    }
}
