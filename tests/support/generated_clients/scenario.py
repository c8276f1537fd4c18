"""Uses a generated Python client, and prints the same lines as Scenario.java."""

import os
import sys
from importlib import import_module

api = import_module("openapi_client")  # it exists only during the test
client = api.ApiClient(api.Configuration(os.environ["API"], access_token=os.environ["TOKEN"]))
store, restored, stream = sys.argv[1], f"{sys.argv[1]}-restored", "a/b #1?"
stores = api.StoresApi(client)
print(stores.create_store(store).incarnation)

events = [api.EventToAppend(type="Placed", data={"total": 30})]
for expected in "no_stream", 0, "no_stream":
    body = api.StreamAppend(events=events, expected=api.AppendPartExpected(expected))
    try:
        api.AppendingApi(client).append_to_stream(store, stream, body)
    except api.ApiException as refusal:
        print("refused", refusal.status)

stores.restore_backup(restored, bytes(stores.download_backup(store)))
for as_of in None, 1:
    page = api.ReadingApi(client).read_stream(restored, stream, as_of=as_of)
    print("read", len(page.events), page.events[0].data["total"])
print(api.ReadingApi(client).get_event_data(restored, 1).decode().replace(" ", ""))
for sql, parameters in ("select ?", ["list"]), ("select :word", {"word": "map"}):
    answer = api.SQLApi(client).run_sql(restored, api.SqlStatement(sql=sql, parameters=parameters))
    print(answer.rows[0][0].actual_instance)
