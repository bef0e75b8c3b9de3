"""`python -m sandkeeper` replaces Python with the program, which keeps its signals and exit code."""

import os
import signal
import sys

from . import executable

if __name__ == "__main__":
    # Python ignores these signals, and sandboxes would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    try:
        program = str(executable())
        os.execv(program, [program, *sys.argv[1:]])
    except OSError as error:
        sys.exit(f"error: cannot run sandkeeper: {error}")
