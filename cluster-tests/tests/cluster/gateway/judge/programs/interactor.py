"""Answers each "? N" until the solution names the secret with "! N"."""

import sys

with open(sys.argv[1]) as test:
    problem, n = test.read().split()
secret = 7 * int(n)
print(problem, n, flush=True)
for line in sys.stdin:
    kind, guess = line.split()
    if kind == "!":
        sys.exit(0 if int(guess) == secret else "that is not the secret")
    print("=" if int(guess) == secret else "#", flush=True)
sys.exit("the solution gave no answer")
