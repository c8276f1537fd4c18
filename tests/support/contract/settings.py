"""Settings that a store must refuse."""

from typing import Any

BAD_SETTINGS: list[dict[str, Any]] = [
    {"timeout": 0},
    {"timeout": -1},
    {"timeout": 121},
    {"timeout": "15"},
    {"timeout": True},
    {"timeout": float("nan")},
    {"durability": "none"},
    {"durability": 1},
    {"replicas": 2},
    {"replicas": True},
    {"raft_group": "Own"},
    {"raft_group": ["own"]},
    {"description": 5},
    {"description": "\ud800"},
    {"tags": "eu"},
    {"tags": [5]},
    {"tags": 5},
    {"indexed_payload": "customer"},
    {"indexed_payload": [5]},
    {"indexed_payload": [""]},
    {"max_event_bytes": (1 << 20) + 1},
    {"max_append_events": 10_001},
    {"max_append_bytes": (4 << 20) + 1},
    {"max_event_bytes": 0},
    {"max_append_events": True},
    {"max_append_events": "10"},
    {"dedup_window": 60},
]
