"""Machines with a command line of their own, for the tests of signing in."""

import contextlib
import os
import shlex
import subprocess
import time

BINARY = os.environ["SANDKEEPER_TEST_BINARY"]
PROXY_PORT, *PORTS = os.environ["SANDKEEPER_TEST_PORTS"].split(",")
CLUSTER = f"--servers {os.environ['SANDKEEPER_SERVERS']} --ca-file {os.environ['SANDKEEPER_TEST_CA_FILE']}"


class Machine:
    """Has no settings but its own contexts, and no display."""

    def __init__(self, directory, **variables):
        directory.mkdir()
        self.directory = directory
        self.variables = {"PATH": os.environ["PATH"], "HOME": str(directory), **variables}

    def start(self, line):
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen([BINARY, *shlex.split(line)], env=self.variables, text=True, **pipes)

    def attempt(self, line):
        return finish(self.start(line))

    def run(self, line):
        code, output, errors = self.attempt(line)
        assert code == 0, f"{line}: {errors}"
        return output


def finish(process):
    output, errors = process.communicate(timeout=120)
    return process.returncode, output, errors


def admin_machine(directory):
    tls = os.environ["SANDKEEPER_TEST_ADMIN_TLS"]
    machine = Machine(directory)
    machine.run(f"login {CLUSTER} --cert-file {tls}/tls.crt --key-file {tls}/tls.key")
    return machine


def wait_for(condition):
    deadline = time.monotonic() + 120
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.1)
    return result


@contextlib.contextmanager
def daemon(command, log):
    with log.open("w") as file:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
    try:
        yield process
    finally:
        process.kill()
        process.wait()
