"""The entries that operating systems and file managers put into a folder that looks empty."""

_NAMES = frozenset({
    ".DS_Store", ".localized", ".fseventsd", ".Spotlight-V100", ".TemporaryItems", ".Trashes",
    ".DocumentRevisions-V100", ".VolumeIcon.icns", "Icon\r",  # macOS
    "lost+found", ".directory", ".Trash",  # Linux
    "Thumbs.db", "desktop.ini", "$RECYCLE.BIN", "System Volume Information",  # Windows
    ".snapshot", ".snapshots", ".zfs", "@eaDir",  # file systems and storage appliances
})  # fmt: skip


def is_system_entry(name: str) -> bool:
    """Return True if an entry with this name does not count as content of its folder."""
    return name in _NAMES or name.startswith(("._", ".Trash-"))
