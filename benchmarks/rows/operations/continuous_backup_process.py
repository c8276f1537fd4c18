"""One step of `continuous_backup`. It prints the events, seconds and peak memory in MB.

python -m benchmarks.rows.operations.continuous_backup_process ship|restore DIRECTORY URL
"""

import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait

import pyesdb
from benchmarks.measuring.processes import memory
from pyesdb import operations


def main(action: str, directory: str, url: str) -> None:
    """Run the step. Memory is sampled, because the system's peak includes mapped files."""
    step = operations.ship if action == "ship" else operations.restore_database
    with pyesdb.open(directory) as db, ThreadPoolExecutor(1) as pool:
        start, peak = time.perf_counter(), memory(os.getpid())
        running = pool.submit(step, db, url)
        while wait([running], timeout=0.01).not_done:
            peak = max(peak, memory(os.getpid()))
        running.result()
        print(json.dumps([db.store().stats().events, time.perf_counter() - start, peak]))


if __name__ == "__main__":
    main(*sys.argv[1:])
