"""The base of the kernels that hand their cells to another interpreter."""

import queue
import signal
import threading
from typing import Any

from ipykernel.kernelbase import Kernel


class Wrapper(Kernel):
    implementation, implementation_version, banner = "sandkeeper", "1", ""

    def __init__(self, **kwargs: Any) -> None:
        super().__init__(**kwargs)  # type: ignore[no-untyped-call]
        self._request: dict[str, Any] = {}
        # One for each cell. It is empty, or has the `data` of a result, or the fields of an error.
        self.replies: queue.Queue[dict[str, Any]] = queue.Queue()
        self.spawn()
        # This reads between cells too, so that a background task never blocks on its output.
        threading.Thread(target=lambda: self.fail("ContextRestarting", self.pump()), daemon=True).start()

    def spawn(self) -> None:
        raise NotImplementedError

    def pump(self) -> int:
        """Publishes output and queues replies until the interpreter ends. Returns its exit status."""
        raise NotImplementedError

    def submit(self, code: str, silent: bool) -> None:
        raise NotImplementedError

    def interrupt(self) -> None:
        """Is needed if the interpreter is outside this process group, to which an interrupt is sent."""

    def fail(self, name: str, status: int) -> None:
        self.replies.put({"ename": name, "evalue": str(status), "traceback": []})

    def publish(self, kind: str, **content: object) -> None:
        assert self.session
        self.session.send(self.iopub_socket, kind, content, parent=self._request)

    async def do_execute(self, code: str, silent: bool, *_: Any, **__: Any) -> dict[str, Any]:
        signal.signal(signal.SIGINT, lambda *_: self.interrupt())
        self._request = self.get_parent()  # type: ignore[no-untyped-call]
        try:
            self.submit(code, silent)
        except OSError:
            # The interpreter has ended, which `pump` reports.
            pass
        reply = self.replies.get()
        if "data" in reply:
            self.publish("execute_result", data=reply.pop("data"), metadata={})
        return {"status": "error" if reply else "ok", **reply}
