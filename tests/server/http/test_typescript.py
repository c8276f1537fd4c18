"""A TypeScript client that is generated from the OpenAPI document uses a real server."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.support.docs.commands import HOWTO
from tests.support.programs import NODE_MODULES, node_package, program
from tests.support.server.api import Api, api

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

__all__ = ["api"]

MORE = r"""
const APPEND = "/stores/{store}/stream/events";
params.query.stream = "a/b #1?";
const events = [{ type: "Sent", metadata: { by: "Ann" } }];
await client.POST(APPEND, { params, body: { events, expected: "no_stream" } });
const refused = await client.POST(APPEND, { params, body: { events, expected: 5 } });
console.log(refused.error?.code, refused.error?.actual);

// @ts-expect-error: the types must refuse a word that the server refuses
await client.POST(APPEND, { params, body: { events, expected: "new" } });

const BACKUP = "/stores/{store}/backup";
const backup = await client.GET(BACKUP, { params: { path }, parseAs: "blob" });
const restored = { path: { store: "restored" } };
await client.PUT(BACKUP, {
  params: restored,
  body: "",
  bodySerializer: () => backup.data,
  headers: { "Content-Type": "application/octet-stream" },
});
const rest = await client.GET("/stores/{store}/events", {
  params: { ...restored, query: { after: 1 } },
});
console.log("restored", rest.data?.events.map((event) => event.type));

const following = await client.GET("/stores/{store}/follow", {
  params: { path, query: { type: ["Sent", "Paid"] } },
  parseAs: "stream",
});
type Event = import("./pyesdb.js").components["schemas"]["Event"];
let text = "";
for await (const part of following.data!.pipeThrough(new TextDecoderStream())) {
  const messages = (text + part).split("\n\n");
  text = messages.pop()!;
  for (const message of messages) {
    if (message.startsWith("event: caught_up")) {
      await client.POST(APPEND, { params, body: { events: [{ type: "Paid" }] } });
    }
    if (message.startsWith("event:")) continue;
    const event: Event = JSON.parse(message.split("\ndata: ")[1]);
    console.log("followed", event.stream, event.type, event.metadata);
    if (event.type === "Paid") process.exit();
  }
}
"""
"""Continues the manual's example."""


def test_a_generated_client_creates_appends_reads_and_follows(api: Api, tmp_path: Path) -> None:
    variables = {"API": f"http://127.0.0.1:{api.port}/api/v1", "TOKEN": api.token}

    def node(*arguments: object) -> str:
        command = [program("node"), *map(str, arguments)]
        done = subprocess.run(
            command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    generator = node_package("openapi-typescript") / "bin" / "cli.js"
    compiler = node_package("typescript") / "bin" / "tsc"
    (tmp_path / "node_modules").symlink_to(NODE_MODULES)
    manual = (HOWTO / "http.md").read_text("utf-8")
    [example] = re.findall(r"^```ts\n(.*?)^```$", manual, re.MULTILINE | re.DOTALL)
    (tmp_path / "client.mts").write_text(example + MORE)

    node(generator, f"{variables['API']}/openapi.json", "-o", "pyesdb.ts")
    node(compiler, "--strict", "--skipLibCheck", "--module", "nodenext", "client.mts")
    assert node("client.mjs").splitlines() == [
        "1 InvoiceIssued { total: 30 }",
        "wrong_expected_version 0",
        "restored [ 'Sent' ]",
        "followed a/b #1? Sent { by: 'Ann' }",
        "followed a/b #1? Paid {}",
    ]
