"""Imports files as other event stores export them, as docs/howto/transfer.md describes."""

import csv
import json

import pyesdb
from pyesdb.transfer import import_events

with open("messages.csv", "w") as file:  # what the command above wrote
    print("id,stream_name,type,position,global_position,data,metadata,time", file=file)
    print(
        'a5eb2a97-84d9-4ccf-8a56-7160338b11e2,account-1,Opened,0,1,"{""name"": ""Ada""}",,'
        "2024-01-31 12:00:00.5",
        file=file,
    )
    print(
        'a5eb2a97-84d9-4ccf-8a56-7160338b11e3,account-1,Deposited,1,2,"{""amount"": 1.10}",,'
        "2024-01-31 12:00:01",
        file=file,
    )

db = pyesdb.open("shop-data")
store = db.create_store("accounts")
assert import_events(store, "messages.csv").events == 2
opened, deposited = store.read("account-1")
assert (opened.type, opened.json(), deposited.version) == ("Opened", {"name": "Ada"}, 1)
assert str(opened.time) == "2024-01-31 12:00:00.500000+00:00"


with open("events.jsonl", "w") as file:  # two events, as the program writes them
    for n, data in enumerate(["eyJ0b3RhbCI6MzB9", "eyJieSI6ImNhcmQifQ=="]):
        print(
            json.dumps(
                {
                    "type": ["OrderPlaced", "OrderPaid"][n],
                    "data": data,
                    "metadata": "",
                    "content_type": "application/json",
                    "id": f"a5eb2a97-84d9-4ccf-8a56-7160338b11e{n}",
                    "stream_name": "order-1",
                    "stream_position": n,
                    "commit_position": 100 + n,
                    "recorded_at": "2024-01-31T12:00:00Z",
                }
            ),
            file=file,
        )

orders = db.create_store("orders")
import_events(orders, "events.jsonl")
assert [event.json() for event in orders.read("order-1")] == [{"total": 30}, {"by": "card"}]

with open("books.ndjson", "w") as file:
    print('{"type":"heartbeat","payload":{}}', file=file)
    print(
        '{"type":"event","payload":{"specversion":"1.0","id":"0","source":"https://library.example.com",'
        '"subject":"/books/42","type":"com.example.library.book-acquired","time":"2024-01-31T12:00:00Z",'
        '"datacontenttype":"application/json","data":{"title":"Dune"},"hash":"..."}}',
        file=file,
    )

books = db.create_store("books")
assert import_events(books, "books.ndjson").events == 1
assert books.read("/books/42").first().json() == {"title": "Dune"}


with open("readings.csv", "w") as file:
    file.write("meter,read_at,kwh\n7,2024-01-31T12:00:00Z,12.5\n8,2024-01-31T12:00:05Z,3.1\n")

with open("readings.csv", newline="") as table, open("readings.jsonl", "w") as lines:
    for row in csv.DictReader(table):
        event = {
            "stream": f"meter-{row['meter']}",
            "type": "MeterRead",
            "time": row["read_at"],
            "data": {"kwh": float(row["kwh"])},
        }
        print(json.dumps(event), file=lines)

meters = db.create_store("meters")
assert import_events(meters, "readings.jsonl").events == 2
assert meters.read("meter-7").first().json() == {"kwh": 12.5}

assert len(orders.read_all().to_list()) == 2
assert orders.verify().ok
db.close()
