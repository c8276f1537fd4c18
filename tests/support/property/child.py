"""Another process on the same directory: operations come in as lines of JSON, answers go out.

    python -m tests.support.property.child

The first line names the directory; an empty line closes the database, and the next line names
another directory.
"""

import json
import sys
from pathlib import Path

from pyesdb.engine.machine import transaction
from tests.support.machine.lab import SHORT_RUN
from tests.support.property.operations import Performer


def main() -> None:
    transaction.RUN = SHORT_RUN
    performer: Performer | None = None
    for line in sys.stdin:
        if not line.strip():
            if performer is not None:
                performer.close()
            performer, answer = None, None
        elif performer is None:
            performer, answer = Performer(Path(json.loads(line))), None
        else:
            answer = performer.perform(json.loads(line))
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    main()
