"""The console's wording for the parts of error messages that are written for Python."""

from pyesdb.model.error_text import to_message

CHECKBOXES = {
    "keep_snapshots": "Keep snapshots that cannot be rebuilt",
    "allow_missing": "Allow missing paths and types",
    "elsewhere_ok": "Allow a value to stay elsewhere",
    "undo_erasures": "Bring back everything that was erased later",
}
"""The labels of the checkboxes that messages refer to."""
TERMS = {
    **{code: f'the option "{label}"' for code, label in CHECKBOXES.items()},
    "exist_ok": ": choose another id.",
    "recover_store": ". You can recover it there",
    "recover_as": ": recover it under another id.",
    "with_copies": ". Choose whether to erase or to keep the copies.",
    "person_in_copies": ". Choose under Copies whether to erase the person there too.",
    "thaw_store": ": it is read-only until you thaw it in its settings.",
    "max_stores": ". Remove a store, or start the server with a higher max_stores.",
    "give_key": ": start the server with its key.",
    "configure_key": "start the server with a configuration of encryption",
    "open_writable": "open the console once with --write",
    "open_read_only": "open the console without --write",
    "command_id": "idempotency key",
    "new_handle": ". Reload the page.",
    "stale_handle": "Reload the page",
    "cpu_time": "`pyesdb sql --cpu-time`",
    "check_outcome": ". Check whether the change was made, before you repeat it.",
    "update_subscription": ": choose another name, or edit that subscription.",
    "park_stream": 'Choose "Park only the event", or deliver in order',
    "declare_fields": "enter the personal fields",
    "fields_example": '"person": "customer.id", "personal": {"customer.email": ""}',
    "only_any": "accept no expected version",
    "duration": 'a duration like "30d"',
    "object": "a JSON object",
    "int": "a whole number",
    "str": "a text",
    "call": "the request",
    repr(None): "null",
}


def reword(error: BaseException | str) -> str:
    """Return a message in the console's terms. Advice for Python without a term is left out."""
    return to_message(error).render(TERMS)
