// This client tests a library that is not written in Go. It logs in, reads, writes, watches, takes a lock and runs for election.
// It prints the results as JSON.
// Arguments: the server's address, a user, the user's password, and the key prefix that the user may access.
const { Etcd3 } = require('etcd3');

const [address, username, password, prefix] = process.argv.slice(2);
const connect = () => new Etcd3({ hosts: `http://${address}`, auth: { username, password } });
const failure = (promise) => promise.then(() => 'no error', (err) => err.constructor.name);

async function main() {
  const client = connect();
  const rival = connect();
  const seen = {};

  const watcher = await client.watch().prefix(prefix).create();
  const event = new Promise((resolve) => watcher.once('put', (kv) => resolve(kv.value.toString())));
  await client.put(`${prefix}key`).value('hello');
  seen.get = await client.get(`${prefix}key`).string();
  seen.watch = await event;
  await watcher.cancel();
  seen.forbidden = await failure(client.get('of another').string());

  const lock = await client.lock(`${prefix}lock`).acquire();
  seen.locked = await failure(rival.lock(`${prefix}lock`).acquire());
  await lock.release();
  await (await rival.lock(`${prefix}lock`).acquire()).release();

  const campaign = client.election(`${prefix}election`).campaign('first');
  await new Promise((resolve, reject) => campaign.once('elected', resolve).once('error', reject));
  const observer = await rival.election(`${prefix}election`).observe();
  seen.leader = observer.leader();
  await observer.cancel();
  await campaign.resign();

  client.close();
  rival.close();
  console.log(JSON.stringify(seen));
}

main().catch((err) => {
  console.error(err);
  process.exit(1);
});
