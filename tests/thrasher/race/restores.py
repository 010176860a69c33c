"""Tells the workers and the racers that a call may have reached a restored cluster."""

from pathlib import Path

# The changes of this many seconds may be lost with all metaservers.
ARCHIVE_LAG = 5

# The test writes this after the old metaservers have died, and before the restored one starts.
NOTICE = Path("lost-at")


class Restored(Exception):
    """The metadata was lost before a call returned, so the model cannot predict its result."""


def last_loss():
    """The time at which the metadata was last lost, or None."""
    return float(NOTICE.read_text()) if NOTICE.exists() else None
