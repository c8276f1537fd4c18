// Uses persistent subscriptions through the official Node client, and prints what it sees as JSON.
// Arguments: the folder of the package, a connection string, and the server's process id.
const k = require(process.argv[2]);
const client = k.KurrentDBClient.connectionString([process.argv[3]]);
const settings = k.persistentSubscriptionToStreamSettingsFromDefaults;
const errorOf = (promise) => promise.then(() => "none", (error) => error.type);

async function consume(group, count, settle) {
  const seen = [];
  for await (const found of group) {
    seen.push([found.event.data.n, found.retryCount]);
    await settle(found);
    if (seen.length === count) break;
  }
  await group.unsubscribe();
  return seen;
}

// The server may have lost what the check waits for, so the number of attempts is limited.
async function until(check) {
  for (let attempts = 0; !(await check()); attempts++) {
    if (attempts === 1000) throw new Error(`The check never passed: ${check}`);
    await new Promise((resolve) => setTimeout(resolve, 50));
  }
}

async function main() {
  const said = {};
  const events = [0, 1, 2].map((n) => k.jsonEvent({ type: `Type${n}`, data: { n } }));
  await client.appendToStream("order-1", events);
  const create = (name, stream, more) =>
    client.createPersistentSubscriptionToStream(stream, name, settings(more));
  const info = () => client.getPersistentSubscriptionToStreamInfo("order-1", "g");

  await create("g", "order-1", { startFrom: 1n, consumerStrategyName: k.PINNED });
  said.again = await errorOf(create("g", "order-1", {}));
  let group = client.subscribeToPersistentSubscriptionToStream("order-1", "g", { bufferSize: 1 });
  said.stream = await consume(group, 3, (found) =>
    found.retryCount || found.event.data.n === 2
      ? group.nack(k.PARK, "poison", found)
      : group.nack(k.RETRY, "again", found),
  );
  await until(async () => (await info()).stats.parkedMessageCount === 2n);
  const { startFrom, consumerStrategyName } = (await info()).settings;
  said.settings = [String(startFrom), consumerStrategyName];
  await client.replayParkedMessagesToStream("order-1", "g", { stopAt: 1 });
  said.parked = Number((await info()).stats.parkedMessageCount);

  group = client.subscribeToPersistentSubscriptionToStream("order-1", "g");
  said.dropped = await errorOf(
    consume(group, 2, async (found) => {
      said.replayed = found.event.data.n;
      await client.restartPersistentSubscriptionSubsystem();
    }),
  );

  await create("g", "$ce-order", { startFrom: k.START, resolveLinkTos: true });
  group = client.subscribeToPersistentSubscriptionToStream("$ce-order", "g");
  said.category = await consume(group, 3, (found) => group.ack(found));

  await client.createPersistentSubscriptionToAll(
    "g",
    k.persistentSubscriptionToAllSettingsFromDefaults({ startFrom: k.START }),
    { filter: k.eventTypeFilter({ prefixes: ["Type0", "Type2"] }) },
  );
  group = client.subscribeToPersistentSubscriptionToAll("g");
  said.all = await consume(group, 2, (found) => {
    // The paused server reads the last ack together with the cancellation.
    if (found.event.data.n === 2) process.kill(Number(process.argv[4]), "SIGSTOP");
    return group.ack(found);
  });
  await new Promise((resolve) => setTimeout(resolve, 100));
  process.kill(Number(process.argv[4]), "SIGCONT");

  await client.deletePersistentSubscriptionToStream("order-1", "g");
  said.deleted = await errorOf(info());
  said.listed = (await client.listAllPersistentSubscriptions()).map((one) => one.eventSource);
  console.log(JSON.stringify(said));
  await client.dispose();
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
