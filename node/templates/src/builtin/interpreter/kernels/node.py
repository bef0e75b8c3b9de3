"""A kernel that hands its cells to node.cjs."""

import codecs
import json
import os
import select
import subprocess
from pathlib import Path

from ipykernel.kernelapp import IPKernelApp
from traitlets import Bool

from .wrapper import Wrapper

# Code from `node -e` finds its modules in the working directory.
LAUNCH = "require(process.argv[1])(name => import(name), ...process.argv.slice(2).map(Number))"
PIPE_BYTES = 1 << 20


class NodeKernel(Wrapper):
    typescript = Bool(False).tag(config=True)

    def spawn(self) -> None:
        (cells, self._cells), (self._replies, replies) = os.pipe(), os.pipe()
        self._node = subprocess.Popen(
            ["node", "-e", LAUNCH, Path(__file__).with_suffix(".cjs"), str(cells), str(replies)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            pass_fds=(cells, replies),
        )
        os.close(cells)
        os.close(replies)

    def pump(self) -> int:
        assert self._node.stdout and self._node.stderr
        names = {self._node.stdout.fileno(): "stdout", self._node.stderr.fileno(): "stderr"}
        decoders = {pipe: codecs.getincrementaldecoder("utf-8")("replace") for pipe in names}
        with open(self._replies, "rb") as lines:
            while True:
                has_reply = self._replies in select.select([*names, self._replies], [], [])[0]
                # One read empties a pipe, so a cell's output precedes its reply.
                for pipe in select.select(list(names), [], [], 0)[0]:
                    if not (chunk := os.read(pipe, PIPE_BYTES)):
                        del names[pipe]
                    elif text := decoders[pipe].decode(chunk):
                        self.publish("stream", name=names[pipe], text=text)
                if has_reply:
                    if not (line := lines.readline()).endswith(b"\n"):
                        return self._node.wait()
                    self.replies.put(json.loads(line))

    def submit(self, code: str, silent: bool) -> None:
        with open(self._cells, "w", closefd=False) as cells:
            cells.write(json.dumps({"code": code, "typescript": self.typescript and not silent}) + "\n")


IPKernelApp.launch_instance(kernel_class=NodeKernel)
