#include <cstdio>
#include <cstdlib>
#include <cstring>

char *volatile kept;

int depth(int n) {
    volatile int below = n ? depth(n - 1) : 0;
    return below + 1;
}

int main() {
    char problem[16], reply[2] = "";
    int n;
    if (scanf("%15s %d", problem, &n) != 2) return 1;
    auto is = [&](const char *behavior) { return n == 2 && !strcmp(behavior, "BEHAVIOR"); };
    while (is("slow")) kept = nullptr;
    while (is("hungry")) kept = (char *)memset(malloc(1 << 20), 1, 1 << 20);
    if (is("crash")) *kept = 1;
    if (is("deep")) depth(1000000);
    int error = is("wrong"), guess = 0;
    if (!strcmp(problem, "double")) printf("%d\n", 2 * n + error);
    if (!strcmp(problem, "split")) printf("-1 %d\n", n + 1 + error);
    if (strcmp(problem, "guess")) return 0;
    while (*reply != '=') {
        printf("? %d\n", ++guess);
        fflush(stdout);
        if (scanf("%1s", reply) != 1) return 1;
    }
    printf("! %d\n", guess + error);
}
