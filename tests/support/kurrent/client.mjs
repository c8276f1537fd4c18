// Uses the official Node client, which writes through grpc-js and reads through a Rust library.
// Arguments: the folder of the package, a connection string, and the name of a scenario.
import assert from "node:assert/strict";
import { createRequire } from "node:module";

const [folder, address, scenario] = process.argv.slice(2);
const kurrent = createRequire(import.meta.url)(folder);
const { jsonEvent, binaryEvent } = kurrent;
const client = kurrent.KurrentDBClient.connectionString(address);
const made = (data = {}) => jsonEvent({ type: "Made", data });

async function all(resolved) {
  const events = [];
  for await (const { event } of resolved) events.push(event);
  return events;
}

async function dump() {
  const toText = (_, value) => (typeof value === "bigint" ? String(value) : value);
  for await (const resolved of client.readAll()) {
    if (!resolved.event.streamId.startsWith("$")) console.log(JSON.stringify(resolved, toText));
  }
}

async function streams() {
  const [native] = await all(client.readStream("native"));
  assert.deepEqual([native.type, native.data, native.metadata], ["Native", { n: 1 }, { m: 2 }]);

  const first = jsonEvent({ type: "Made", data: { ö: 1 }, metadata: { by: "node" } });
  const bytes = binaryEvent({ type: "Bytes", data: Uint8Array.of(255, 0) });
  for (let attempt = 0; attempt < 2; attempt++) {
    const result = await client.appendToStream("node-1", [first, bytes], { streamState: "no_stream" });
    assert.deepEqual([result.nextExpectedRevision, result.position.commit], [1n, 3n]);
  }
  const read = await all(client.readStream("node-1"));
  assert.deepEqual(read.map((event) => event.id), [first.id, bytes.id]);
  assert.deepEqual([...read[1].data], [255, 0]);
  assert.equal((await all(client.readStream("$ce-node", { resolveLinkTos: true }))).length, 2);

  // All appends share one call, which must survive their errors.
  await assert.rejects(client.appendToStream("node-1", made(), { streamState: 0n }), {
    type: "wrong-expected-version",
    actualState: 1n,
  });
  await assert.rejects(client.appendToStream("large", made({ text: "x".repeat(6 << 20) })), {
    type: "maximum-append-size-exceeded",
  });
  await assert.rejects(client.appendToStream("$secret", made()), { type: "access-denied" });
  await Promise.all(Array.from({ length: 300 }, (_, n) => client.appendToStream("many", made({ n }))));
  assert.equal((await all(client.readStream("many"))).length, 300);

  await client.setStreamMetadata("many", { maxCount: 2, owner: "node" });
  assert.deepEqual((await client.getStreamMetadata("many")).metadata, { maxCount: 2, owner: "node" });
  await assert.rejects(client.deleteStream("many", { expectedRevision: 1n }), {
    type: "wrong-expected-version",
  });
  await client.tombstoneStream("many");
  await assert.rejects(client.appendToStream("many", made()), { type: "stream-deleted" });
  await assert.rejects(all(client.readStream("many")), { type: "stream-deleted" });
  await assert.rejects(all(client.readStream("missing")), { type: "stream-not-found" });

  const parts = ["x", "y"].map((streamName) => ({ streamName, expectedState: "no_stream", events: [made()] }));
  assert.equal((await client.multiStreamAppend(parts)).responses.length, 2);
  await assert.rejects(client.multiStreamAppend([{ ...parts[0], events: [made()] }]), {
    type: "wrong-expected-version",
  });

  const filter = kurrent.streamNameFilter({ prefixes: ["late"] });
  const subscription = client.subscribeToAll({ filter });
  await client.appendToStream("late-1", made());
  assert.equal((await subscription[Symbol.asyncIterator]().next()).value.event.streamId, "late-1");
}

async function idle() {
  await client.appendToStream("before", made());
  const subscription = client.subscribeToStream("late");
  subscription.on("confirmation", () => console.log("subscribed"));
  await subscription[Symbol.asyncIterator]().next();
  await client.appendToStream("after", made());
  assert.equal((await all(client.readStream("after"))).length, 1);
}

await { dump, streams, idle }[scenario]();
process.exit(0);
