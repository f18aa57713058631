// node-redis as a Program of base.py.

const readline = require('readline');
const { createClient, createCluster } = require('redis');

const describe = (error) => `${error.code ?? ''} ${error.message}`.replace(/\s+/g, ' ');

async function main() {
  const rootNodes = process.env.ADDRESSES.split(',').map((address) => ({ url: `redis://${address}` }));
  const client = process.env.MODE === 'cluster' ? createCluster({ rootNodes }) : createClient(rootNodes[0]);
  // The library requires a listener.
  client.on('error', (error) => console.error(describe(error)));
  await client.connect();
  console.log('ready');
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [verb, token] = line.split(' ');
    const reply = verb === 'add' ? client.incr(token) : client.del(token);
    console.log(await reply.then(() => 'ok', describe));
  }
  process.exit(0);
}

main();
