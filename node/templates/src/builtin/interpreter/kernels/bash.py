"""A kernel that runs each cell as a script in an interactive Bash, which alone survives any interrupt.

bash_kernel types cells into the terminal, where tabs complete words, and holds output until a line ends.
"""

import os
import re
import signal
import termios
import uuid
from pathlib import Path

import pexpect
from ipykernel.kernelapp import IPKernelApp

from .wrapper import Wrapper

# In place of a prompt, the shell prints this and its last status.
MARKER = f"\x1e{uuid.uuid4().hex}"
PROMPT = re.compile(f"{MARKER}(\\d{{3}})")
SETUP = f"PROMPT_COMMAND='{{ printf {MARKER}%03d $? >/dev/tty; PS1=; }} 2>/dev/null'; unset HISTFILE"
READ_BYTES = 1 << 16


def prepare_child() -> None:
    for ignored in (signal.SIGINT, signal.SIGPIPE):
        signal.signal(ignored, signal.SIG_DFL)
    # Line feeds stay as they are, and an interrupt discards no output.
    modes = termios.tcgetattr(0)
    modes[1] &= ~termios.OPOST
    modes[3] |= termios.NOFLSH
    termios.tcsetattr(0, termios.TCSANOW, modes)


class BashKernel(Wrapper):
    def spawn(self) -> None:
        # The file is in memory, because a cell may empty or fill any directory.
        self._script = Path(f"/proc/{os.getpid()}/fd/{os.memfd_create('cell')}")
        self._shell = pexpect.spawn(
            "bash",
            ["--norc", "--noediting"],
            env=os.environ | {"TERM": "dumb", "PAGER": "cat"},
            echo=False,
            preexec_fn=prepare_child,
            encoding="utf-8",
            codec_errors="replace",
        )
        self._shell.delaybeforesend = None
        self._shell.sendline(SETUP)
        self._shell.expect(PROMPT)
        self._is_running = False

    def pump(self) -> int:
        pending = ""
        while True:
            try:
                pending += self._shell.read_nonblocking(READ_BYTES, None)
            except pexpect.EOF:
                self._shell.close()
                return -self._shell.signalstatus if self._shell.signalstatus else self._shell.exitstatus or 0
            while prompt := PROMPT.search(pending):
                self._print(pending[: prompt.start()])
                pending = pending[prompt.end() :]
                self._end(int(prompt[1]))
            # A read can end inside the marker.
            start = pending.rfind(MARKER[0], -len(MARKER) - 2)
            if start < 0 or not MARKER.startswith(pending[start : start + len(MARKER)]):
                start = len(pending)
            self._print(pending[:start])
            pending = pending[start:]

    def _print(self, text: str) -> None:
        if text:
            self.publish("stream", name="stdout", text=text)

    def _end(self, status: int) -> None:
        # An interrupt that comes after its cell's end causes another prompt.
        if self._is_running:
            self._is_running = False
            if status:
                self.fail("", status)
            else:
                self.replies.put({})

    def submit(self, code: str, silent: bool) -> None:
        self._script.write_text(code, encoding="utf-8")
        self._is_running = True
        os.write(self._shell.child_fd, f". {self._script} </dev/null\n".encode())

    def interrupt(self) -> None:
        if self._is_running:
            self._shell.sendintr()


IPKernelApp.launch_instance(kernel_class=BashKernel)
