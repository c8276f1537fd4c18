"""Applies recorded entries to new files under other circumstances and compares how they end.

    python tests/support/machine/replay.py FOLDER

Run by tests/support/machine/plugin.py in a process with another PYTHONHASHSEED. Here files have
other page sizes and a tiny page cache, statements other numbers of rows, index runs come every few
events, and every few entries everything that the machine remembers is dropped. Commands of the
public classes must be admitted, too.

Exit code 1 names the first entry of each run that differs.
"""

import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import apsw
import msgspec

from pyesdb.engine.sqlite import files, statements
from pyesdb.engine.store.offline.commit import begin_after
from pyesdb.engine.store.writing.applier import Applier
from pyesdb.model import commands as c
from pyesdb.model import limits
from pyesdb.model.calls.validation import admit
from pyesdb.model.commands import decode_entry
from pyesdb.model.errors import PyesdbError
from tests.support.machine.digest import dump, logical_digest

PAGE_SIZES = (1024, 16384)
FORGET_EVERY = 3
ROWS = 5
RUN = 7


def empty_file(page_size: int) -> bytes:
    """An empty store file with another page size."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "template.db")
        connection = apsw.Connection(str(path), vfs=files.VFS)
        connection.execute(f"PRAGMA page_size={page_size}").fetchall()
        connection.reserve_bytes(reserve=files.CHECKSUM_BYTES)
        connection.execute("PRAGMA journal_mode=WAL").fetchall()
        connection.execute(f"BEGIN; {statements.statement('schema')}; COMMIT").fetchall()
        connection.execute(f"PRAGMA user_version={files.FIRST_FORMAT}").fetchall()
        connection.close()
        return path.read_bytes()


def otherwise() -> dict[int, bytes]:
    """Make this process differ from the one that recorded, and the templates by page size."""
    from pyesdb.engine.machine import transaction
    from pyesdb.engine.store.reading import connections

    files.template()
    made = {size: empty_file(size) for size in PAGE_SIZES}
    real = files.open_writer

    def open_writer(path: Path, **options: Any) -> Any:
        connection = real(path, **options)
        for pragma in ("synchronous=OFF", "cache_size=-16", "cache_spill=5"):
            connection.execute(f"PRAGMA {pragma}").fetchall()
        return connection

    files.open_writer = open_writer
    files.sync = lambda path: None  # type: ignore[assignment]
    for module in (statements, transaction, connections):
        module.ROWS = ROWS  # type: ignore[attr-defined]
    transaction.RUN = RUN
    return made


def apply_all(path: Path, identity: dict[str, Any], entries: Sequence[bytes]) -> Applier:
    """A new file with these entries; the applier is still open."""
    identity = dict(identity)
    begins, clock = identity.pop("begins", None), identity.pop("clock", 0)
    connection = files.create_staging(path, identity)
    if begins is not None:
        begin_after(connection, begins, clock)
    files.finish_staging(connection)
    connection.close()
    applier = Applier(path, "os")
    for number, encoded in enumerate(entries):
        applier.deliver(decode_entry(encoded))
        if number % FORGET_EVERY == 0 and applier.known.tx is not None:
            applier.known.tx.reload()
    return applier


NODE = (
    c.Expire,
    c.Scavenge,
    c.Forget,
    c.ErasePerson,
    c.EraseDeleted,
    c.Redact,
    c.RedactEvents,
    c.RecoverStream,
    c.Cleaned,
    c.ClaimNew,
    c.Configure,
    c.Seal,
    c.RaiseMachine,
    c.Tidy,
    c.Close,
    c.RecordLog,
)
"""What a node proposes itself, and no client."""


def inadmissible(entries: Sequence[bytes]) -> str:
    """What `admit` refuses of commands that the public classes made, or is heavier than counted."""
    for encoded in entries:
        if len(encoded) > limits.ENTRY_BYTES_MAX:
            return f"an entry has {len(encoded):,} bytes"
        for command in decode_entry(encoded).commands:
            if c.encoded_size(command) > c.weight(command)[1]:
                return f"weight() is too small for {command!r:.500}"
            if isinstance(command, NODE) or str(getattr(command, "name", "")).startswith(
                c.SCAVENGE_BOUND
            ):
                continue
            try:
                admit(command)
            except PyesdbError as error:
                return f"admit() refuses {command!r:.500}: {error!r}"
    return ""


def check(run: dict[str, Any], entries: Sequence[bytes], folder: Path, page: bytes) -> str:
    """What is different in a replayed run; "" for nothing."""
    # the catalog, drafts and the files of the machine's tests are not written by the public classes
    if "created" in run["identity"] and (problem := inadmissible(entries)):
        return f"{run['identity']}: {problem}"
    files.template = lambda: page  # type: ignore[assignment]
    path = folder / "store.db"
    applier = apply_all(path, run["identity"], entries)
    try:
        if applier.known.tx is None or applier.file.connection is None:
            return ""
        where = f"{run['identity']}, {len(entries)} entries"
        if applier.known.tx.state.chain != run["chain"]:
            return f"{where}: the chain differs; last entry: {decode_entry(entries[-1])!r:.1500}"
        found = logical_digest(applier.file.connection)
        if differing := sorted({name for name, _ in found.items() ^ run["digest"].items()}):
            here = [line for line in dump(applier.file.connection) if line.startswith(differing[0])]
            text = "\n".join(here[:40])
            return f"{where}: the chain is equal, {differing} differ; here:\n{text:.4000}"
    finally:
        applier.close()
        path.unlink()
    return ""


def main(recording: Path) -> int:
    recorded = (recording / "entries").read_bytes()
    runs = msgspec.msgpack.decode((recording / "runs").read_bytes())
    templates = list(otherwise().values())
    problems: list[str] = []
    with tempfile.TemporaryDirectory(dir=recording) as name:
        for number, run in enumerate(runs):
            entries = [recorded[offset : offset + size] for offset, size in run["path"]]
            problem = check(run, entries, Path(name), templates[number % len(templates)])
            if problem:
                problems.append(f"{run['test']}: {problem}")
    print(f"{len(runs)} runs replayed, {len(problems)} differ")
    for problem in problems[:5]:
        print(problem)
    return 1 if problems else 0


if __name__ == "__main__":
    raise SystemExit(main(Path(sys.argv[1])))
