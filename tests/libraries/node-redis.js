// Usage: node node-redis.js plain|modules|cluster|removal URL
// Does one round for each key on the standard input, and answers with a line: "ok", or the failure.

const assert = require('assert');
const readline = require('readline');
const { setTimeout: sleep } = require('timers/promises');
const { createClient, createCluster, defineScript } = require('redis');

const PATIENCE_MS = 30000;
const PAUSE_MS = 150;
const CLUSTER_KEYS = 20;
const REMOVAL_KEYS = 40;
const REMOVAL_PATIENCE_MS = 10000;
// A cluster client connects to the leader itself, so it sees the kill. It leaves the retry to the application.
const TRANSIENT = /^(ERR )?(CLUSTERDOWN|TRYAGAIN|UNKNOWN|MOVED|Socket closed|Disconnects client|The client is closed)/;
// Not every message names its code: a write after the peer's FIN is an EPIPE that does not.
const LOST_CONNECTION = ['ECONNABORTED', 'ECONNREFUSED', 'ECONNRESET', 'EPIPE'];

const isTransient = (error) => TRANSIENT.test(error.message) || LOST_CONNECTION.includes(error.code);

const script = (source) => defineScript({
  NUMBER_OF_KEYS: 1,
  SCRIPT: source,
  transformArguments: (...args) => args.map(String),
});

const scripts = {
  // Not atomic unless the script is.
  addOne: script(`
    local count = tonumber(redis.call('GET', KEYS[1]) or 0) + 1
    redis.call('SET', KEYS[1], count)
    return count`),
  // Counts a step only after the one before it: a retry changes nothing, and a lost step shows.
  advance: script(`
    local count = tonumber(redis.call('GET', KEYS[1]) or 0)
    if count + 1 == tonumber(ARGV[1]) then return redis.call('INCR', KEYS[1]) end
    return count`),
};

const upTo = (count) => Array.from({ length: count }, (_, index) => index + 1);

async function plainRound(clients, key) {
  const counts = [];
  for (let step = 0; step < 5; step++) {
    counts.push(...await Promise.all(clients.map((client) => client.addOne(key))));
    await sleep(PAUSE_MS);
  }
  assert.deepStrictEqual(counts.sort((a, b) => a - b), upTo(5 * clients.length));
}

async function retry(call, mayRetry = isTransient) {
  const deadline = Date.now() + PATIENCE_MS / 2;
  for (;;) {
    try {
      return await call();
    } catch (error) {
      if (!mayRetry(error) || Date.now() > deadline) throw error;
    }
    await sleep(PAUSE_MS);
  }
}

async function clusterRound([cluster], prefix) {
  const keys = upTo(CLUSTER_KEYS).map((number) => `${prefix}:${number}`).sort();
  for (const step of upTo(3)) {
    for (const key of keys) {
      assert.strictEqual(await retry(() => cluster.advance(key, step)), step, `${key} missed step ${step}`);
      await sleep(PAUSE_MS / 10);
    }
  }
  // On connections that have read the slots, the masters together list each key once, unless a leader changes meanwhile.
  await retry(async () => {
    for (const key of keys) assert.strictEqual(await retry(() => cluster.get(key)), '3');
    const lists = await Promise.all(cluster.getMasters().map(async ({ client }) => {
      await client.sendCommand(['CLUSTER', 'SLOTS']);
      return client.keys(`${prefix}:*`);
    }));
    assert.deepStrictEqual(lists.flat().sort(), keys);
  }, (error) => error.operator === 'deepStrictEqual' || isTransient(error));
}

// The first round writes the keys. Every round reads them.
async function removalRound([cluster], prefix, isFirst) {
  for (const number of upTo(REMOVAL_KEYS)) {
    const key = `${prefix}:${number}`;
    if (isFirst) await retry(() => cluster.set(key, key));
    assert.strictEqual(await retry(() => cluster.get(key)), key);
  }
}

async function modulesRound([client], key) {
  const seen = `${key}-seen`;
  await client.json.set(key, '$', { count: 1, items: [] });
  await client.bf.reserve(seen, 0.001, 100);
  const replies = await client.multi()
    .json.numIncrBy(key, '$.count', 2)
    .json.arrAppend(key, '.items', { sku: 'a' })
    .bf.add(seen, 'a')
    .exec();
  assert.deepStrictEqual(replies, [[3], 1, true]);
  assert.deepStrictEqual(await client.json.get(key), { count: 3, items: [{ sku: 'a' }] });
  assert.deepStrictEqual(await client.bf.mExists(seen, ['a', 'b']), [true, false]);
  assert.strictEqual((await client.bf.info(seen)).numberOfInsertedItems, 1);
}

const ROUNDS = { plain: plainRound, modules: modulesRound, cluster: clusterRound, removal: removalRound };

function fail(error) {
  console.log(String(error.stack ?? error).replace(/\s+/g, ' '));
  process.exit(1);
}

async function main(mode, url) {
  const isCluster = !['plain', 'modules'].includes(mode);
  const clients = isCluster
    ? [createCluster({ rootNodes: [{ url }], scripts })]
    : upTo(4).map(() => createClient({ url, scripts }));
  for (const client of clients) {
    client.on('error', (error) => (isCluster && isTransient(error)) || fail(error));
    await client.connect();
  }
  let isFirst = true;
  for await (const key of readline.createInterface({ input: process.stdin })) {
    const patience = mode === 'removal' && !isFirst ? REMOVAL_PATIENCE_MS : PATIENCE_MS;
    const watchdog = setTimeout(() => fail('a command hangs'), patience);
    await ROUNDS[mode](clients, key, isFirst);
    isFirst = false;
    clearTimeout(watchdog);
    console.log('ok');
  }
  process.exit(0);
}

main(...process.argv.slice(2)).catch(fail);
