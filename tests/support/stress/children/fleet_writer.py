"""Appends as many events as each line says, one at a time, to stores drawn at random.

Then it prints the processor time that it has used so far.
"""

import sys
import time
from random import Random

import pyesdb


def main(directory: str, name: str) -> None:
    random, number = Random(name), 0
    with pyesdb.open(directory) as db:
        ids = list(db.list_stores(prefix="t-"))
        print("ready", flush=True)
        for line in sys.stdin:
            for _ in range(int(line)):
                number += 1
                data = {"id": f"{name}-{number}"}
                db.store(random.choice(ids)).append(f"mail-{name}", pyesdb.NewEvent("Mail", data))
            print(time.process_time(), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
