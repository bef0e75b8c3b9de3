// Accepts any two numbers whose sum is the input's.
#include <stdio.h>

#include "verdicts.h"

int main(int argc, char **argv) {
    int n, a, b;
    if (argc != 4 || fscanf(fopen(argv[1], "r"), "split %d", &n) != 1) return FAILED;
    return fscanf(fopen(argv[2], "r"), "%d %d", &a, &b) == 2 && a + b == n ? ACCEPTED : WRONG_ANSWER;
}
