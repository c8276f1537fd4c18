"""The ways in which a read model or a consumer can lack events, and the remedy for each.

A loss is a state, not an error: it lasts until a rebuild, or until an operator accepts it.
"""

from typing import Literal

LossKind = Literal["checkpoints", "history", "table", "scavenged", "skipped"]
"""Why the rows or the effects for a store are incomplete. The most serious kind comes first.

- "checkpoints": the checkpoints were dropped, and the rows were not. The projection has stopped.
- "history": the store no longer has events that the rows contain. The projection has stopped.
- "table": a table that the handlers had written was dropped. The projection continues.
- "scavenged": a scavenge removed events before the projection had read them. It continues.
- "skipped": a consumer has passed events under a name that it selects only now. It continues.
"""

REBUILDABLE: frozenset[LossKind] = frozenset({"checkpoints", "history", "table"})
"""A rebuild repairs these losses. No rebuild can bring scavenged events back."""
ACCEPTABLE: frozenset[LossKind] = frozenset({"table", "scavenged", "skipped"})
"""An operator can accept these losses. With the others, a projection cannot continue."""
