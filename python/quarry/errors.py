"""Errors of the cluster are subclasses of `OSError`. Their attribute ``code`` names Quarry's error code."""

import errno

_UNREACHABLE = {"Disconnected", "NotLeader", "OtherServer", "Stopping", "Unreachable"}


class PreconditionFailedError(OSError):
    """A precondition of a transaction was false. Nothing was changed."""


class UnknownOutcomeError(OSError):
    """No reply to a change arrived in time. It was applied completely or not at all."""


def from_native(code: str, number: int, text: str) -> OSError:
    """Returns the exception for an error of the client library."""
    error: OSError
    if code == "Changed":
        error = PreconditionFailedError(errno.ECANCELED, text)
    elif code == "UnknownOutcome":
        error = UnknownOutcomeError(errno.EIO, text)
    elif code in _UNREACHABLE:
        error = ConnectionError(errno.EHOSTUNREACH, text)
    elif code == "WrongRole":
        error = PermissionError(errno.EACCES, text)
    else:
        # OSError selects its subclass by the number. EAGAIN would give BlockingIOError, which Python's buffered
        # streams take for a partial write.
        error = OSError(errno.EIO if number == errno.EAGAIN else number, text)
    vars(error)["code"] = code
    return error
