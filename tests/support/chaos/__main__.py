"""`make chaos`: a run of some minutes, with its seed and what it measured."""

import argparse
import os
import shutil
import sys
import tempfile
import time
from contextlib import nullcontext
from pathlib import Path
from random import SystemRandom
from string import ascii_lowercase

from tests.support.chaos.combined import stall_and_kill
from tests.support.chaos.endings import lose_majority, split_history
from tests.support.chaos.faults import APART, FAULTS
from tests.support.chaos.history import Broken
from tests.support.chaos.machines import Machines, missing
from tests.support.chaos.members import CHANGES, SPARES
from tests.support.chaos.run import REPEATED, run
from tests.support.chaos.settings import BACKUP, ENCRYPTION
from tests.support.chaos.take_over import TAKE_OVER
from tests.support.chaos.tenants import STORES
from tests.support.chaos.upgrade import UPGRADE
from tests.support.chaos.waiting_faults import WAITING_FAULTS
from tests.support.cluster.stalled_disk import can_stall_disks

GROUPS = {
    "members": [*CHANGES],
    "waiting": [*WAITING_FAULTS, lose_majority.__name__],
    "default": [TAKE_OVER, *REPEATED, lose_majority.__name__, split_history.__name__],
}
VARIANTS = UPGRADE, BACKUP, ENCRYPTION
"""They change a whole run, so only `--faults` selects them."""


def main() -> int:
    """Returns the exit code."""
    parser = argparse.ArgumentParser(description="Runs a cluster under single and combined faults.")
    parser.add_argument("--minutes", type=float, default=2)
    parser.add_argument("--seed", type=int, default=SystemRandom().randrange(10**6))
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--tenants", type=int, default=STORES)
    parser.add_argument(
        "--faults",
        default="default",
        help=f"faults, groups ({', '.join(GROUPS)}) and variants ({', '.join(VARIANTS)})",
    )
    parser.add_argument(
        "--sleeping", action="store_true", help="stores sleep and wake all the time"
    )
    parser.add_argument("--raft-group", choices=["both", "own", "shared"], default="both")
    given = parser.parse_args()
    if given.sleeping:
        os.environ["PYESDB_MAX_AWAKE_STORES"] = "0"
    minutes, seed, count = given.minutes, given.seed, given.nodes
    words = given.faults.split(",")
    faults = list(dict.fromkeys(name for word in words for name in GROUPS.get(word, [word])))
    if unknown := set(faults) - {*GROUPS["default"], *VARIANTS}:
        parser.error(f"there is no fault {min(unknown)!r}")
    if given.raft_group == "own":
        faults = [name for name in faults if name not in (*GROUPS["waiting"], BACKUP)]
        print("no fault needs waiting entries: only stores in shared streams have them")
    if UPGRADE in faults and TAKE_OVER in faults:
        faults.remove(TAKE_OVER)
        print("no directory is taken over: the latest release cannot open today's format")
    names = ascii_lowercase[: count + (SPARES if CHANGES.keys() & faults else 0)]
    lacking = missing()
    if lacking:
        faults = [name for name in faults if FAULTS.get(name) not in APART]
        print(f"no node is cut off or has a full disk: {lacking}")
    if stall_and_kill.__name__ in faults and not can_stall_disks():
        faults.remove(stall_and_kill.__name__)
        print("no disk stalls: that needs strace, and the right to attach it")
    folder = Path(tempfile.mkdtemp(prefix="pyesdb-chaos-"))
    began = time.monotonic()

    def say(text: str) -> None:
        print(text, flush=True)

    options = f"MINUTES={minutes:g} NODES={count}{' SLEEPING=1' * given.sleeping}"
    say(
        f"SEED={seed} {options} RAFT_GROUP={given.raft_group} FAULTS={','.join(faults)} in {folder}"
    )
    try:
        with nullcontext() if lacking else Machines(names) as machines:
            run(
                folder,
                seed,
                minutes * 60,
                say,
                faults,
                count=count,
                machines=machines,
                tenants=given.tenants,
                raft_group=given.raft_group,
            )
    except (Broken, TimeoutError) as error:
        say(f"BROKEN with SEED={seed}: {error}")
        say(f"The logs and directories of the nodes are in {folder}")
        return 1
    shutil.rmtree(folder)
    say(f"all rules held, {time.monotonic() - began:.0f} s")
    return 0


if __name__ == "__main__":
    sys.exit(main())
