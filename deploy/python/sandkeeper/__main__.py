"""`python -m sandkeeper` runs the program, with its signals and exit code."""

import os
import signal
import subprocess
import sys

from . import executable


def _run(command: list[str]) -> None:
    if sys.platform == "win32":
        # Windows cannot replace a process. The program gets Ctrl-C too, and decides what happens.
        for number in (signal.SIGINT, signal.SIGBREAK):
            signal.signal(number, lambda *_: None)
        sys.exit(subprocess.call(command))
    else:
        # Python ignores these signals, and sandboxes would inherit that.
        for number in (signal.SIGPIPE, signal.SIGXFSZ):
            signal.signal(number, signal.SIG_DFL)
        os.execv(command[0], command)


if __name__ == "__main__":
    try:
        _run([str(executable()), *sys.argv[1:]])
    except OSError as error:
        sys.exit(f"error: cannot run sandkeeper: {error}")
