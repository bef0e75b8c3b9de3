problem, number = input().split()
n = int(number)
behavior = "BEHAVIOR" if n == 2 else ""
kept = []
while behavior == "slow":
    pass
while behavior == "hungry":
    kept.append(b"x" * (n << 20))
if behavior == "crash":
    kept.pop()
error = int(behavior == "wrong")
if problem == "double":
    print(2 * n + error)
elif problem == "split":
    print(-1, n + 1 + error)
else:
    guess = 1
    while input(f"? {guess}\n") != "=":
        guess += 1
    print("!", guess + error)
