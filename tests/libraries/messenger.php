<?php
// The rounds of Symfony Messenger for frameworks.php, with its own worker and retry listener.

use Symfony\Component\EventDispatcher\EventDispatcher;
use Symfony\Component\Messenger\Bridge\Redis\Transport\RedisTransportFactory;
use Symfony\Component\Messenger\{Envelope, MessageBus, Worker};
use Symfony\Component\Messenger\Event\WorkerRunningEvent;
use Symfony\Component\Messenger\EventListener\SendFailedMessageForRetryListener;
use Symfony\Component\Messenger\Handler\HandlersLocator;
use Symfony\Component\Messenger\Middleware\HandleMessageMiddleware;
use Symfony\Component\Messenger\Retry\MultiplierRetryStrategy;
use Symfony\Component\Messenger\Stamp\DelayStamp;
use Symfony\Component\Messenger\Transport\Serialization\PhpSerializer;

require 'Psr/Container/autoload.php';
require 'Symfony/Component/EventDispatcher/autoload.php';
require 'Symfony/Component/Messenger/autoload.php';

function container_of($service) {
    return new class($service) implements Psr\Container\ContainerInterface {
        public function __construct(private $service) {}
        public function get(string $id) { return $this->service; }
        public function has(string $id): bool { return true; }
    };
}

// Runs a worker for so many attempts, and returns their jobs, sorted. The job "flaky" fails once.
function work($transport, $attempts) {
    $runs = [];
    $handler = function ($job) use (&$runs) {
        $fails = $job->name === 'flaky' && !in_array('flaky', $runs);
        $runs[] = $job->name;
        if ($fails) {
            throw new Exception('the first attempt fails');
        }
    };
    $events = new EventDispatcher();
    $events->addSubscriber(new SendFailedMessageForRetryListener(container_of($transport), container_of(new MultiplierRetryStrategy(3, 50))));
    $events->addListener(WorkerRunningEvent::class, function ($event) use (&$runs, $attempts) {
        if ($event->isWorkerIdle() && count($runs) >= $attempts) {
            $event->getWorker()->stop();
        }
    });
    $bus = new MessageBus([new HandleMessageMiddleware(new HandlersLocator(['*' => [$handler]]))]);
    (new Worker(['redis' => $transport], $bus, $events))->run(['sleep' => 50_000]);
    sort($runs);
    return $runs;
}

return function ($key) use ($host, $port) {
    $connect = fn($options = []) => (new RedisTransportFactory())->createTransport("redis://$host:$port/$key", $options, new PhpSerializer());
    $producer = $connect();
    $send = fn($name, ...$stamps) => $producer->send(new Envelope((object) ['name' => $name], $stamps));
    // A worker takes a job and dies. The next one has the same name.
    $send('interrupted');
    equal(count($connect()->get()), 1);
    $send('delayed', new DelayStamp(50));
    $send('flaky');
    $send('plain');
    equal(work($connect(), 5), ['delayed', 'flaky', 'flaky', 'interrupted', 'plain']);
    // A worker with another name claims such a job, by default after an hour.
    $send('claimed');
    equal(count($connect()->get()), 1);
    equal(work($connect(['consumer' => 'other', 'redeliver_timeout' => 1, 'claim_interval' => 0]), 1), ['claimed']);
    equal($connect()->get(), []);
};
